//! Counts the packets that networks' namespaces route. The gateway's fast path bypasses them.

use std::fs;

use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::Host;

/// The number of IPv4 and IPv6 packets that a namespace has forwarded.
pub fn forwarded_in(namespace: &Namespace) -> u64 {
    let read = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}")).expect("a file");
    let [v4, v6] = run_in(namespace, || ["snmp", "snmp6"].map(read)).expect("the namespace");
    let row = |index| v4.lines().nth(index).expect("a row").split(' ');
    let ipv4 = row(0).zip(row(1)).find(|(name, _)| *name == "ForwDatagrams").map(|it| it.1);
    let ipv6 = v6.lines().find_map(|line| line.strip_prefix("Ip6OutForwDatagrams"));
    [ipv4, ipv6]
        .iter()
        .map(|it| it.expect("a counter").trim().parse::<u64>().expect("a number"))
        .sum()
}

/// The sum of [`forwarded_in`] over all networks of these hosts.
pub fn forwarded(hosts: &[Host]) -> u64 {
    let pins = hosts.iter().flat_map(|it| fs::read_dir(it.run_dir().join("netns"))).flatten();
    pins.flatten().flat_map(|pin| Namespace::open(pin.path())).map(|it| forwarded_in(&it)).sum()
}

/// Whether the fast path can send to other hosts, which needs Linux 6.1.
pub fn can_encapsulate() -> bool {
    has_kernel([6, 1])
}

/// Whether the fast path receives IPv6 over IPv4 and IPv4 over IPv6, which needs Linux 6.3.
pub fn can_change_family() -> bool {
    has_kernel([6, 3])
}

/// Whether the kernel has this major and minor version, or a later one.
pub fn has_kernel(oldest: [u32; 2]) -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("a file");
    release.split(['.', '-']).take(2).map(|it| it.parse::<u32>().expect("a number")).ge(oldest)
}

/// Whether this run's agents use the fast path. `WEFT_FAST_PATH=false` disables it.
pub fn has_fast_path() -> bool {
    std::env::var("WEFT_FAST_PATH").as_deref() != Ok("false")
}

/// Checks that a host has exchanged packets with its peers on the fast path, unless it is disabled.
pub async fn assert_fast_path_use(host: &Host) {
    let counters = host.client.status().await.expect("a status").counters;
    for (name, works) in [("shortcut_to_hosts", can_encapsulate()), ("shortcut_from_hosts", true)] {
        assert_eq!(counters.get(name) > Some(&0), works && has_fast_path(), "{name}");
    }
}
