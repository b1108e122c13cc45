//! Applies each host change (step), including the operator actions that the manual requires.

use std::net::IpAddr;

use weft_api::control::ForgetRequest;
use weft_tests::testbed::eventually;

use super::access::EXPOSED_HOST;
use super::cluster::{Cluster, DEFAULT_MTU, ENGINE_HOST, HOSTS, POLL_INTERVAL, ip, set_address};
use super::plan::Step;

const VXLAN_OVERHEAD: u32 = 50;
/// A typical /etc/nftables.conf, with Weft's ports open.
const FIREWALL: &str = "flush ruleset
table inet filter {
    chain input {
        type filter hook input priority 0; policy drop;
        ct state established,related accept
        iif lo accept
        meta l4proto { 1, 58 } accept
        udp dport { 4789, 7950 } accept
        tcp dport 7950 accept
    }
}";

impl Cluster {
    pub(super) async fn apply(&mut self, step: Step) {
        match step {
            Step::Mtu(mtu) => self.set_mtu(if mtu == self.mtu { DEFAULT_MTU } else { mtu }).await,
            Step::Address(host) => {
                let was_configured = self.nodes[host].local != self.nodes[host].advertised;
                self.renumber(host);
                if was_configured {
                    self.host_mut(host).stop();
                    self.start_agent(host).await;
                }
            }
            Step::AllAddresses => {
                for host in 0..HOSTS {
                    self.host_mut(host).stop();
                    self.renumber(host);
                }
                for host in 0..HOSTS {
                    self.start_agent(host).await;
                }
            }
            Step::CloneDisk(host) => self.clone_disk(host).await,
            Step::Reinstall(host) => self.reinstall(host).await,
            Step::Nat(host) => self.move_behind_nat(host).await,
            Step::ReloadFirewall(host) => self.host(host).run("nft", &[FIREWALL]),
            Step::FlushWithoutAgent(host) | Step::KillAgent(host) => {
                self.host_mut(host).kill();
                if matches!(step, Step::FlushWithoutAgent(_)) {
                    self.host(host).run("nft", &["flush ruleset"]);
                }
                self.traffic.runs_for_a_while().await;
                self.start_agent(host).await;
            }
        }
    }

    async fn set_mtu(&mut self, mtu: u32) {
        self.mtu = mtu;
        for host in 0..HOSTS {
            ip(self.host(host), &[format!("link set eth0 mtu {mtu}")]);
        }
        for endpoint in &self.endpoints {
            eventually(&format!("{:?} follows the uplink's MTU", endpoint.party), async || {
                tokio::time::sleep(POLL_INTERVAL).await;
                (endpoint.sandbox.link("eth0").await.mtu == mtu - VXLAN_OVERHEAD).then_some(())
            })
            .await;
        }
    }

    fn move_host(&mut self, host: usize, local: IpAddr, advertised: IpAddr) {
        self.nodes[host].local = local;
        self.nodes[host].advertised = advertised;
        set_address(self.host(host), local);
        self.route_lan_to_endpoints(host);
    }

    fn renumber(&mut self, host: usize) {
        let address = IpAddr::from([198, 18, 7, self.unique_number()]);
        self.move_host(host, address, address);
    }

    async fn move_behind_nat(&mut self, host: usize) {
        let number = self.unique_number();
        let [local, public] = [[192, 168, 77, number], [198, 18, 7, number]].map(IpAddr::from);
        let rules = format!(
            "table ip nat{number} {{
                chain in {{ type nat hook prerouting priority -100
                    ip daddr {public} dnat to {local}; }}
                chain out {{ type nat hook postrouting priority 100
                    ip saddr {local} snat to {public}; }}
            }}"
        );
        self.lan().run("nft", &[&rules]);
        ip(self.lan(), &[format!("address add {public}/24 dev eth0")]);
        self.host_mut(host).stop();
        self.move_host(host, local, public);
        self.start_agent(host).await;
    }

    async fn add_machine(&mut self) -> usize {
        let machine = self.docker.testbed.add_host().await;
        ip(&self.docker.testbed.hosts[machine], &[format!("link set eth0 mtu {}", self.mtu)]);
        machine
    }

    async fn clone_disk(&mut self, host: usize) {
        let machine = self.add_machine().await;
        let directories = [self.host(host), &self.docker.testbed.hosts[machine]];
        let [from, to] = directories.map(|host| host.data_dir().display().to_string());
        // Freeze the agent during the copy, to imitate an atomic disk snapshot.
        self.host_mut(host).freeze();
        self.host(host).run("cp", &["-a", &from, &to]);
        self.host_mut(host).thaw();
        let id = self.nodes[host].id;
        let clone = &mut self.docker.testbed.hosts[machine];
        clone.start(&["--name", &format!("node-{host}")]);
        eventually("the clone joins under a new id", async || {
            tokio::time::sleep(POLL_INTERVAL).await;
            let status = clone.client.status().await.ok()?;
            (status.node != id && status.members.alive > HOSTS as u64).then_some(())
        })
        .await;
        clone.is_one_of(HOSTS as u64 + 1).await;
        clone.weft(&["leave"]).done();
        clone.stop();
    }

    async fn reinstall(&mut self, host: usize) {
        self.traffic.remove_host(host);
        self.endpoints.retain(|endpoint| endpoint.party.host() != Some(host));
        self.host_mut(host).kill();
        self.docker.testbed.cut_off(self.nodes[host].machine).await;
        self.nodes[host].machine = self.add_machine().await;
        let old_id = self.nodes[host].id.take().expect("a member");
        set_address(self.host(host), self.nodes[host].local);
        self.start_agent(host).await;
        let request = ForgetRequest { nodes: vec![old_id.to_string()], ..ForgetRequest::default() };
        self.converges().await;
        eventually("the old id is forgotten", async || {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.host(ENGINE_HOST).client.forget(&request).await.ok()
        })
        .await;
        self.add_endpoints(host).await;
        if host == EXPOSED_HOST {
            self.expose().await;
        }
    }
}
