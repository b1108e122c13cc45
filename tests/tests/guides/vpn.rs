//! The VPN guide, on one public host and two hosts behind separate symmetric NATs.

use std::time::Duration;

use weft_tests::testbed::{Internet, Machines, Nat, Site, eventually_within};

use crate::page::{blocks, install};

const GUIDE: &str = "docs/guides/vpn.md";
const PUBLIC: usize = 0;
const ALL: [usize; 3] = [0, 1, 2];
/// The timeout for a VPN to replace a dead tunnel.
const RECOVERY: Duration = Duration::from_secs(180);
const UNIT: &str = "nebula@config";

#[tokio::test(flavor = "multi_thread")]
async fn hosts_behind_nat_are_connected_over_nebula() {
    let home = Site::behind(Nat::Symmetric);
    let (testbed, _internet) = Internet::build(&[Site::public(), home, home]).await;
    let machines = Machines::boot_on(testbed).await;
    let public = machines.testbed.hosts[PUBLIC].address();
    // Only the ports that the guide lists are open.
    let rules = |protocol: &str, ports: &[u16]| {
        Vec::from_iter(
            ports.iter().map(|it| format!("{{proto: {protocol}, port: {it}, host: any}}")),
        )
        .join(", ")
    };
    let (tcp, udp) = (rules("tcp", &[7950]), rules("udp", &[7950, 7951]));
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
    follow_the_guide(machines).await;
}

/// A machine's address in the VPN.
fn address(machine: usize) -> String {
    format!("10.8.0.{}", machine + 1)
}

async fn follow_the_guide(mut machines: Machines) {
    for machine in ALL {
        machines.sh(machine, &format!("systemctl enable --now {UNIT}")).done();
        install(&machines, machine);
    }
    succeeds(&machines, 2, "the VPN works", "busybox ping -c 1 -W 1 10.8.0.2").await;
    create_cluster(&machines);

    let [create, _, _] = blocks("docs/guides/docker.md", "Create a network", "sh");
    machines.sh(PUBLIC, &create).done();
    for machine in ALL {
        let run = format!("docker run -d --restart always --network blue --name web{machine}");
        machines.sh(machine, &format!("{run} busybox httpd -f -h /bin")).done();
        let mtu = format!("docker exec web{machine} cat /sys/class/net/eth0/mtu");
        assert_eq!(machines.sh(machine, &mtu).line(), "1190");
    }
    all_pairs_transfer(&machines, "after the setup").await;
    for machine in ALL {
        machines.sh(machine, "weft doctor").done();
    }
    machines.sh(1, &format!("systemctl restart {UNIT}")).done();
    all_pairs_transfer(&machines, "after the VPN restarted").await;
    machines.power_off(2);
    machines.power_on(2).await;
    all_pairs_transfer(&machines, "after a reboot").await;
}

fn create_cluster(machines: &Machines) {
    let [advertise] = blocks(GUIDE, "Advertise the VPN address", "sh");
    for machine in ALL {
        let script = advertise.replace("10.8.0.1", &address(machine)).replace("wg-quick@wg0", UNIT);
        machines.sh(machine, &script).done();
        let ran = if machine == PUBLIC {
            machines.sh(machine, "weft init; weft invite --uses 2 -o invitation")
        } else {
            machines.copy("invitation", PUBLIC, machine);
            machines.sh(machine, "weft join --token-file invitation")
        };
        assert!(ran.code == 0 && !ran.stderr.contains("warning"), "{ran:?}");
    }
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
