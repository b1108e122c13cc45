//! Tests of the `weft` binary: exit codes, and the use of standard output and standard error.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Runs `weft` with an empty environment and `input` on standard input.
fn weft(arguments: &[&str], input: &str) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_weft"))
        .args(arguments)
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // A command that needs no input may exit before the write.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    child.wait_with_output().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// Checks that a command fails in the standard format: empty standard output, and on standard error
/// one message that contains `words`, and one hint.
fn fails(arguments: &[&str], input: &str, code: i32, words: &str) {
    let output = weft(arguments, input);
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
    assert!(output.stdout.is_empty(), "{arguments:?}");
    assert!(text.contains(words), "{arguments:?}: {text}");
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 2, "{arguments:?}: {text}");
    assert!(lines[0].starts_with("weft: ") && lines[1].starts_with("hint: "), "{text}");
}

#[test]
fn help_and_version_go_to_stdout_and_succeed() {
    for arguments in [&["--help"][..], &["network", "create", "--help"], &["--version"]] {
        let output = weft(arguments, "");
        assert_eq!(output.status.code(), Some(0));
        assert!(!output.stdout.is_empty() && output.stderr.is_empty());
    }
}

#[test]
fn wrong_usage_exits_with_2() {
    for arguments in [&["frobnicate"][..], &[], &["network", "create"], &["join", "a b"]] {
        let output = weft(arguments, "");
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(output.stdout.is_empty() && !output.stderr.is_empty());
    }
}

#[test]
fn each_command_reports_a_missing_agent_once() {
    let directory = tempfile::tempdir().unwrap();
    let absent = directory.path().join("absent.sock");
    let socket = absent.to_str().unwrap();
    for command in [
        &["init"][..],
        &["token"],
        &["leave"],
        &["members", "--json"],
        &["status"],
        &["network", "ls"],
        &["network", "create", "blue"],
        &["attach", "blue", "--netns", "/run/netns/x"],
        &["detach", "web"],
        &["endpoint", "ls"],
        &["endpoint", "leave", "web"],
        &["ipam", "ls"],
        &["table", "watch", "blue"],
    ] {
        let arguments = [command, &["--socket", socket]].concat();
        fails(&arguments, "", 1, "no agent runs here");
    }
}

#[test]
fn commands_show_one_progress_message_while_the_agent_is_stalled() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("weft.sock");
    let _stalled = UnixListener::bind(&socket).unwrap();
    let default = "waiting for the agent ...";
    let cases = [
        ("status", default),
        ("members --json", default),
        ("network ls", default),
        ("policy ls", default),
        ("table watch blue", default),
        ("detach web", default),
        ("ui", default),
        ("events", "querying all hosts ..."),
    ];
    let children = cases.map(|(line, _)| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_weft"));
        command.args(line.split(' ')).arg("--socket").arg(&socket).env_clear();
        command.stderr(Stdio::piped()).spawn().unwrap()
    });
    for (mut child, (line, expected)) in children.into_iter().zip(cases) {
        let mut messages = BufReader::new(child.stderr.take().unwrap()).lines();
        let first = messages.next();
        child.kill().and(child.wait()).unwrap();
        let all: Vec<String> = first.into_iter().chain(messages).map(Result::unwrap).collect();
        assert_eq!(all, [expected], "{line}");
    }
}

