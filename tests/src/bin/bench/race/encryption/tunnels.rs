//! Encrypted paths without Docker. Each has two hosts with one container each.

use std::process::{Child, Command, Stdio};

use anyhow::Context;
use weft_api::Definition;
use weft_api::control::NetworkCreate;
use weft_datapath::kernel::namespace::run_in;
use weft_datapath::kernel::sysctl;
use weft_tests::testbed::{Host, Testbed, addresses, knows};

use crate::race::contenders::{between, hosts};
use crate::race::courses::NamespacePair;

/// The default MTUs of the two tunnels.
const WIREGUARD_MTU: u32 = 1420;
const NEBULA_MTU: u32 = 1300;

/// An encrypted network. The hosts also have an unencrypted network, whose rules and eBPF programs
/// every WireGuard packet passes.
pub(super) async fn weft() -> anyhow::Result<(Testbed, NamespacePair)> {
    let testbed = Testbed::cluster(2).await;
    let mut path = None;
    for driver in [Definition::OVERLAY, Definition::ENCRYPTED_OVERLAY] {
        let network = NetworkCreate { driver: driver.to_owned(), ..NetworkCreate::named(driver) };
        testbed.hosts[0].client.create_network(&network).await?;
        knows(&testbed.hosts[1].client, driver).await;
        let (near, _) = testbed.attach(0, driver, "near").await;
        let (far, endpoint) = testbed.attach(1, driver, "far").await;
        path = Some(between(&[near, far], addresses(&endpoint)[0])?);
    }
    Ok((testbed, path.context("there is a network")?))
}

/// Routes through the kernel's WireGuard, without a packet filter.
pub(super) async fn wireguard() -> anyhow::Result<(Testbed, NamespacePair)> {
    let (testbed, path) = bridges(WIREGUARD_MTU).await?;
    shell(&testbed, 0, "umask 077; wg genkey >0.key; wg genkey >1.key");
    for (own, other) in [(0, 1), (1, 0)] {
        let (peer, subnet) = (testbed.hosts[other].address(), subnet(other));
        let script = format!(
            "ip link add wg0 mtu {WIREGUARD_MTU} type wireguard
            wg set wg0 listen-port 51820 private-key {own}.key
            wg set wg0 peer $(wg pubkey <{other}.key) allowed-ips {subnet} endpoint {peer}:51820
            ip link set wg0 up
            ip route add {subnet} dev wg0"
        );
        shell(&testbed, own, &script);
    }
    Ok((testbed, path))
}

/// A Nebula process, which ends with this value.
pub(super) struct Nebula(Child);

impl Nebula {
    fn start(host: &Host, config: &std::path::Path) -> anyhow::Result<Self> {
        let mut command = Command::new("nebula");
        command.arg("-config").arg(config).stdin(Stdio::null());
        Ok(Self(run_in(&host.namespace, || command.spawn())?.context("cannot start `nebula`")?))
    }
}

impl Drop for Nebula {
    fn drop(&mut self) {
        // `drop` cannot report errors.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Routes through Nebula. Its queues are enlarged, so that a bulk transfer loses no packets.
pub(super) async fn nebula() -> anyhow::Result<((Vec<Nebula>, Testbed), NamespacePair)> {
    let (testbed, path) = bridges(NEBULA_MTU).await?;
    shell(&testbed, 0, "nebula-cert ca -name bench");
    let mut processes = Vec::new();
    for (own, other) in [(0, 1), (1, 0)] {
        let [address, via] = [own, other].map(|host| format!("10.62.0.{}", host + 1));
        let sign =
            format!("nebula-cert sign -name {own} -ip {address}/24 -subnets {}", subnet(own));
        shell(&testbed, own, &sign);
        let file = |name: &str| testbed.path(name);
        let any = serde_json::json!([
            { "host": "any", "proto": "any", "port": "any", "local_cidr": "0.0.0.0/0" }
        ]);
        let config = serde_json::json!({
            "pki": {
                "ca": file("ca.crt"),
                "cert": file(&format!("{own}.crt")),
                "key": file(&format!("{own}.key")),
            },
            "static_host_map": { &via: [format!("{}:4242", testbed.hosts[other].address())] },
            "listen": { "port": 4242, "read_buffer": 8 << 20, "write_buffer": 8 << 20 },
            "tun": {
                "mtu": NEBULA_MTU,
                "tx_queue": 4096,
                "unsafe_routes": [{ "route": subnet(other), "via": via }],
            },
            "firewall": { "inbound": any, "outbound": any },
            "logging": { "level": "error" },
        });
        // JSON is a subset of YAML.
        let config_file = file(&format!("{own}.yml"));
        std::fs::write(&config_file, config.to_string())?;
        processes.push(Nebula::start(&testbed.hosts[own], &config_file)?);
    }
    Ok(((processes, testbed), path))
}

/// Two forwarding hosts, each with a container on a bridge, and no route between the bridges.
async fn bridges(mtu: u32) -> anyhow::Result<(Testbed, NamespacePair)> {
    let testbed = hosts().await;
    let sandboxes = ["near", "far"].map(|name| testbed.sandbox(name));
    for (host, sandbox) in sandboxes.iter().enumerate() {
        let netns = sandbox.text();
        let script = format!(
            "ip link add br0 up type bridge
            ip address add 10.63.{host}.1/24 dev br0
            ip link add c0 mtu {mtu} up master br0 type veth peer name eth0 netns {netns}
            nsenter --net={netns} ip address add 10.63.{host}.2/24 dev eth0
            nsenter --net={netns} ip link set eth0 mtu {mtu} up
            nsenter --net={netns} ip route add default via 10.63.{host}.1"
        );
        shell(&testbed, host, &script);
        let settings = [("bridge/bridge-nf-call-iptables", "0"), ("ipv4/ip_forward", "1")];
        let settings = settings.map(|(key, value)| (key.to_owned(), value));
        sysctl::write_all(&testbed.hosts[host].namespace, &settings)?;
    }
    let path = between(&sandboxes, [10, 63, 1, 2].into())?;
    Ok((testbed, path))
}

/// The subnet of a host's bridge.
fn subnet(host: usize) -> String {
    format!("10.63.{host}.0/24")
}

/// Runs a script on a host, in the testbed's directory.
fn shell(testbed: &Testbed, host: usize, script: &str) {
    let directory = testbed.path("").display().to_string();
    testbed.hosts[host].run("bash", &["-ec", &format!("cd \"$0\"\n{script}"), &directory]);
}
