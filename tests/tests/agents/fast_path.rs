//! `weft doctor` gives the true reason why packets do not take the fast path.

use weft_tests::testbed::{Testbed, Underlay, eventually};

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
