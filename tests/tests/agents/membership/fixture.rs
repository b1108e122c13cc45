//! Setup and queries that the membership tests share.

use std::net::IpAddr;

use weft_agent_client::views::Finding;
use weft_api::NodeId;
use weft_api::control::{MemberState, NetworkCreate};
use weft_tests::testbed::{Host, Ran, Sandbox, Testbed, addresses, eventually, knows};

/// Two endpoints of one network, on the first two hosts.
pub(super) struct Pair {
    pub(super) client: Sandbox,
    pub(super) server: IpAddr,
    _server_sandbox: Sandbox,
}

impl Pair {
    pub(super) async fn attach(testbed: &Testbed) -> Self {
        testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
        knows(&testbed.hosts[1].client, "blue").await;
        let (client, _) = testbed.attach(0, "blue", "client").await;
        let (sandbox, server) = testbed.attach(1, "blue", "server").await;
        let pair = Self { client, server: addresses(&server)[0], _server_sandbox: sandbox };
        pair.connects().await;
        pair
    }

    pub(super) async fn connects(&self) {
        self.client.reaches(&[self.server]).await;
    }
}

pub(super) fn weft(host: &Host, line: &str) -> Ran {
    host.weft(&line.split(' ').collect::<Vec<_>>())
}

/// Repeats a command until it succeeds, for example after the reuse delay.
pub(super) async fn succeeds(host: &Host, line: &str) {
    eventually(line, async || (weft(host, line).code == 0).then_some(())).await;
}

pub(super) async fn node_id(host: &Host) -> NodeId {
    eventually("the host has a node id", async || host.client.status().await.ok()?.node).await
}

pub(super) async fn sees_failed(host: &Host, peer: NodeId) {
    eventually("the peer is declared failed", async || {
        let members = host.client.members().await.ok()?;
        members.into_iter().find(|member| member.id == peer && member.state == MemberState::Failed)
    })
    .await;
}

pub(super) async fn start(host: &mut Host, arguments: &[&str]) {
    host.start(arguments);
    host.answers().await;
}

/// Writes the first host's current token to a file, and returns the path.
pub(super) fn token_file(testbed: &Testbed, name: &str) -> String {
    let path = testbed.path(name).display().to_string();
    testbed.hosts[0].weft(&["token", "-o", &path]).done();
    path
}

/// Writes a new invitation of the first host to a file, and returns the path.
pub(super) fn invite(testbed: &Testbed, name: &str, flags: &[&str]) -> String {
    let path = testbed.path(name).display().to_string();
    testbed.hosts[0].weft(&[&["invite", "-o", &path], flags].concat()).done();
    path
}

pub(super) fn accept(host: &Host, invitation_file: &str) -> Ran {
    host.weft(&["join", "--token-file", invitation_file])
}

pub(super) fn join(host: &Host, token_file: &str, seed: &Host) -> Ran {
    host.weft(&["join", "--token-file", token_file, &seed.address().to_string()])
}

pub(super) fn hints(host: &Host) -> String {
    host.doctor().checks.into_iter().filter_map(|check: Finding| check.hint).collect()
}

pub(super) fn ip(host: &Host, arguments: &str) {
    host.run("ip", &arguments.split(' ').collect::<Vec<_>>());
}
