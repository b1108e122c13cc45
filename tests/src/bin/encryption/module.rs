//! A host that gains the kernel module while `wireguard-go` is running.

use std::process::Command;

use serde_json::Value;
use weft_tests::encrypted::{Pair, SECRET, cluster};
use weft_tests::testbed::{Host, eventually};

fn sh(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().expect("sh").success(), "{script}");
}

/// Keeps the module's file from being loaded, until it is dropped.
struct HiddenModule;

impl HiddenModule {
    fn new() -> Self {
        sh(r#"file=$(find /lib/modules -name wireguard.ko); mv "$file" "$file.hidden""#);
        Self
    }
}

impl Drop for HiddenModule {
    fn drop(&mut self) {
        sh(r#"file=$(find /lib/modules -name wireguard.ko.hidden); mv "$file" "${file%.*}""#);
    }
}

fn implementation(host: &Host) -> Value {
    host.weft(&["status", "--json"]).json::<Value>()["encryption"]["wireguard"].take()
}

pub(crate) async fn the_kernel_replaces_wireguard_go() {
    let hidden = HiddenModule::new();
    sh("modprobe tun");
    let testbed = cluster(2).await;
    let pair = Pair::attach(&testbed, SECRET).await;
    pair.talk().await;
    for host in &testbed.hosts {
        assert_eq!(implementation(host), "wireguard-go");
    }
    drop(hidden);
    sh("modprobe wireguard");
    for host in &testbed.hosts {
        let has_switched = async || (implementation(host) == "kernel").then_some(());
        eventually("the host uses the kernel's device", has_switched).await;
        assert_eq!(host.wireguard_go(), [0; 0]);
    }
    pair.talk().await;
}