/// Runs `weft ARGUMENTS` against a mock agent that gives every request the same response.
fn against_agent(arguments: &[&str], version: Option<&str>, status: &str, body: &str) -> Output {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("weft.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let header = version.map(|version| format!("Weft-Version: {version}\r\n")).unwrap_or_default();
    let length = body.len();
    let response = format!("HTTP/1.1 {status}\r\n{header}Content-Length: {length}\r\n\r\n{body}");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    weft(&[arguments, &["--socket", socket.to_str().unwrap()]].concat(), "")
}

#[test]
fn a_command_says_once_that_the_agent_runs_another_release() {
    let own = env!("CARGO_PKG_VERSION");
    // `weft members` sends two requests.
    let members = |version| against_agent(&["members", "--json"], version, "200 OK", "[]");
    for (version, shown) in [(None, "0.6.0 or earlier"), (Some("99.0.0"), "99.0.0")] {
        let output = members(version);
        let text = stderr(&output);
        let warning = format!("warning: this command is Weft {own}, but the agent runs {shown},");
        assert_eq!(text.matches(&warning).count(), 1, "{text}");
        assert!(text.contains("`systemctl restart weft`") && text.contains("plugin"), "{text}");
        assert_eq!((output.status.code(), output.stdout.trim_ascii()), (Some(0), &b"[]"[..]));
    }
    assert!(!stderr(&members(Some(own))).contains("warning"));
}

#[test]
fn the_refusal_of_an_agent_of_another_release_follows_the_warning() {
    let refusal = r#"{"error":"`/paths` is not a resource","kind":"not_found"}"#;
    let output = against_agent(&["members"], None, "404 Not Found", refusal);
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    let (before, _) =
        text.split_once("weft: `/paths` is not a resource").unwrap_or_else(|| panic!("{text}"));
    assert!(before.contains("the agent runs 0.6.0 or earlier"), "{text}");
}

#[test]
fn a_url_in_metrics_causes_a_warning_and_no_error() {
    for (value, warns) in [("http://127.0.0.1:9464", true), ("/run/m.sock", false)] {
        let output = weft(&["agent", "--check", "--advertise=192.0.2.1", "--metrics", value], "");
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert_eq!(stderr(&output).contains("use ADDRESS:PORT"), warns, "{output:?}");
    }
}

#[test]
fn doctor_without_an_agent_still_reports() {
    let output = weft(&["doctor", "--json", "--socket", "/nonexistent/weft.sock"], "");
    assert_eq!(output.status.code(), Some(1));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["checks"][0]["check"], "agent");
    assert_eq!(report["checks"][0]["status"], "fail");
    assert!(report["checks"][1]["check"] == "privileges");

    let output = weft(&["doctor", "--socket", "/nonexistent/weft.sock"], "");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.starts_with("FAIL  agent") && !text.contains("\nok "), "{text}");
    assert!(!text.contains("run the agent as root"), "{text}");
    assert!(stderr(&output).starts_with("weft: found "), "{output:?}");
}

#[test]
fn invalid_token_is_neither_sent_nor_printed() {
    let arguments = ["join", "192.0.2.1", "--socket", "/nonexistent/weft.sock"];
    fails(&arguments, "", 1, "the join token is empty");
    fails(&arguments, "swordfish\n", 1, "does not begin with `weft1-`");
    assert!(!stderr(&weft(&arguments, "swordfish\n")).contains("swordfish"));
    let absent = [&arguments[..], &["--token-file", "/nonexistent/token"]].concat();
    fails(&absent, "", 1, "cannot read token file `/nonexistent/token`");
}

#[test]
fn a_wrong_configuration_exits_with_2_before_anything_is_bound() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("weft.toml");
    let run = directory.path().join("run");
    let rows = [
        ("colour = 1\n", "line 1 of the configuration file"),
        ("port = 0\n", "`port` is 0"),
        ("init = true\njoin = [\"a\"]\n", "both set"),
        ("log = \"a=b=c\"\n", "the log filter `a=b=c`"),
    ];
    for (text, words) in rows {
        std::fs::write(&file, format!("{text}advertise = \"192.0.2.1\"\n")).unwrap();
        let arguments =
            ["agent", "--config", file.to_str().unwrap(), "--run-dir", run.to_str().unwrap()];
        fails(&arguments, "", 2, words);
        let checked = weft(&[&arguments[..], &["--check"]].concat(), "");
        assert_eq!(
            (checked.status.code(), stderr(&checked)),
            (Some(2), stderr(&weft(&arguments, "")))
        );
        assert!(!run.exists());
    }
    fails(&["agent", "--config", "/nonexistent/weft.toml"], "", 2, "`/nonexistent/weft.toml`");
}

