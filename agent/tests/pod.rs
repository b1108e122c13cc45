//! Tests of `weft pod` with plugins that log their calls. They check the plugins' input and the
//! command's output streams, and need neither an agent nor root.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Arc;

use cni::invoke::Call;
use cni::invoke::blocking::Exec;
use cni::libcni::blocking::{Cni, CniConfig};
use cni::libcni::{RuntimeConf, conf_list_from_bytes};
use serde_json::{Value, json};
use tempfile::TempDir;

/// A plugin that logs each call to `FILE.log`. If `FILE.COMMAND` exists, the plugin fails with that
/// file's content.
const LOGGING_PLUGIN: &str = r#"#!/bin/sh
stdin=$(cat)
printf '%s\n' "$CNI_COMMAND|$CNI_CONTAINERID|$CNI_NETNS|$CNI_IFNAME|$CNI_ARGS|$stdin" >>"$0.log"
if [ -e "$0.$CNI_COMMAND" ]; then
  cat "$0.$CNI_COMMAND"
  exit 1
fi
if [ "$CNI_COMMAND" = VERSION ]; then
  echo '{"cniVersion":"1.1.0","supportedVersions":["1.0.0","1.1.0"]}'
fi
"#;

/// A namespace that exists for every process.
const EXISTING: &str = "/proc/self/ns/net";
const GONE: &str = "/nonexistent/netns/gone";

/// A stub for plugin execution, used to cache attachments without a namespace.
struct StubExec;

