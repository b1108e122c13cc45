//! The eBPF fast path adapts to changes of the host's uplink. Where it cannot, `weft doctor`
//! reports the correct reason.

use std::process::Command;

use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Testbed, Underlay, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn the_fast_path_moves_to_a_new_uplink() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    host.weft(&["network", "create", "blue"]).done();
    let _attached = testbed.attach(0, "blue", "app").await;
    let script = "ip link add lan up link eth0 type macvlan
        ip addr flush eth0; ip addr add $0/24 dev lan";
    host.run("sh", &["-ec", script, &host.address().to_string()]);
    let is_attached = "tc filter show dev lan ingress | grep -q from_host";
    let check = || Command::new("sh").args(["-c", is_attached]).status().unwrap().success();
    let look = async || run_in(&host.namespace, check).unwrap().then_some(());
    eventually("the new uplink has the receiving program", look).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_names_what_restricts_the_fast_path() {
        let readdress = "ip addr flush eth0; ip addr add $0/24 dev lan; ip link set lan up";
        let accept_all = "tc qdisc add dev eth0 clsact
        tc filter add dev eth0 ingress prio 1 u32 match u32 0 0 flowid 1:1";
        for (script, reason) in [
            (format!("ip tuntap add lan mode tun; {readdress}"), "not an Ethernet interface"),
            (format!("ip link add lan type bridge; {readdress}"), "the uplink is a bridge"),
            ("tc qdisc add dev eth0 ingress".to_owned(), "no clsact qdisc"),
            (accept_all.to_owned(), "other tc filters"),
        ] {
            let mut testbed = Testbed::new(Underlay::V4).await;
            testbed.add_host().await;
            let host = &mut testbed.hosts[0];
            host.run("sh", &["-ec", &script, &host.address().to_string()]);
            host.start(&[]);
            host.answers().await;
            let find = async || host.doctor().checks.into_iter().find(|c| c.check == "shortcut");
            let check = eventually("doctor checks the fast path", find).await;
            assert!(check.detail.contains(reason), "{script}: {}", check.detail);
        }
    }
}
