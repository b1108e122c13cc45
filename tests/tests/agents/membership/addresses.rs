//! Hosts whose address changes or cannot be reached.

use std::process::{Child, Command};

use weft_api::control::NetworkCreate;
use weft_overlay::netlink::namespace::run_in;
use weft_tests::testbed::{Host, Testbed, eventually};

use super::fixture::{Pair, hints, ip, join, node_id, start, token_file};

/// An agent without `--advertise`; killed when dropped.
struct AutoAddressAgent(Child);

impl AutoAddressAgent {
    fn start(host: &Host) -> Self {
        let usual = host.agent_command(&[]);
        let mut arguments: Vec<_> = usual.get_args().collect();
        let at = arguments.iter().position(|word| *word == "--advertise").expect("the flag");
        arguments.drain(at..at + 2);
        let mut command = Command::new(usual.get_program());
        command.args(arguments).env("WEFT_LOG", "error");
        command.envs(usual.get_envs().filter_map(|(key, value)| Some((key, value?))));
        Self(run_in(&host.namespace, || command.spawn()).expect("the namespace").expect("an agent"))
    }
}

impl Drop for AutoAddressAgent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn renumber(host: &Host, address: &str) {
    ip(host, "-4 address flush dev eth0");
    ip(host, &format!("address add {address}/24 dev eth0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agent_follows_a_changed_address_and_keeps_its_endpoints() {
    let mut testbed = Testbed::cluster(2).await;
    let pair = Pair::attach(&testbed).await;
    testbed.hosts[1].stop();
    let host = &testbed.hosts[1];
    ip(host, "route add default dev eth0");
    let mut agent = AutoAddressAgent::start(host);
    host.is_one_of(2).await;
    let id = node_id(host).await;
    for address in ["198.18.7.102", "198.18.7.2"] {
        renumber(host, address);
        ip(host, "route replace default dev eth0");
        eventually("the peer knows the new address", async || {
            let members = testbed.hosts[0].client.members().await.ok()?;
            members.into_iter().find(|m| m.id == id && m.address.ip().to_string() == address)
        })
        .await;
        pair.connects().await;
    }
    assert_eq!(agent.0.try_wait().unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_a_configured_address_that_is_on_no_interface() {
    let testbed = Testbed::cluster(2).await;
    let host = &testbed.hosts[1];
    renumber(host, "198.18.7.102");
    host.finds("address", "198.18.7.2 is on no interface").await;
    assert!(!hints(host).contains("4789"));
    renumber(host, "198.18.7.2");
    host.finds_well("address").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_switches_to_its_second_address_is_not_a_clone() {
    let mut testbed = Testbed::cluster(2).await;
    let pair = Pair::attach(&testbed).await;
    let id = node_id(&testbed.hosts[1]).await;
    ip(&testbed.hosts[1], "address add 198.18.7.102/24 dev eth0");
    testbed.hosts[1].stop();
    start(&mut testbed.hosts[1], &["--advertise", "198.18.7.102"]).await;
    testbed.settled().await;
    assert_eq!(node_id(&testbed.hosts[1]).await, id);
    pair.connects().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renumbered_cluster_reunites_through_seeds_and_joins() {
    let mut testbed = Testbed::cluster(4).await;
    let pair = Pair::attach(&testbed).await;
    let token = token_file(&testbed, "token");
    testbed.hosts.iter_mut().for_each(Host::stop);
    let address = |index: usize| format!("198.18.8.{}", index + 1);
    // The seeds connect the hosts in two pairs.
    for (index, host) in testbed.hosts.iter_mut().enumerate() {
        let (own, seed) = (address(index), address(index / 2 * 2));
        renumber(host, &own);
        start(host, &["--advertise", &own, "--join", &seed, "--token-file", &token]).await;
    }
    for host in &testbed.hosts {
        host.is_one_of(2).await;
    }
    pair.connects().await;
    testbed.hosts[2].weft(&["join", "--token-file", &token, &address(0)]).line();
    testbed.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_from_behind_nat_is_refused_until_ports_are_forwarded() {
    let mut testbed = Testbed::cluster(1).await;
    let (router, inner) = (testbed.add_host().await, testbed.add_host().await);
    let public = testbed.hosts[router].address().to_string();
    renumber(&testbed.hosts[inner], "192.168.77.2");
    ip(&testbed.hosts[inner], "route add default via 192.168.77.1");
    let config = testbed.path("inner.toml").display().to_string();
    std::fs::write(&config, "local_address = \"192.168.77.2\"\n").unwrap();
    start(&mut testbed.hosts[inner], &["--advertise", &public, "--config", &config]).await;
    let (seed, router, inner) = (&testbed.hosts[0], &testbed.hosts[router], &testbed.hosts[inner]);
    ip(router, "address add 192.168.77.1/24 dev eth0");
    let forwarding = [("ipv4/ip_forward".to_owned(), "1")];
    weft_overlay::netlink::sysctl::write_all(&router.namespace, &forwarding).unwrap();
    let nat = |hook: &str, rule: &str| {
        let chain = format!("chain {hook} {{ type nat hook {hook} priority 0; {rule}; }}");
        router.run("nft", &[&format!("table ip router {{ {chain}; }}")]);
    };
    nat("postrouting", "ip saddr 192.168.77.2 masquerade");
    let token = token_file(&testbed, "token");
    join(inner, &token, seed).refuses(&["cannot connect to this node", &public, "NAT"]);
    assert_eq!(seed.client.members().await.unwrap().len(), 1);
    seed.client.create_network(&NetworkCreate::named("blue")).await.unwrap();
    nat("prerouting", &format!("ip daddr {public} dnat to 192.168.77.2"));
    join(inner, &token, seed).line();
    seed.client.create_network(&NetworkCreate::named("red")).await.unwrap();
}
