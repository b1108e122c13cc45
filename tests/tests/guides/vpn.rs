//! The VPN guide, on one public host and two hosts behind separate symmetric NATs.

use std::time::Duration;

use weft_overlay::netlink::{Connection, veth};
use weft_tests::testbed::{Machines, eventually_within};

use crate::page::{blocks, install};

const GUIDE: &str = "docs/guides/vpn.md";
const PUBLIC: usize = 0;
const PRIVATE: [usize; 2] = [1, 2];
const ALL: [usize; 3] = [0, 1, 2];
/// The timeout for a VPN to replace a dead tunnel, and for a Swarm to start a task.
const RECOVERY: Duration = Duration::from_secs(180);
/// A router that gives each connection a random port, and accepts no connection from outside.
const ROUTER: &str = "ip address add 192.168.1.1/24 dev lan; ip link set lan up
    echo 1 >/proc/sys/net/ipv4/ip_forward
    nft 'table ip router {
        chain source { type nat hook postrouting priority 100; oif eth0 masquerade fully-random; }
        chain inbound { type filter hook prerouting priority 0; iif eth0 ct state new drop; }
    }'";

/// A row of the guide's first table.
struct Vpn {
    interface: &'static str,
    unit: &'static str,
    container_mtu: &'static str,
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_behind_nat_are_connected_over_nebula() {
    let machines = boot_behind_nat().await;
    let public = machines.testbed.hosts[PUBLIC].address();
    // Only the ports that the guide lists are open.
    let rules = |protocol: &str, ports: [u16; 3]| {
        ports.map(|port| format!("{{proto: {protocol}, port: {port}, host: any}}")).join(", ")
    };
    let (tcp, udp) = (rules("tcp", [7950, 2377, 7946]), rules("udp", [7950, 4789, 7946]));
    machines.sh(PUBLIC, "nebula-cert ca -name test").done();
    for machine in ALL {
        let own = address(machine);
        machines.sh(PUBLIC, &format!("nebula-cert sign -name {own} -ip {own}/24")).done();
        let role = if machine == PUBLIC {
            "lighthouse: {am_lighthouse: true}, relay: {am_relay: true}".to_owned()
        } else {
            for file in ["ca.crt", &format!("{own}.crt"), &format!("{own}.key")] {
                machines.copy(file, PUBLIC, machine);
            }
            format!(
                "static_host_map: {{10.8.0.1: [\"{public}:4242\"]}}, punchy: {{punch: true}},
                lighthouse: {{hosts: [10.8.0.1]}}, relay: {{relays: [10.8.0.1]}}"
            )
        };
        let directory = "/etc/nebula";
        let script = format!(
            "install -D -m 644 -t {directory} ca.crt {own}.*
            echo '{{{role}, tun: {{dev: nebula1}},
                listen: {{host: 0.0.0.0, port: 4242, send_recv_error: never}},
                pki: {{ca: {directory}/ca.crt, cert: {directory}/{own}.crt,
                    key: {directory}/{own}.key}},
                firewall: {{outbound: [{{proto: any, port: any, host: any}}],
                    inbound: [{{proto: icmp, port: any, host: any}}, {tcp}, {udp}]}}
            }}' >{directory}/config.yml"
        );
        machines.sh(machine, &script).done();
    }
    let vpn = Vpn { interface: "nebula1", unit: "nebula@config", container_mtu: "1250" };
    follow_the_guide(machines, &vpn).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_behind_nat_are_connected_over_wireguard() {
    let machines = boot_behind_nat().await;
    let public = machines.testbed.hosts[PUBLIC].address();
    let keys = ALL.map(|machine| machines.sh(machine, "wg genkey | tee key | wg pubkey").line());
    let peer = |machine: usize, allowed: &str| {
        format!("[Peer]\nPublicKey = {}\nAllowedIPs = {allowed}\n", keys[machine])
    };
    let [forwarding] = blocks(GUIDE, "Prepare the VPN", "ini");
    let spokes = PRIVATE.map(|machine| peer(machine, &address(machine))).concat();
    let hub = peer(PUBLIC, "10.8.0.0/24");
    for machine in ALL {
        let role = if machine == PUBLIC {
            format!("ListenPort = 51820\n{forwarding}{spokes}")
        } else {
            format!("{hub}Endpoint = {public}:51820\nPersistentKeepalive = 25")
        };
        let own = address(machine);
        let file = format!("[Interface]\nPrivateKey = $(<key)\nAddress = {own}/24\n{role}");
        machines.sh(machine, &format!("echo \"{file}\" >/etc/wireguard/wg0.conf")).done();
    }
    let vpn = Vpn { interface: "wg0", unit: "wg-quick@wg0", container_mtu: "1370" };
    follow_the_guide(machines, &vpn).await;
}

/// A machine's address in the VPN.
fn address(machine: usize) -> String {
    format!("10.8.0.{}", machine + 1)
}

