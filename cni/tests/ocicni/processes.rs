//! Tests the pod API (`ocicni`) with real plugin processes, through its async and blocking
//! versions.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cni::Error;
use cni::ocicni::{CniPlugin, NetAttachment, Ocicni, PodNetwork, Watch, blocking};
use serde_json::{Value, json};

use crate::bench::{Bench, interface, until};
use crate::sandbox::Sandbox;

/// The test plugin; see `test-plugin/main.rs`.
const PLUGIN: &str = env!("CARGO_BIN_EXE_cni-test-plugin");

fn with_processes() -> Bench {
    let bench = Bench::new();
    std::os::unix::fs::symlink(PLUGIN, bench.bin_dir().join("noop")).expect("writable");
    bench
}

/// Configures a network with the plugin `noop`, and returns the path of its command log.
fn network(bench: &Bench, file: &str, name: &str) -> PathBuf {
    let debug = bench.path(&format!("{name}.debug"));
    let result = json!({"cniVersion": "1.0.0", "ips": [{"address": "10.7.0.2/24"}]});
    fs::write(&debug, json!({"ReportResult": result.to_string()}).to_string()).expect("writable");
    let log = bench.path(&format!("{name}.log"));
    let list = json!({
        "cniVersion": "1.0.0", "name": name,
        "plugins": [{"type": "noop", "debugFile": debug, "commandLog": log}],
    });
    bench.file(file, &list.to_string());
    log
}

fn commands(log: &PathBuf) -> Vec<String> {
    let text = fs::read_to_string(log).unwrap_or_default();
    let call = |line: &str| -> Value { serde_json::from_str(line).expect("JSON") };
    text.lines().map(|line| call(line)["Command"].as_str().expect("text").to_owned()).collect()
}

#[tokio::test]
async fn pod_is_set_up_and_torn_down_by_plugin_processes() {
    let bench = with_processes();
    let plugin = Ocicni::new(bench.options(), None).await.unwrap();
    let log = network(&bench, "1.conflist", "blue");
    until("the network is detected", async || plugin.status().await.is_ok()).await;
    let sandbox = Sandbox::new();
    plugin.set_up_pod(sandbox.name(), "ns", "web", "id").await.unwrap();
    plugin.tear_down_pod(sandbox.name(), "ns", "web", "id").await.unwrap();
    assert_eq!(commands(&log), ["ADD", "DEL"]);
    plugin.shutdown().await.unwrap();
}

#[tokio::test]
async fn dropped_call_kills_its_plugin_and_rolls_back() {
    let bench = with_processes();
    let log = network(&bench, "1.conflist", "blue");
    // The second network's plugin responds to VERSION while the configuration is loaded. It is then
    // replaced by a script that hangs.
    let exec =
        cni::invoke::RawExec { timeout: Some(Duration::from_millis(300)), ..Default::default() };
    let stuck = json!({"cniVersion": "1.0.0", "name": "stuck", "plugins": [{"type": "turn"}]});
    std::os::unix::fs::symlink("noop", bench.bin_dir().join("turn")).unwrap();
    bench.file("2.conflist", &stuck.to_string());
    let options = bench.options().watch(Watch::Off);
    let plugin = Ocicni::new(options, Some(Arc::new(exec))).await.unwrap();
    let sandbox = Sandbox::new();
    let mut pod = PodNetwork::new(sandbox.path(), "ns", "web", "id");
    pod.networks = ["blue", "stuck"].map(NetAttachment::to).into();
    // Replace the plugin with a script that sleeps until the executor's timeout kills it.
    fs::remove_file(bench.bin_dir().join("turn")).unwrap();
    let script = bench.bin_dir().join("turn");
    fs::write(&script, "#!/bin/sh\nexec sleep 60\n").unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let call = plugin.set_up_pod_networks(&pod);
    {
        tokio::pin!(call);
        until("the second network is being attached", async || {
            let moment = Duration::from_millis(5);
            let pending = tokio::time::timeout(moment, &mut call).await.is_err();
            pending && bench.cache_file("blue", "id", "eth0").exists()
        })
        .await;
    }
    until("the rollback is complete", async || !bench.cache_file("blue", "id", "eth0").exists())
        .await;
    assert_eq!(commands(&log), ["ADD", "DEL"]);
}

#[test]
fn blocking_api_works_without_a_runtime() {
    use blocking::CniPlugin as _;

    let bench = with_processes();
    let log = network(&bench, "1.conflist", "blue");
    let plugin = blocking::Ocicni::new(bench.options(), None).unwrap();
    assert_eq!((plugin.name(), plugin.status().is_ok()), ("cni", true));
    let sandbox = Sandbox::new();
    interface(&sandbox, "eth9", &[]);
    plugin.set_up_pod(sandbox.name(), "ns", "web", "id").unwrap();
    interface(&sandbox, "eth0", &["10.7.0.2/24"]);
    let status = plugin.get_container_network_status(sandbox.name(), "ns", "web", "id").unwrap();
    assert_eq!(status.ip.to_string(), "10.7.0.2");
    let web = PodNetwork::new(sandbox.path(), "ns", "web", "id");
    // The plugin's output is ignored, because CHECK returns no result.
    assert_eq!(plugin.get_pod_network_status(&web).unwrap().len(), 1);
    plugin.gc(std::slice::from_ref(&web)).unwrap();
    plugin.tear_down_pod(sandbox.name(), "ns", "web", "id").unwrap();
    assert_eq!(commands(&log), ["ADD", "CHECK", "DEL"]);

    // A thread watches the directory.
    bench.remove("1.conflist");
    let began = std::time::Instant::now();
    while plugin.get_default_network_name().is_some() {
        assert!(began.elapsed() < Duration::from_secs(30), "never noticed");
        std::thread::sleep(Duration::from_millis(5));
    }
    plugin.reload().unwrap();
    plugin.shutdown().unwrap();
    assert!(matches!(plugin.status(), Err(Error::ShutDown)));
}
