//! All hosts of a cluster are replaced under traffic, one at a time, as by an autoscaler.

use std::collections::VecDeque;
use std::net::IpAddr;

use weft_api::NodeId;
use weft_tests::testbed::{Host, Sandbox, Testbed, addresses, knows, replacement_rounds};

use super::fixture::{accept, node_id, sees_failed, start, succeeds, weft};

const PERMANENT: &str = "rest_seconds = 1\n";
const DISPOSABLE: &str = "rest_seconds = 1\nforget_after_seconds = 10\n";
/// The usable addresses of the network `small`.
const SMALL: usize = 13;

/// A host and its container.
struct Instance {
    host: usize,
    id: NodeId,
    sandbox: Sandbox,
    address: IpAddr,
}

struct Fleet {
    /// The oldest instance is first.
    instances: VecDeque<Instance>,
    testbed: Testbed,
}

impl Fleet {
    async fn create(config: &str, subnet: &str) -> Self {
        let testbed = Testbed::configured(3, config).await;
        testbed.has_voters(3).await;
        weft(&testbed.hosts[0], &format!("network create blue --subnet {subnet}")).done();
        weft(&testbed.hosts[0], "network create small --subnet 10.201.0.0/28").done();
        let mut fleet = Self { instances: VecDeque::new(), testbed };
        for host in 0..3 {
            let instance = fleet.attach(host).await;
            fleet.instances.push_back(instance);
        }
        fleet
    }

    fn oldest(&self) -> &Host {
        &self.testbed.hosts[self.instances[0].host]
    }

    fn addresses(&self) -> Vec<IpAddr> {
        self.instances.iter().map(|instance| instance.address).collect()
    }

    async fn attach(&self, host: usize) -> Instance {
        knows(&self.testbed.hosts[host].client, "blue").await;
        let (sandbox, endpoint) = self.testbed.attach(host, "blue", &format!("c{host}")).await;
        sandbox.reaches(&self.addresses()).await;
        let id = node_id(&self.testbed.hosts[host]).await;
        Instance { host, id, sandbox, address: addresses(&endpoint)[0] }
    }

    async fn launch(&mut self, arguments: &[&str]) -> Instance {
        let host = self.testbed.add_host().await;
        start(&mut self.testbed.hosts[host], arguments).await;
        let invitation = self.testbed.path(&format!("invitation-{host}")).display().to_string();
        self.oldest().weft(&["invite", "-o", &invitation]).done();
        accept(&self.testbed.hosts[host], &invitation).done();
        self.attach(host).await
    }

    /// Powers off the oldest host, and launches another after `pause`. Returns the old node.
    async fn replace(&mut self, pause: impl AsyncFnOnce(&Host, NodeId)) -> NodeId {
        let old = self.instances.pop_front().expect("three instances");
        let pings = self.instances[0].sandbox.stream_to(self.instances[1].address);
        self.testbed.hosts[old.host].kill();
        self.testbed.cut_off(old.host).await;
        pause(self.oldest(), old.id).await;
        let config = self.testbed.config();
        let new = self.launch(&["--config", &config]).await;
        self.instances.push_back(new);
        self.testbed.settled().await;
        self.testbed.has_voters(3).await;
        pings.lost_nothing().await;
        old.id
    }

    /// Also allocates every address of a network that has been idle since its creator died.
    async fn has_all_capacity(&self) {
        self.testbed.has_all_capacity().await;
        for _ in 0..SMALL {
            succeeds(self.oldest(), "endpoint create small").await;
        }
        succeeds(self.oldest(), "network create last").await;
        self.instances[0].sandbox.reaches(&self.addresses()).await;
        weft(self.oldest(), "doctor").done();
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn disposable_hosts_are_removed_and_an_absent_permanent_host_keeps_its_addresses() {
        let mut fleet = Fleet::create(DISPOSABLE, "10.200.0.0/24").await;
        let absent = fleet.launch(&[]).await;
        fleet.testbed.hosts[absent.host].kill();
        // The permanent node may have taken a vote, which must pass on before another voter fails.
        sees_failed(fleet.oldest(), absent.id).await;
        fleet.testbed.has_voters(3).await;
        let is_removed =
            async |host: &Host, id| host.reports_removal(id, "forget_after_seconds").await;
        for step in 0..3 * replacement_rounds() {
            // The new host joins after the removal, before the failure is detected, or in between.
            let pause = async |host: &Host, id| match step % 3 {
                0 => is_removed(host, id).await,
                1 => {}
                _ => sees_failed(host, id).await,
            };
            let old = fleet.replace(pause).await;
            let create = format!("network create n{step}");
            if step < 3 {
                weft(fleet.oldest(), &create).done();
            } else {
                // A host that joins during a removal may lack default subnets for 30 s. Hosts are
                // replaced faster here, so failed hosts may own all of them until the next removal.
                succeeds(fleet.oldest(), &create).await;
            }
            if step % 3 == 2 {
                is_removed(fleet.oldest(), old).await;
            }
        }
        start(&mut fleet.testbed.hosts[absent.host], &[]).await;
        fleet.testbed.settled().await;
        assert_eq!(node_id(&fleet.testbed.hosts[absent.host]).await, absent.id);
        for instance in &fleet.instances {
            instance.sandbox.reaches(&[absent.address]).await;
        }
        fleet.has_all_capacity().await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn one_unforced_command_recovers_everything_after_nine_replacements() {
        let mut fleet = Fleet::create(PERMANENT, "10.200.0.0/16").await;
        let mut dead = Vec::new();
        for _ in 0..9 {
            dead.push(fleet.replace(async |host, id| sees_failed(host, id).await).await);
        }
        let pings = fleet.instances[0].sandbox.stream_to(fleet.instances[1].address);
        let forgot = weft(fleet.oldest(), "forget --failed");
        assert!(forgot.stderr.contains("forgot 9 node(s)"), "{forgot:?}");
        fleet.oldest().reports_removal(dead[0], "`weft forget`").await;
        fleet.has_all_capacity().await;
        pings.lost_nothing().await;
    }
}
