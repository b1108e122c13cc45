//! Host settings: writing sysctls from inside a container, and the conntrack exemption for VXLAN.

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use weft_datapath::kernel::namespace::make_anonymous;
use weft_datapath::kernel::sysctl;
use weft_planner::op::KernelOp;

use crate::bed::{Host, NETWORK, Underlay, three_hosts};
use crate::egress::listed;
use crate::wire::pings;

const KEY: &str = "ipv4/icmp_echo_ignore_all";

#[test]
fn sysctls_are_written_despite_a_read_only_proc_sys() {
    assert!(nix::unistd::geteuid().is_root(), "this test mounts: run it as root");
    let in_container = std::thread::spawn(|| {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some("/proc/sys"), "/proc/sys", none, MsFlags::MS_BIND, none).unwrap();
        let read_only = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        mount(none, "/proc/sys", none, read_only, none).unwrap();
        let namespace = make_anonymous().unwrap();
        let before = sysctl::read(&namespace, KEY).unwrap();

        sysctl::write_all(&namespace, &[(KEY.to_owned(), "1")]).unwrap();

        let table = std::fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
        let mounts = table.lines().filter(|line| line.contains(" /proc")).count();
        let still_refused = std::fs::write(format!("/proc/sys/net/{KEY}"), "1").is_err();
        (before, sysctl::read(&namespace, KEY).unwrap(), mounts, still_refused)
    });
    let (before, after, mounts, still_refused) = in_container.join().unwrap();
    assert_eq!((before.as_deref(), after.as_deref()), (Some("0"), Some("1")));
    assert!(still_refused, "/proc/sys must stay read-only");
    let outside = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let outside = outside.lines().filter(|line| line.contains(" /proc")).count();
    assert_eq!(mounts, outside + 1, "the writable /proc mount is private");
}

#[tokio::test]
async fn vxlan_skips_conntrack_unless_the_host_firewall_needs_it() {
    let (mut bed, endpoints) = three_hosts(Underlay::V4).await;
    let tables = |host: &Host| listed(&host.namespace, "list tables");
    assert!(tables(&bed.hosts[0]).contains("weft-tunnels"));
    // Another program flushes the ruleset.
    let host = &mut bed.hosts[0];
    listed(&host.namespace, "flush ruleset");
    host.executor.observe().await.unwrap();
    assert!(tables(host).contains("weft-tunnels"));
    // A firewall that accepts VXLAN by conntrack state and drops everything else.
    let host = &mut bed.hosts[1];
    for command in [
        "add table ip f",
        "add chain ip f in { type filter hook input priority 0; policy drop; }",
        "add rule ip f in ct state established accept",
        "add rule ip f in udp dport 4789 ct state new accept",
    ] {
        listed(&host.namespace, command);
    }
    host.build().await;
    assert!(!tables(host).contains("weft-tunnels"));
    assert!(pings(&endpoints[0].sandbox, endpoints[1].v4));
    for host in &mut bed.hosts {
        host.apply(vec![KernelOp::RemoveNamespace { name: NETWORK.to_owned() }]).await;
        assert!(!tables(host).contains("weft-tunnels"));
    }
}