/// Boots the machines, and moves each private one behind its own router.
async fn boot_behind_nat() -> Machines {
    let mut machines = Machines::boot(ALL.len()).await;
    for machine in PRIVATE {
        machines.testbed.cut_off(machine).await;
        let router = machines.testbed.add_host().await;
        let (router, host) = (&machines.testbed.hosts[router], &machines.testbed.hosts[machine]);
        let mut connection = Connection::open(&router.namespace).await.expect("netlink");
        let (lan, uplink) = (veth::End::named("lan"), veth::End::named("eth0"));
        veth::create(&mut connection, &lan, &uplink, &host.namespace, 1500).await.expect("a link");
        router.run("bash", &["-ec", ROUTER]);
        let connect = "ip address add 192.168.1.2/24 dev eth0; ip link set eth0 up
            ip route add default via 192.168.1.1";
        machines.sh(machine, connect).done();
    }
    machines
}

async fn follow_the_guide(mut machines: Machines, vpn: &Vpn) {
    for machine in ALL {
        machines.sh(machine, &format!("systemctl enable --now {}", vpn.unit)).done();
        install(&machines, machine);
    }
    succeeds(&machines, 2, "the VPN works", "busybox ping -c 1 -W 1 10.8.0.2").await;
    create_cluster(&machines, vpn);

    let [create, _, _] = blocks("docs/guides/docker.md", "Create a network", "sh");
    machines.sh(PUBLIC, &create).done();
    for machine in ALL {
        let run = format!("docker run -d --restart always --network blue --name web{machine}");
        machines.sh(machine, &format!("{run} busybox httpd -f -h /bin")).done();
        let mtu = format!("docker exec web{machine} cat /sys/class/net/eth0/mtu");
        assert_eq!(machines.sh(machine, &mtu).line(), vpn.container_mtu);
    }
    all_pairs_transfer(&machines, "after the setup").await;
    for machine in ALL {
        machines.sh(machine, "weft doctor").done();
    }
    machines.sh(1, &format!("systemctl restart {}", vpn.unit)).done();
    all_pairs_transfer(&machines, "after the VPN restarted").await;
    machines.power_off(2);
    machines.power_on(2).await;
    all_pairs_transfer(&machines, "after a reboot").await;
    run_swarm(&machines).await;
}

fn create_cluster(machines: &Machines, vpn: &Vpn) {
    let [advertise] = blocks(GUIDE, "Advertise the VPN address", "sh");
    let [init, join] = blocks(GUIDE, "Create the cluster", "sh");
    let [note] = blocks(GUIDE, "Create the cluster", "text");
    for machine in ALL {
        let adapt = |text: &str| {
            let text = text.replace("10.8.0.1", &address(machine));
            text.replace("wg-quick@wg0", vpn.unit).replace("wg0", vpn.interface)
        };
        machines.sh(machine, &adapt(&advertise)).done();
        if machine != PUBLIC {
            machines.copy("invitation", PUBLIC, machine);
        }
        let ran = machines.sh(machine, if machine == PUBLIC { &init } else { &join });
        ran.done();
        assert!(ran.stderr.contains(&adapt(&note)) && !ran.stderr.contains("warning"), "{ran:?}");
    }
}

/// Creates a Swarm, and connects from one private machine to a service on the other.
async fn run_swarm(machines: &Machines) {
    let [init, join] = blocks(GUIDE, "Docker Swarm", "sh");
    machines.sh(PUBLIC, &format!("address={}\n{init}", address(PUBLIC))).done();
    for machine in PRIVATE {
        machines.copy("swarm-token", PUBLIC, machine);
        machines.sh(machine, &format!("address={}\n{join}", address(machine))).done();
    }
    let services = "docker network create -d weft:latest --scope swarm shop
        for node in h2 h3; do
            docker service create --detach --no-resolve-image --network shop --name shop-$node \
                --constraint node.hostname==$node busybox httpd -f -h /bin
        done";
    machines.sh(PUBLIC, services).done();
    let script = transfer("$(docker ps --quiet --filter name=shop-h2)", "shop-h3");
    succeeds(machines, 1, "a task reaches a service", &script).await;
}

async fn all_pairs_transfer(machines: &Machines, when: &str) {
    for from in ALL {
        for to in ALL.into_iter().filter(|to| *to != from) {
            let script = transfer(&format!("web{from}"), &format!("web{to}"));
            succeeds(machines, from, when, &script).await;
        }
    }
}

/// Returns a script that downloads a file of many full-sized packets, and compares it.
fn transfer(client: &str, server: &str) -> String {
    let download = format!("timeout 20 wget -q -O - http://{server}/busybox");
    format!("docker exec {client} sh -c '{download} | cmp - /bin/busybox'")
}

async fn succeeds(machines: &Machines, machine: usize, what: &str, script: &str) {
    let has_succeeded = async || (machines.sh(machine, script).code == 0).then_some(());
    eventually_within(RECOVERY, &format!("{what}: {script}"), has_succeeded).await;
}