#[test]
fn check_explains_the_configuration_and_starts_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let [file, token, run] = ["weft.toml", "token", "run"].map(|name| directory.path().join(name));
    let text = format!(
        "advertise = \"192.0.2.1\"\nrun_dir = {run:?}\njoin = [\"192.0.2.2\", \"b\"]\ntoken_file = {token:?}\n"
    );
    std::fs::write(&file, text).unwrap();
    let arguments = ["agent", "--check", "--port", "7951", "--config", file.to_str().unwrap()];
    let table = weft(&arguments, "");
    assert_eq!(table.status.code(), Some(0), "{table:?}");
    let text = String::from_utf8_lossy(&table.stdout);
    for line in ["port 7951", "join 192.0.2.2:7950", "b:7950", "advertise 192.0.2.1"] {
        let words = |found: &str| Vec::from_iter(found.split_whitespace()).join(" ");
        assert!(text.lines().any(|found| words(found).starts_with(line)), "{line}\n{text}");
    }
    assert!(text.contains("192.0.2.1:7951"), "{text}");
    let json = weft(&[&arguments[..], &["--json"]].concat(), "");
    let answer: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(answer["file"], file.to_str().unwrap());
    let port = answer["settings"].as_array().unwrap().iter().find(|one| one["key"] == "port");
    assert_eq!(
        port.map(|port| (&port["value"], &port["source"])),
        Some((&7951.into(), &"flag".into()))
    );
    assert!(stderr(&table).contains("cannot read token file"), "{table:?}");
    assert_eq!(answer["warnings"].as_array().map(Vec::len), Some(2));
    assert!(stderr(&table).contains("`192.0.2.1` is not assigned to any interface"), "{table:?}");
    // A missing token may be provided later. An invalid one is an error, and is not printed.
    std::fs::write(&token, "swordfish\n").unwrap();
    fails(&arguments, "", 2, "no valid token in");
    assert!(!format!("{:?}", weft(&arguments, "")).contains("swordfish"));
    assert!(!run.exists());
    let alone = weft(&["agent", "--json"], "");
    assert_eq!(alone.status.code(), Some(2));
    assert!(stderr(&alone).contains("--check"), "{alone:?}");
}

#[test]
fn check_warns_about_a_join_token_without_an_address() {
    let directory = tempfile::tempdir().unwrap();
    let [file, path] = ["weft.toml", "token"].map(|name| directory.path().join(name));
    let cluster = weft_api::ClusterId::from_bytes([1; 16]);
    let token = weft_agent_client::token::Token { cluster, key: [2; 32] };
    std::fs::write(&path, token.to_text()).unwrap();
    std::fs::write(&file, format!("advertise = \"192.0.2.1\"\ntoken_file = {path:?}\n")).unwrap();
    let checked = weft(&["agent", "--check", "--config", file.to_str().unwrap()], "");
    assert!(checked.status.success() && stderr(&checked).contains("set `join`"), "{checked:?}");
}

#[test]
fn a_gateway_without_its_subnet_is_wrong_usage() {
    let arguments = ["network", "create", "blue", "--gateway", "10.1.0.1"];
    fails(&arguments, "", 2, "`10.1.0.1` is not in any given subnet");
}

#[test]
fn each_shell_gets_a_script_that_knows_the_commands() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = weft(&["completions", shell], "");
        assert_eq!(output.status.code(), Some(0));
        let script = String::from_utf8(output.stdout).unwrap();
        assert!(script.contains("attach") && script.contains("completions"), "{shell}");
    }
}

#[test]
fn the_unit_keeps_mounts_shared_and_the_data_path_alive() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dist/weft.service");
    let unit = std::fs::read_to_string(path).unwrap();
    for line in ["Type=notify", "KillMode=process", "RuntimeDirectoryPreserve=yes"] {
        assert!(unit.lines().any(|found| found == line), "{line}");
    }
    let before = unit.lines().find_map(|line| line.strip_prefix("Before=")).unwrap_or_default();
    for runtime in ["docker.service", "containerd.service", "crio.service", "nomad.service"] {
        assert!(before.split(' ').any(|found| found == runtime), "{runtime}");
    }
    // The systemd unit must not use these settings, because each gives the agent its own mount
    // namespace (systemd.exec(5)).
    for key in [
        "DynamicUser=",
        "InaccessiblePaths=",
        "PrivateDevices=",
        "PrivateTmp=",
        "ProtectControlGroups=",
        "ProtectHome=",
        "ProtectKernelLogs=",
        "ProtectKernelModules=",
        "ProtectKernelTunables=",
        "ProtectProc=",
        "ProtectSystem=",
        "ReadOnlyPaths=",
        "ReadWritePaths=",
        "TemporaryFileSystem=",
    ] {
        assert!(!unit.lines().any(|found| found.starts_with(key)), "{key}");
    }
    assert!(!unit.contains("PrivateMounts=yes"));
}

#[test]
fn the_version_command_agrees_with_the_version_flag() {
    assert_eq!(weft(&["version"], ""), weft(&["--version"], ""));
    let json: serde_json::Value =
        serde_json::from_slice(&weft(&["version", "--json"], "").stdout).unwrap();
    assert_eq!(json["version"], env!("CARGO_PKG_VERSION"));
}
