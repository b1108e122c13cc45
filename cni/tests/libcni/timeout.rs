//! Timeouts and cancellation of a plugin that does not exit.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cni::Error;
use cni::invoke::{Exec, RawExec};
use cni::libcni::{Cni, CniConfig, blocking};
use serde_json::json;

use crate::bench::{Bench, conf, list, pod};

const LIMIT: Duration = Duration::from_millis(150);
/// A plugin timeout that is long enough for a shell script to start a child process first.
const SHELL_TIMEOUT: Duration = Duration::from_secs(2);

fn with_short_timeout(bench: &Bench) -> CniConfig {
    let exec: Arc<dyn Exec> = Arc::new(RawExec { timeout: Some(LIMIT), ..RawExec::default() });
    CniConfig::with_cache_dir(vec![bench.bin()], bench.path("cache"), Some(exec))
}

fn killed(error: &Error) {
    let text = error.to_string();
    assert!(text.contains("netplugin failed with no error message"), "{text}");
}

#[tokio::test]
async fn every_call_ends_with_the_plugin_killed() {
    let bench = Bench::new();
    let cni = with_short_timeout(&bench);
    let single = conf(&json!({"name": "apitest", "cniVersion": "1.1.0", "type": "sleep"}));
    let chain = list(&json!({
        "name": "some-list", "cniVersion": "1.1.0", "plugins": [{"type": "sleep"}]
    }));
    let rt = pod();
    killed(&cni.add_network(&single, &rt).await.unwrap_err());
    killed(&cni.check_network(&single, &rt).await.unwrap_err());
    killed(&cni.del_network(&single, &rt).await.unwrap_err());
    killed(&cni.validate_network(&single).await.unwrap_err());
    killed(&cni.get_version_info("sleep").await.unwrap_err());
    killed(&cni.add_network_list(&chain, &rt).await.unwrap_err());
    killed(&cni.check_network_list(&chain, &rt).await.unwrap_err());
    killed(&cni.del_network_list(&chain, &rt).await.unwrap_err());
    killed(&cni.validate_network_list(&chain).await.unwrap_err());
    killed(&cni.get_status_network_list(&chain).await.unwrap_err());
    killed(&cni.gc_network_list(&chain, None).await.unwrap_err());
}

/// Installs a plugin that starts a child process and waits for it without output. Returns the path
/// of the child's PID file.
fn with_a_child(bench: &Bench) -> PathBuf {
    let (script, pid) = (bench.bin().join("parent"), bench.path("pid"));
    let text =
        format!("#!/bin/sh\nsleep 60 &\necho $! > {0}.new\nmv {0}.new {0}\nwait\n", pid.display());
    fs::write(&script, text).expect("writable");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("writable");
    pid
}

/// Waits until a process has exited. A zombie counts as exited.
fn wait_for_exit(pid: &Path) {
    let pid = fs::read_to_string(pid).expect("the child was started");
    let status = PathBuf::from(format!("/proc/{}/status", pid.trim()));
    let began = Instant::now();
    while fs::read_to_string(&status).is_ok_and(|status| !status.contains("State:\tZ")) {
        assert!(began.elapsed() < Duration::from_secs(20), "the child is still running");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[tokio::test]
async fn children_are_killed_with_the_plugin() {
    let bench = Bench::new();
    let single = conf(&json!({"name": "apitest", "cniVersion": "1.1.0", "type": "parent"}));
    let rt = pod();

    let pid = with_a_child(&bench);
    {
        let mut call = bench.cni.add_network(&single, &rt);
        while !pid.exists() {
            assert!(tokio::time::timeout(Duration::from_millis(5), &mut call).await.is_err());
        }
    }
    wait_for_exit(&pid);

    fs::remove_file(&pid).unwrap();
    let exec =
        cni::invoke::blocking::RawExec { timeout: Some(SHELL_TIMEOUT), ..Default::default() };
    let cni = blocking::CniConfig::with_cache_dir(
        vec![bench.bin()],
        bench.path("c"),
        Some(Arc::new(exec)),
    );
    killed(&blocking::Cni::add_network(&cni, &single, &rt).unwrap_err());
    wait_for_exit(&pid);
}

#[tokio::test]
async fn dropped_call_ends() {
    let bench = Bench::new();
    let single = conf(&json!({"name": "apitest", "cniVersion": "1.1.0", "type": "sleep"}));
    let rt = pod();
    let call = bench.cni.add_network(&single, &rt);
    assert!(tokio::time::timeout(LIMIT, call).await.is_err());
}

#[test]
fn blocking_call_ends_with_the_plugin_killed() {
    let bench = Bench::new();
    let exec = cni::invoke::blocking::RawExec { timeout: Some(LIMIT), ..Default::default() };
    let cni = blocking::CniConfig::with_cache_dir(
        vec![bench.bin()],
        bench.path("cache"),
        Some(Arc::new(exec)),
    );
    let single = conf(&json!({"name": "apitest", "cniVersion": "1.1.0", "type": "sleep"}));
    killed(&blocking::Cni::add_network(&cni, &single, &pod()).unwrap_err());
}
