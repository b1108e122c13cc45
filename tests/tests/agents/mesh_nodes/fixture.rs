//! An encrypted cluster on the simulated internet, with one container on each host.

use std::net::IpAddr;
use std::path::Path;

use weft_api::NodeId;
use weft_api::control::{CheckStatus, JoinRequest, MemberState};
use weft_api::mesh::is_mesh_address;
use weft_tests::testbed::{
    GOSSIP_PORT, Host, Internet, Nat, PATIENCE, Sandbox, Site, Testbed, addresses, eventually,
    knows, transfer,
};

pub(super) const NETWORK: &str = "blue";

pub(super) fn home() -> Site {
    Site::behind(Nat::Symmetric)
}

/// Starts the agents, and creates an encrypted cluster with one network on the first host.
pub(super) async fn found(testbed: &mut Testbed) {
    testbed.start_agents(&[]).await;
    testbed.hosts[0].weft(&["init", "--encrypted"]).done();
    testbed.hosts[0].weft(&["network", "create", NETWORK]).done();
}

/// Forms a cluster of all hosts. The first site must be public.
pub(super) async fn cluster(sites: &[Site]) -> (Testbed, Internet) {
    let (mut testbed, internet) = Internet::build(sites).await;
    found(&mut testbed).await;
    let public = sites.iter().take_while(|site| **site == Site::public()).count();
    for host in 1..testbed.hosts.len() {
        testbed.invite_and_join(0, host, if host < public { &[] } else { &["--mesh"] }).done();
    }
    testbed.settled().await;
    (testbed, internet)
}

/// Runs `weft join NAME` through the API, because only the host's own programs resolve the name.
pub(super) async fn join_by_name(testbed: &Testbed, host: usize, name: &str, address: IpAddr) {
    let seeds = vec![(address, GOSSIP_PORT).into()];
    let names = vec![name.to_owned()];
    let request = JoinRequest { seeds, names, mesh: true, ..testbed.invitation().await };
    testbed.hosts[host].client.join(&request).await.expect("a join");
}

pub(super) fn set(host: &mut Host, key: &str, value: &str) {
    host.set_variable(&format!("WEFT_{}", key.to_uppercase()), Path::new(value));
}

pub(super) async fn start(host: &mut Host) {
    host.start(&[]);
    host.answers().await;
}

pub(super) async fn advertised(host: &Host) -> IpAddr {
    host.client.status().await.expect("status").advertise.ip()
}

pub(super) async fn is_mesh_node(host: &Host) -> bool {
    is_mesh_address(advertised(host).await)
}

pub(super) async fn node_id(host: &Host) -> NodeId {
    host.client.status().await.expect("status").node.expect("a member")
}

pub(super) async fn sees_failed(host: &Host, node: NodeId) {
    eventually("the peer has failed", async || {
        let members = host.client.members().await.ok()?;
        members.iter().any(|it| it.id == node && it.state == MemberState::Failed).then_some(())
    })
    .await;
}

pub(super) async fn has_silent_doctor(host: &Host) {
    eventually(&format!("`weft doctor` on {} is silent", host.name), async || {
        let mut problems = host.doctor().checks;
        problems.retain(|check| check.status != CheckStatus::Ok);
        problems.iter().for_each(|problem| eprintln!("{}: {problem:?}", host.name));
        problems.is_empty().then_some(())
    })
    .await;
}

pub(super) struct Container {
    pub(super) sandbox: Sandbox,
    pub(super) address: IpAddr,
}

impl Container {
    pub(super) async fn on(testbed: &Testbed, host: usize, name: &str) -> Self {
        knows(&testbed.hosts[host].client, NETWORK).await;
        let (sandbox, endpoint) = testbed.attach(host, NETWORK, name).await;
        Self { sandbox, address: addresses(&endpoint)[0] }
    }

    /// Waits for a path, and sends a megabyte in each direction.
    pub(super) async fn exchanges_with(&self, other: &Self) {
        self.sandbox.reaches(&[other.address]).await;
        let sent =
            transfer(&self.sandbox, &other.sandbox, other.address, "data", 1 << 20, PATIENCE);
        sent.await.expect("a complete transfer");
    }
}

/// Attaches new containers on two hosts, and checks that they can communicate.
pub(super) async fn connect(testbed: &Testbed, hosts: [usize; 2], name: &str) -> [Container; 2] {
    let one = Container::on(testbed, hosts[0], &format!("{name}-a")).await;
    let other = Container::on(testbed, hosts[1], &format!("{name}-b")).await;
    one.exchanges_with(&other).await;
    [one, other]
}