impl Exec for StubExec {
    fn exec_plugin(&self, _: Call<'_>) -> Result<Vec<u8>, cni::Error> {
        Ok(br#"{"cniVersion":"1.1.0","ips":[{"address":"10.1.2.3/24"}]}"#.to_vec())
    }

    fn find_in_path(&self, plugin: &str, _: &[PathBuf]) -> Result<PathBuf, cni::Error> {
        Ok(plugin.into())
    }
}

/// Directories of configurations, plugins and attachments.
struct Fixture {
    dir: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["net.d", "bin"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        let fixture = Self { dir };
        let plugin = fixture.path("bin/noting");
        std::fs::write(&plugin, LOGGING_PLUGIN).unwrap();
        std::fs::set_permissions(&plugin, std::fs::Permissions::from_mode(0o755)).unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Configures a network with one plugin.
    fn configure(&self, name: &str, version: &str, more: &Value) {
        let mut list = list(name, version);
        list.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        std::fs::write(self.path(&format!("net.d/{name}.conflist")), list.to_string()).unwrap();
    }

    /// Adds an attachment to the cache.
    fn attached(&self, network: &str, id: &str, netns: &str) {
        let list = conf_list_from_bytes(list(network, "1.1.0").to_string().as_bytes()).unwrap();
        let cni =
            CniConfig::with_cache_dir(Vec::new(), self.path("cache"), Some(Arc::new(StubExec)));
        let mut rt = RuntimeConf::new(id, netns, "eth0");
        rt.args = vec![("MADE".to_owned(), "so".to_owned())];
        cni.add_network_list(&list, &rt).unwrap();
    }

    /// Makes the plugin fail `command` with `error`.
    fn refuse(&self, command: &str, error: &Value) {
        std::fs::write(self.path(&format!("bin/noting.{command}")), error.to_string()).unwrap();
    }

    /// Returns and clears the plugin's logged calls: command, container, namespace, interface,
    /// arguments, standard input.
    fn asked(&self) -> Vec<Vec<String>> {
        let log = self.path("bin/noting.log");
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let _ = std::fs::remove_file(&log);
        text.lines().map(|line| line.splitn(6, '|').map(str::to_owned).collect()).collect()
    }

    fn run(&self, line: &[&str], variables: &[(&str, &str)]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_weft"));
        command.arg("pod").args(line).env_clear();
        command.env("NETCONFPATH", self.path("net.d")).env("CNI_PATH", self.path("bin"));
        if line[0] != "status" {
            command.arg("--cache-dir").arg(self.path("cache"));
        }
        command.envs(variables.iter().copied()).output().unwrap()
    }

    fn pod(&self, line: &str) -> Output {
        self.run(&line.split(' ').collect::<Vec<_>>(), &[])
    }

    /// Runs a command and returns its JSON output and exit code.
    fn json(&self, line: &str) -> (Value, Option<i32>) {
        let output = self.pod(line);
        let value = serde_json::from_slice(&output.stdout);
        (value.unwrap_or_else(|error| panic!("{line}: {error}: {output:?}")), output.status.code())
    }

    /// Checks that a command fails with one message and one hint, and returns both lines.
    fn fails(&self, line: &str, code: i32, words: &str) -> String {
        let output = self.pod(line);
        let text = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {text}");
        assert!(output.stdout.is_empty(), "{line}");
        assert!(text.contains(words), "{line}: {text}");
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 2, "{line}: {text}");
        assert!(lines[0].starts_with("weft: ") && lines[1].starts_with("hint: "), "{text}");
        text
    }
}

fn list(name: &str, version: &str) -> Value {
    let plugin = json!({"type": "noting", "capabilities": {"mac": true}});
    json!({"cniVersion": version, "name": name, "plugins": [plugin]})
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[test]
fn status_reports_the_plugins_current_result() {
    let fixture = Fixture::new();
    fixture.configure("blue", "1.1.0", &json!({}));
    let output = fixture.pod("status blue");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(text(&output.stdout).lines().any(|line| line == "status   ready"), "{output:?}");
    assert_eq!(fixture.asked()[0][0], "STATUS");
    let (ready, code) = fixture.json("status blue --json");
    let expected = json!({
        "network": "blue", "cni_version": "1.1.0", "plugins": ["noting"], "asked": true, "ok": true,
    });
    assert_eq!((ready, code), (expected, Some(0)));

    fixture.refuse("STATUS", &json!({"code": 50, "msg": "no key yet", "details": "asked twice"}));
    let stderr_text = fixture.fails("status blue", 1, "`blue`: no key yet; asked twice (code 50)");
    assert!(stderr_text.contains("hint: code 50: the network is not ready"), "{stderr_text}");
    let (refused, code) = fixture.json("status blue --json");
    let error = json!({"code": 50, "msg": "no key yet", "details": "asked twice"});
    assert_eq!((&refused["ok"], &refused["error"], code), (&json!(false), &error, Some(1)));
}

#[test]
fn status_of_an_older_network_checks_that_plugins_exist() {
    let fixture = Fixture::new();
    fixture.configure("old", "1.0.0", &json!({}));
    let output = fixture.pod("status old");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(text(&output.stdout).contains("STATUS was skipped because it needs CNI 1.1.0"));
    let commands: Vec<String> = fixture.asked().iter().map(|call| call[0].clone()).collect();
    assert_eq!(commands, ["VERSION"]);
    fixture.configure("older", "0.4.0", &json!({}));
    fixture.fails("status older", 1, "plugin noting does not support config version \"0.4.0\"");
    fixture.configure("absent", "1.0.0", &json!({"plugins": [{"type": "absent"}]}));
    let stderr_text = fixture.fails("status absent", 1, "failed to find plugin \"absent\"");
    assert!(stderr_text.contains("--bin-dir"), "{stderr_text}");
}

#[test]
fn an_attachment_without_configuration_and_namespace_is_listed_and_deleted() {
    let fixture = Fixture::new();
    fixture.attached("blue", "web", GONE);
    let listed = json!([{
        "network": "blue", "container_id": "web", "ifname": "eth0", "netns": GONE,
        "addresses": ["10.1.2.3/24"], "namespace": "gone", "configured": false,
    }]);
    assert_eq!(fixture.json("ls --json"), (listed, Some(0)));
    let table = text(&fixture.pod("ls").stdout);
    let row = table.lines().last().unwrap();
    for word in ["blue", "web", "eth0", "10.1.2.3/24", GONE, "namespace gone, not configured"] {
        assert!(row.contains(word), "{word}: {table}");
    }
    assert_eq!(fixture.json("ls green --json").0, json!([]));
    assert_eq!(fixture.json("ls --container-id db --json").0, json!([]));

    let output = fixture.pod(&format!("del blue --netns {GONE}"));
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(output.stdout.is_empty());
    assert_eq!(text(&output.stderr), "`eth0` of `web` is detached from `blue`\n");
    let asked = fixture.asked();
    assert_eq!(asked.len(), 1, "{asked:?}");
    // The namespace is gone, so plugins receive an empty path.
    assert_eq!(asked[0][..5], ["DEL", "web", "", "eth0", "MADE=so"]);
    let parsed: Value = serde_json::from_str(&asked[0][5]).unwrap();
    assert_eq!(parsed["prevResult"]["ips"][0]["address"], "10.1.2.3/24");
    assert_eq!(fixture.json("ls --json").0, json!([]));
    fixture.fails("del blue --container-id web", 1, "network `blue` is not configured");
}

#[test]
fn uncached_attachment_is_deleted_with_the_current_configuration() {
    let fixture = Fixture::new();
    fixture.configure("blue", "1.1.0", &json!({}));
    let output = fixture.pod("del blue --netns web --container-id web-1");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(text(&output.stderr).contains("had no cached attachment to `blue`"), "{output:?}");
    assert_eq!(fixture.asked()[0][..3], ["DEL", "web-1", ""]);
}

#[test]
fn flags_override_cnitool_environment_variables() {
    let fixture = Fixture::new();
    fixture.configure("blue", "1.1.0", &json!({}));
    let variables = [
        ("CNI_ARGS", "A=1;B=2"),
        ("CAP_ARGS", r#"{"mac":"02:00:00:00:00:01","ips":["10.1.2.9/24"]}"#),
        ("CNI_IFNAME", "net1"),
    ];
    let line = ["del", "blue", "--container-id", "web"];
    assert_eq!(fixture.run(&line, &variables).status.code(), Some(0));
    let call = fixture.asked().remove(0);
    assert_eq!(call[..5], ["DEL", "web", "", "net1", "A=1;B=2"]);
    let parsed: Value = serde_json::from_str(&call[5]).unwrap();
    // The plugin does not declare the capability `ips`, so it receives only `mac`.
    assert_eq!(parsed["runtimeConfig"], json!({"mac": "02:00:00:00:00:01"}));

    let flags = ["--args", "C=3", "--ifname", "net2", "--cap", "mac=\"x\""];
    let output = fixture.run(&[&line[..], &flags].concat(), &variables);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let call = fixture.asked().remove(0);
    assert_eq!(call[3..5], ["net2", "C=3"]);
    assert_eq!(serde_json::from_str::<Value>(&call[5]).unwrap()["runtimeConfig"]["mac"], "x");
    let empty = [("CNI_ARGS", ""), ("CAP_ARGS", "")];
    assert_eq!(fixture.run(&line, &empty).status.code(), Some(0));
}

#[test]
fn check_reports_the_plugins_result() {
    let fixture = Fixture::new();
    fixture.attached("blue", "web", EXISTING);
    let output = fixture.pod("check blue --container-id web");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert_eq!(text(&output.stderr), "`eth0` of `web` on `blue` is intact\n");
    assert_eq!(fixture.asked()[0][..3], ["CHECK", "web", EXISTING]);

    fixture.refuse("CHECK", &json!({"code": 104, "msg": "eth0 is down"}));
    fixture.fails("check blue --container-id web", 1, "eth0 is down (code 104)");
    let (answer, code) = fixture.json("check blue --container-id web --json");
    let expected = json!({
        "network": "blue", "cni_version": "1.1.0", "container_id": "web", "ifname": "eth0",
        "netns": EXISTING, "plugins": ["noting"], "asked": true, "ok": false,
        "error": {"code": 104, "msg": "eth0 is down"},
    });
    assert_eq!((answer, code), (expected, Some(1)));

    fixture.configure("blue", "1.1.0", &json!({"disableCheck": true}));
    fixture.asked();
    let conf = fixture.path("net.d/blue.conflist").display().to_string();
    let output = fixture.pod(&format!("check --conf {conf} --container-id web"));
    assert!(text(&output.stderr).contains("no plugin was called"), "{output:?}");
    assert!(fixture.asked().is_empty());
    fixture.fails("check blue --container-id db", 1, "`eth0` of `db` has no cached attachment");
}

#[test]
fn gc_keeps_live_attachments_and_other_networks() {
    let fixture = Fixture::new();
    fixture.configure("blue", "1.1.0", &json!({}));
    for (network, id, netns) in
        [("blue", "web", EXISTING), ("blue", "db", GONE), ("green", "old", GONE), ("blue", "x", "")]
    {
        fixture.attached(network, id, netns);
    }
    let ids = |all: &Value| -> Vec<String> {
        let all = all.as_array().unwrap();
        all.iter().map(|one| one["container_id"].as_str().unwrap().to_owned()).collect()
    };
    let (would, code) = fixture.json("gc blue --dry-run --json");
    assert_eq!(code, Some(0));
    assert_eq!((&would["network"], &would["dry_run"]), (&json!("blue"), &json!(true)));
    assert_eq!(
        (ids(&would["removed"]), ids(&would["kept"])),
        (vec!["db".into()], vec!["web".to_owned(), "x".to_owned()])
    );
    assert!(fixture.asked().is_empty());
    assert_eq!(ids(&fixture.json("ls --json").0).len(), 4);

    let output = fixture.pod("gc blue");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(text(&output.stdout).contains("db"), "{output:?}");
    let stderr_text = text(&output.stderr);
    assert!(stderr_text.starts_with("`blue`: 1 removed, 2 in use\n"), "{stderr_text}");
    assert!(stderr_text.contains("cannot determine whether `x` is in use"), "{stderr_text}");
    assert!(stderr_text.contains("weft pod del blue --container-id x"), "{stderr_text}");
    let asked = fixture.asked();
    assert_eq!(asked[0][..4], ["DEL", "db", "", "eth0"]);
    assert_eq!((asked.len(), asked[1][0].as_str()), (2, "GC"));
    let parsed: Value = serde_json::from_str(&asked[1][5]).unwrap();
    let valid = json!([
        {"containerID": "web", "ifname": "eth0"}, {"containerID": "x", "ifname": "eth0"},
    ]);
    assert_eq!(parsed["cni.dev/valid-attachments"], valid);
    assert_eq!(ids(&fixture.json("ls --json").0), ["web", "x", "old"]);

    // If a network's configuration file is gone, `gc` uses the configuration from the CNI cache.
    let output = fixture.pod("gc green");
    assert_eq!(text(&output.stderr), "`green`: 1 removed, 0 in use\n", "{output:?}");
    assert_eq!(fixture.asked()[0][..2], ["DEL", "old"]);
    fixture.fails("gc green", 1, "network `green` is not configured");
}

#[test]
fn gc_keeps_and_reports_attachments_it_cannot_detach() {
    let fixture = Fixture::new();
    fixture.configure("blue", "1.1.0", &json!({}));
    fixture.attached("blue", "db", GONE);
    fixture.refuse("DEL", &json!({"code": 11, "msg": "busy"}));
    let output = fixture.pod("gc blue --json");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let parsed: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(parsed["removed"], json!([]));
    assert!(text(&output.stderr).contains("`db`: ") && text(&output.stderr).contains("(code 11)"));
    let asked = fixture.asked();
    assert_eq!(asked.iter().filter(|call| call[0] == "DEL").count(), 1);
    // The attachment whose DEL failed is passed to GC as still in use, so that plugins keep their
    // state for a retry.
    assert!(asked.last().unwrap()[5].contains(r#"{"containerID":"db","ifname":"eth0"}"#));
    assert_eq!(fixture.json("ls --json").0.as_array().unwrap().len(), 1);
}

#[test]
fn gc_refuses_an_incomplete_cache() {
    let fixture = Fixture::new();
    fixture.configure("blue", "1.1.0", &json!({}));
    fixture.fails("gc blue", 1, "cannot be read");
    fixture.attached("blue", "db", GONE);
    std::fs::write(fixture.path("cache/results/blue-web-eth0"), "").unwrap();
    fixture.fails("gc blue", 1, "results/blue-web-eth0` cannot be read");
    assert!(fixture.asked().is_empty());
}

#[test]
fn disable_gc_skips_the_plugins_gc() {
    let fixture = Fixture::new();
    fixture.configure("blue", "1.1.0", &json!({"disableGC": true}));
    fixture.attached("blue", "db", GONE);
    fixture.attached("blue", "web", EXISTING);
    let output = fixture.pod("gc blue");
    assert_eq!(text(&output.stderr), "`blue`: 1 removed, 1 in use\n", "{output:?}");
    let asked = fixture.asked();
    assert_eq!((asked.len(), &asked[0][..2]), (1, &["DEL".to_owned(), "db".to_owned()][..]));
}

#[test]
fn unrecorded_namespace_is_read_from_the_cached_result() {
    let fixture = Fixture::new();
    fixture.configure("blue", "1.1.0", &json!({}));
    for (id, netns) in [("ended", GONE), ("runs", EXISTING)] {
        fixture.attached("blue", id, "");
        let file = fixture.path(&format!("cache/results/blue-{id}-eth0"));
        let mut entry: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        assert_eq!(entry.get("netns"), None);
        entry["result"]["interfaces"] =
            json!([{"name": "veth1"}, {"name": "eth0", "sandbox": netns}]);
        std::fs::write(&file, entry.to_string()).unwrap();
    }
    let output = fixture.pod("gc blue");
    assert_eq!(text(&output.stderr), "`blue`: 1 removed, 1 in use\n", "{output:?}");
    assert_eq!(fixture.asked()[0][..3], ["DEL", "ended", ""]);
}

#[test]
fn a_configuration_is_read_in_each_encoding_that_an_editor_saves() {
    let fixture = Fixture::new();
    let marked = format!("\u{feff}{}\r\n", list("blue", "1.1.0"));
    let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (bytes, form) in [(marked.clone().into_bytes(), "byte order mark"), (utf16, "UTF-16")] {
        std::fs::write(fixture.path("net.d/blue.conflist"), bytes).unwrap();
        let output = fixture.pod("status blue");
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert!(text(&output.stderr).contains(form), "{output:?}");
    }
    std::fs::write(fixture.path("net.d/blue.conflist"), b"{\n\"name\": \"Z\xfcrich\"").unwrap();
    let stderr_text = fixture.fails("status blue", 1, "`blue` is not configured");
    assert!(stderr_text.contains("line 2 is not UTF-8 text"), "{stderr_text}");
}

#[test]
fn invalid_add_is_refused_before_any_plugin_runs() {
    let fixture = Fixture::new();
    fixture.fails("add blue --netns web", 1, "network `blue` is not configured in");
    fixture.configure("green", "1.1.0", &json!({}));
    let stderr_text = fixture.fails("add blue --netns web", 1, "`blue` is not configured");
    assert!(stderr_text.contains("hint: it has `green`"), "{stderr_text}");
    std::fs::write(fixture.path("net.d/bad.conflist"), "{\"name\": \"bad\"").unwrap();
    let stderr_text = fixture.fails("add bad --netns web", 1, "`bad` is not configured");
    assert!(stderr_text.contains("bad.conflist` cannot be used: "), "{stderr_text}");
    // One file that is malformed does not hide the others.
    fixture.fails("add green --netns /nonexistent", 1, "`/nonexistent` does not exist");
    fixture.fails(
        "add green --netns /proc/version",
        1,
        "`/proc/version` is not a network namespace",
    );
    fixture.fails(&format!("add green --netns {EXISTING}"), 1, "is the host's network namespace");
    fixture.fails("add green --container-id web", 2, "no namespace was specified");
    fixture.fails("add --conf /nonexistent --netns web", 2, "`/nonexistent` cannot be used");
    let bad = fixture.path("net.d/bad.conflist").display().to_string();
    fixture.fails(&format!("add --conf {bad} --netns web"), 2, "bad.conflist` cannot be used");
    fixture.attached("green", "web", EXISTING);
    fixture.fails(
        &format!("add green --netns {EXISTING}"),
        1,
        "is already attached as `eth0` to container `web`",
    );
    assert!(fixture.asked().is_empty());
}
