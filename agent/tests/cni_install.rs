//! Tests of `weft cni install` that need the real binary.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

const WEFT: &str = env!("CARGO_BIN_EXE_weft");

/// Installs into `directory`, whose `weft-cni` is a link as in a package. Returns standard error.
fn install(directory: &Path, more: &[&str]) -> String {
    let plugin = directory.join("weft-cni");
    if !plugin.exists() {
        symlink(WEFT, plugin).unwrap();
    }
    let mut command = Command::new(WEFT);
    command.env_clear().args(["cni", "install"]).args(more);
    let output =
        command.arg("--bin-dir").arg(directory).arg("--conf-dir").arg(directory).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn a_packages_link_to_the_plugin_is_kept() {
    let directory = tempfile::tempdir().unwrap();
    for more in [&[][..], &["--force"]] {
        assert_eq!(install(directory.path(), more), "");
        assert_eq!(fs::read_link(directory.path().join("weft-cni")).unwrap(), Path::new(WEFT));
    }
}

#[test]
fn a_configuration_for_nomad_replaces_another_only_with_force() {
    let directory = tempfile::tempdir().unwrap();
    install(directory.path(), &[]);
    assert!(install(directory.path(), &["--nomad"]).contains("was not written for Nomad"));
    assert!(install(directory.path(), &["--nomad", "--force"]).contains("cni/weft"));
    let list = fs::read(directory.path().join("10-weft.conflist")).unwrap();
    let plugin = &serde_json::from_slice::<Value>(&list).unwrap()["plugins"][0];
    assert_eq!(plugin["dns"]["nameservers"], json!(["127.0.0.11"]));
    assert_eq!([&plugin["publishPorts"], &plugin["capabilities"]["portMappings"]], [true, true]);
}

#[test]
fn every_plugin_directory_gets_the_portmap_of_the_configuration() {
    let [ctr, debian] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    symlink("/bin/true", debian.path().join("portmap")).unwrap();
    symlink(WEFT, debian.path().join("weft-cni")).unwrap();
    install(ctr.path(), &["--bin-dir", debian.path().to_str().unwrap()]);
    assert!(fs::read_to_string(ctr.path().join("10-weft.conflist")).unwrap().contains("portmap"));
    assert!(ctr.path().join("portmap").is_file());
}
