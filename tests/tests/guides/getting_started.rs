//! "Getting started": a Compose stack on two hosts, from the README's quick start to the web UI.

use std::process::Command;

use weft_tests::testbed::{Machines, eventually};

use crate::page::{blocks, install};
use crate::shell::{assert_silent_doctor, paste, save};

const GUIDE: &str = "docs/guides/getting-started.md";
const H1: usize = 0;
const H2: usize = 1;
const WORKSTATION: usize = 2;

#[tokio::test(flavor = "multi_thread")]
async fn a_compose_stack_is_deployed_published_and_protected_with_a_silent_doctor() {
    let machines = Machines::boot(2).await;
    deploy(&machines);
    let [greeting] = blocks(GUIDE, "Use the published port", "text");
    for host in [H1, H2] {
        let responds = async || (curl(&machines, host) == greeting).then_some(());
        eventually("the published port responds", responds).await;
    }

    let [policy] = blocks(GUIDE, "Protect the stack", "yaml");
    let [apply, connect] = blocks(GUIDE, "Protect the stack", "sh");
    let before = paste(&machines, H1, &connect);
    assert!(before.starts_with(&greeting), "{before}");
    save(&machines, H1, "shop.yml", &policy);
    paste(&machines, H1, &apply);
    let after = paste(&machines, H1, &connect);
    assert!(after.starts_with("blocked\n") && after.contains("80/tcp"), "{after}");
    for host in [H1, H2] {
        assert_eq!(curl(&machines, host), greeting);
    }

    open_the_ui(&machines).await;
    let [doctor] = blocks(GUIDE, "Check the cluster", "sh");
    assert_silent_doctor(&machines, H1, &doctor);

    let [down, remove] = blocks(GUIDE, "Clean up", "sh");
    for host in [H1, H2] {
        assert_silent_doctor(&machines, host, "weft doctor");
    }
    for host in [H1, H2] {
        paste(&machines, host, &down);
    }
    let is_removed = async || (machines.sh(H1, &remove).code == 0).then_some(());
    eventually("the network is removed", is_removed).await;
    for host in [H1, H2] {
        assert_eq!(paste(&machines, host, "docker network ls --quiet --filter name=shop"), "");
    }
    assert_silent_doctor(&machines, H1, &doctor);
}

fn deploy(machines: &Machines) {
    let [file] = blocks(GUIDE, "Deploy the stack", "yaml");
    for host in [H1, H2] {
        install(machines, host);
        save(machines, host, "compose.yml", &file);
    }
    let [_, quick_start] = blocks("README.md", "Connect two Docker hosts", "sh");
    paste(machines, H1, &quick_start);
    let [remove] = blocks(GUIDE, "Remove the quick start's example", "sh");
    assert_eq!(paste(machines, H1, &remove).matches(" alive ").count(), 2);
    let [network] = blocks(GUIDE, "Create the network", "sh");
    paste(machines, H1, &network);
    let [api, web] = blocks(GUIDE, "Deploy the stack", "sh");
    paste(machines, H2, &api);
    let listed = paste(machines, H1, &web);
    assert!(listed.contains("shop-api-1"), "{listed}");
}

/// Sends the guide's request from outside the cluster to a host, and returns the response's body.
fn curl(machines: &Machines, host: usize) -> String {
    let hosts = &machines.testbed.hosts;
    let [request] = blocks(GUIDE, "Use the published port", "sh");
    let request = request.replace("h2", &hosts[host].address().to_string());
    let mut command = Command::new("timeout");
    // The environment could select an HTTP proxy.
    command.env_clear().arg("30").args(request.split_whitespace());
    hosts[WORKSTATION].run_agent(&mut command).stdout
}

/// Runs the remote part of the guide's SSH command, and reads the UI at the tunnel's target.
async fn open_the_ui(machines: &Machines) {
    let [command] = blocks(GUIDE, "Open the web UI", "sh");
    let (tunnel, ui) = command.split_once(" root@h1 ").expect("a command for h1");
    let port = tunnel.rsplit(':').next().expect("the tunnel's target port");
    paste(machines, H1, &format!("{} >url 2>ui.log </dev/null &", ui.trim()));
    let find_url = format!("grep -q '^http://127.0.0.1:{port}/#token=' url");
    let has_url = async || (machines.sh(H1, &find_url).code == 0).then_some(());
    eventually("the UI prints its URL", has_url).await;
    for (path, expected) in
        [("/", "text/html"), ("/api/cluster/services", "8080"), ("/api/flows", "denied")]
    {
        let get = format!(
            r#"exec 3<>/dev/tcp/127.0.0.1/{port}; token=$(cut -d= -f2 url)
            printf 'GET {path} HTTP/1.0\r\nHost: localhost\r\n' >&3
            printf 'Authorization: Bearer %s\r\n\r\n' "$token" >&3; cat <&3"#
        );
        let response = machines.sh(H1, &get).stdout;
        assert!(response.contains("200 OK") && response.contains(expected), "{path}: {response}");
    }
}
