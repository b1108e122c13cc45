//! The checks of `weft doctor`. Each one evaluates observations that the caller passes in.
//!
//! This module does no I/O, so every check can be tested without privileges.

pub mod access;
pub mod adoption;
pub mod backends;
pub mod causes;
pub mod compose;
pub mod container_settings;
pub mod encryption;
pub mod endpoints;
pub mod engine;
pub mod engine_settings;
pub mod host;
pub mod host_paths;
pub mod limits;
pub mod membership;
pub mod merge;
pub mod mesh_workers;
pub mod nomad;
pub mod paths;
pub mod podman;
pub mod policy;
pub mod programs;
pub mod projects;
pub mod quorum;
pub mod rejected_senders;
pub mod shortage;
pub mod singles;
pub mod swarm;
pub mod tasks;
pub mod tunnels;

pub use endpoints::{
    added_addresses, endpoints, lookups, pools, services, stuck_resolver, unserved,
};
pub use endpoints::{load_balancer, reached_by};
pub use host::{neighbour_tables, open_forwarding};

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use weft_agent_client::exit_reason::ExitReason;
use weft_agent_client::failed_nodes::{needs_force, remedy};
use weft_agent_client::text::listed;
use weft_agent_client::views::{Condition, Finding};
use weft_api::NodeId;
pub use weft_api::cidr::overlap;
use weft_api::control::{MemberResource, MemberState, NetworkResource};
use weft_collections::SortedSet;
use weft_datapath::routing::egress::stands_for_default;
use weft_datapath::routing::uplink::FeatureKind;
use weft_planner::mtu::overhead;

use crate::other_clusters::ForeignHost;
use crate::stall::Stall;

/// How long a past problem still causes a warning.
const RECENT: Duration = Duration::from_secs(3600);

/// Reports that no agent responds on the control socket. `last` is the previous agent's exit
/// reason.
pub fn absent(error: &str, hint: &str, last: Option<&ExitReason>) -> Finding {
    let Some(ExitReason { reason, ago }) = last else {
        return Finding::fail(Condition::AgentUnreachable, error, hint);
    };
    let ago = ago.map_or_else(String::new, |ago| format!("{} ago ", short(ago)));
    Finding::fail(
        Condition::AgentUnreachable,
        format!("{error}; {ago}the agent exited: {reason}"),
        hint,
    )
}

/// Formats a duration in its largest unit.
fn short(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

/// Builds the check for a kernel feature from the result of trying the feature. Missing nftables or
/// IPv6 tunnels only cause a warning, because networks that need neither still work.
pub fn kernel(feature: FeatureKind, tried: Result<(), String>) -> Finding {
    let name = feature.name();
    let Err(error) = tried else { return Finding::ok(Condition::KernelFeatureOk(name), "works") };
    let finding = match feature {
        FeatureKind::Egress => Finding::warn(
            Condition::KernelNftablesMissing(name),
            &error,
            "run `modprobe nf_tables`; without nftables, only `--internal` networks work",
        ),
        FeatureKind::VxlanIpv6 => Finding::warn(
            Condition::KernelIpv6Missing(name),
            &error,
            "this matters only if the hosts are connected over IPv6",
        ),
        FeatureKind::Namespaces
        | FeatureKind::Bridge
        | FeatureKind::Veth
        | FeatureKind::VxlanIpv4 => Finding::fail(
            Condition::KernelFeatureMissing(name),
            &error,
            "run `modprobe -a bridge veth vxlan`, or use a kernel with CONFIG_BRIDGE, \
             CONFIG_VETH and CONFIG_VXLAN",
        ),
    };
    finding.with_error(&error)
}

/// Reports a third-party firewall chain that drops forwarded packets, but has Weft's accept rules.
pub fn open_chain(chain: &str) -> Finding {
    let detail = "this chain drops forwarded packets, but has Weft's accept rules";
    Finding::ok(Condition::FirewallChainOk(chain), detail)
}

/// Checks that the network namespaces that the agent pins with bind mounts outlive the agent.
///
/// If the agent has a private mount namespace, the bind mounts disappear when the agent exits. That
/// destroys the network namespaces and stops all traffic.
pub fn pins(own: Option<u64>, first: Option<u64>, shared: bool) -> Finding {
    if own.is_some() && own == first {
        return Finding::ok(
            Condition::MountsOk,
            "namespaces are pinned on the host and outlive the agent",
        );
    }
    if shared {
        return Finding::ok(Condition::MountsOk, "the run directory is shared with the host");
    }
    if own.is_none() || first.is_none() {
        return Finding::warn(
            Condition::MountsUnknown,
            "cannot determine whether the agent has its own mount namespace",
            "start the agent with `nsenter --net`, not with `ip netns exec`",
        );
    }
    Finding::warn(
        Condition::MountsPrivate,
        "the agent has its own mount namespace, so networks go down when it stops",
        "start the agent in the host's mount namespace (`nsenter --net`, not `ip netns exec`), or \
         mount its run directory with shared propagation",
    )
}

/// Reports the agent's alarms.
pub fn alarms(alarms: impl IntoIterator<Item = (String, u64)>) -> Vec<Finding> {
    alarms
        .into_iter()
        .map(|(alarm, times)| {
            let detail = format!("{alarm} ({times} times)");
            Finding::fail(
                Condition::AlarmRaised,
                detail,
                "read docs/reference/diagnostics.md, Alarms",
            )
        })
        .collect()
}

/// Reports failed kernel operations, and addresses that two endpoints claim.
pub fn data_path(failed: u64, last: Option<&str>, conflicts: &[String]) -> Vec<Finding> {
    let mut checks = vec![match last {
        Some(last) if failed > 0 => Finding::warn(
            Condition::DataPathErrors,
            format!("{failed} kernel operations failed; the last error was"),
            "the agent retries every few seconds; check its log",
        )
        .because(last),
        Some(_) | None => Finding::ok(Condition::DataPathOk, "no kernel operation has failed"),
    }];
    checks.extend(conflicts.iter().map(|conflict| {
        Finding::warn(
            Condition::AddressConflict,
            conflict.clone(),
            "detach one of the two endpoints",
        )
    }));
    checks
}

/// Reports kernel state that differed from the desired state and was repaired.
///
/// `repairs` counts the repairs since the agent started, by kind, such as `fdb_missing`. `last` is
/// the time since the last repair of a missing or wrong object. It ignores removals of orphaned
/// objects, which are harmless leftovers from an earlier run.
pub fn repairs(repairs: &BTreeMap<String, u64>, last: Option<Duration>) -> Finding {
    let counted = listed(repairs.iter().map(|(kind, n)| format!("{} {n}", counter_label(kind))));
    let Some(last) = last else {
        let detail = "no other program has changed Weft's kernel objects";
        return Finding::ok(Condition::RepairsOk, detail);
    };
    let detail = format!(
        "another program changed Weft's kernel objects; last repaired {} ago ({counted})",
        short(last)
    );
    if last > RECENT {
        return Finding::ok(Condition::RepairsOk, detail);
    }
    Finding::warn(
        Condition::RepairsRecent,
        detail,
        "`weft events` shows the times of the repairs; check whether they match firewall reloads",
    )
}

/// Converts a repair counter's name to words: `wayout_stray` becomes `egress orphaned`.
fn counter_label(counter: &str) -> String {
    counter.replace("wayout", "egress").replace("stray", "orphaned").replace('_', " ")
}

/// Minimum free disk space in bytes. The state file grows by doubling.
const DISK_FREE_MIN: u64 = 16 << 20;

/// Checks the free space for the state file.
pub fn disk(directory: &Path, free: Result<u64, String>) -> Finding {
    let directory = directory.display();
    let free = match free {
        Ok(free) => free,
        Err(error) => {
            let hint = "check that the data directory exists";
            return Finding::warn(Condition::DiskUnreadable, format!("`{directory}`"), hint)
                .because(&error);
        }
    };
    let detail = format!("`{directory}` has {} MiB left", free >> 20);
    if free >= DISK_FREE_MIN {
        return Finding::ok(Condition::DiskOk, detail);
    }
    Finding::warn(
        Condition::DiskLow,
        detail,
        "free some disk space; the agent exits if it cannot save its state",
    )
}

/// Checks that the agent could send the ARP and neighbour announcements for changed MAC addresses.
/// A lost announcement only delays the update of local containers' neighbour tables.
pub fn announcements(failed: u64, last: Option<&str>, dropped: u64) -> Finding {
    let late = "containers may use an old MAC address for up to a minute";
    match last {
        Some(last) if failed > 0 => Finding::warn(
            Condition::AnnouncementsFailed,
            format!("{failed} ARP or neighbour announcements failed ({last}); {late}"),
            "give the agent CAP_NET_RAW (`NET_RAW` in its container or plugin)",
        )
        .with_error(last),
        Some(_) | None if dropped > 0 => Finding::warn(
            Condition::AnnouncementsDropped,
            format!("{dropped} ARP or neighbour announcements were dropped; {late}"),
            "look for containers that restart or change their MAC address very often",
        ),
        Some(_) | None => {
            Finding::ok(Condition::AnnouncementsOk, "all ARP and neighbour announcements were sent")
        }
    }
}

/// Bits of the capability sets in `/proc/PID/status` (`capability.h`).
const CAPABILITIES: [(u32, &str); 2] = [(12, "CAP_NET_ADMIN"), (21, "CAP_SYS_ADMIN")];
/// The bit of `CAP_NET_RAW`. The agent needs this capability to send ARP and neighbour
/// announcements, and to capture packets for `weft trace`.
const NET_RAW: u32 = 13;

/// Checks the capabilities listed in the contents of `/proc/self/status`.
pub fn privileges(status: &str) -> Finding {
    let effective = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    let Some(effective) = effective else {
        return Finding::warn(
            Condition::PrivilegesUnknown,
            "cannot read the agent's capabilities",
            "mount /proc",
        );
    };
    let missing: Vec<&str> = CAPABILITIES
        .iter()
        .filter(|(bit, _)| effective & (1 << bit) == 0)
        .map(|(_, name)| *name)
        .collect();
    if missing.is_empty() && effective & (1 << NET_RAW) == 0 {
        return Finding::warn(
            Condition::PrivilegesLimited,
            "CAP_NET_RAW missing: traces are limited, and MAC changes are not announced",
            "give the agent this capability",
        );
    }
    if missing.is_empty() {
        return Finding::ok(
            Condition::PrivilegesOk,
            "CAP_NET_ADMIN, CAP_NET_RAW and CAP_SYS_ADMIN",
        );
    }
    Finding::fail(
        Condition::PrivilegesMissing,
        format!("{} missing", missing.join(" and ")),
        "run the agent as root, or give it these capabilities",
    )
}

/// The owner of a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortHolder {
    /// The port is unused.
    Free,
    /// This agent, or one of its network devices, uses the port.
    Us,
    /// Third-party VXLAN devices, such as those of Docker's overlay driver, use the port. Weft's
    /// devices can share it.
    Kernel,
    /// Another process uses the port. Holds the error from trying to bind it.
    Another(String),
}

/// Checks a port. `name` is its purpose, such as `gossip udp`.
pub fn port(name: &str, number: u16, holder: &PortHolder) -> Finding {
    match holder {
        PortHolder::Us => Finding::ok(Condition::PortOk(name), format!("{number}, used by Weft")),
        PortHolder::Free => Finding::ok(Condition::PortOk(name), format!("{number}, free")),
        PortHolder::Kernel => Finding::ok(
            Condition::PortOk(name),
            format!("port {number} is shared with VXLAN devices of another program"),
        ),
        PortHolder::Another(error) => Finding::fail(
            Condition::PortInUse(name),
            format!("{number} is in use: {error}"),
            "stop the program that `ss -lunp` shows, or choose another port on every node",
        )
        .with_error(error),
    }
}

/// Smallest MTU that IPv6 works with (RFC 8200, section 5), in bytes.
const MTU_MIN: u32 = 1280;

/// Checks the uplink's MTU, given the tunnel overhead for the address family of `own`.
pub fn mtu(uplink: u32, own: IpAddr, networks: &[NetworkResource]) -> Finding {
    let inside = |is_encrypted| uplink.saturating_sub(overhead(own, is_encrypted));
    let room = inside(false);
    let detail = format!("uplink {uplink}, overlay {room}");
    let is_too_large = |network: &&NetworkResource| {
        network.mtu.is_some_and(|mtu| mtu > inside(encryption::is_encrypted(network)))
    };
    let too_large = listed(networks.iter().filter(is_too_large).map(|it| format!("`{}`", it.name)));
    if !too_large.is_empty() {
        return Finding::fail(
            Condition::MtuExceedsUplink,
            format!("{detail}; the MTU of {too_large} is larger than the uplink allows"),
            "full-size packets are lost: raise the uplink's MTU, or recreate those networks",
        );
    }
    if room < MTU_MIN {
        return Finding::warn(
            Condition::MtuTooSmall,
            detail,
            format!("IPv6 needs an overlay MTU of {MTU_MIN}: raise the uplink's MTU"),
        );
    }
    Finding::ok(Condition::MtuOk, detail)
}

/// How late a timer may fire before the detection of failed peers becomes unreliable: half the
/// interval between gossip probes.
const LATENESS_MAX: Duration = Duration::from_millis(500);

/// Checks that timers fire on time and that the process has not stalled. Clock skew is irrelevant,
/// because Weft never compares wall clocks.
pub fn clock(lateness: Duration, last: Option<Stall>, now: Instant) -> Finding {
    let hint = "check whether the machine is overloaded or was paused; peers may mark this node \
                as failed";
    let timers = format!("timers fire up to {} ms late", lateness.as_millis());
    if let Some(Stall { length, ended }) = last {
        let ago = now.saturating_duration_since(ended);
        if ago <= RECENT {
            let detail =
                format!("the agent stalled for {}, until {} ago", short(length), short(ago));
            return Finding::warn(Condition::AgentStalled, format!("{detail}; {timers}"), hint);
        }
    }
    let detail = timers;
    if lateness <= LATENESS_MAX {
        return Finding::ok(Condition::ClockOk, detail);
    }
    Finding::warn(Condition::TimersLate, detail, hint)
}

/// Returns a summary check for all peers, and one check for each peer with a problem.
pub fn peers(members: &[MemberResource]) -> Vec<Finding> {
    peer_checks(members, &[], &[], remedy(needs_force(members.iter().map(|member| member.state))))
}

/// Like [`peers`], but also explains failed peers with `foreign`, the hosts known to be in another
/// cluster, and with the members of `unsupported` releases. `forget` is the hint that removes them.
pub fn peer_checks(
    members: &[MemberResource],
    foreign: &[ForeignHost],
    unsupported: &[NodeId],
    forget: &str,
) -> Vec<Finding> {
    let others: Vec<&MemberResource> = members.iter().filter(|member| !member.this).collect();
    let alive = others.iter().filter(|member| member.state == MemberState::Alive).count();
    let expected = others.iter().filter(|member| !member.state.is_gone()).count();
    let detail = format!("{alive} of {expected} are reachable");
    let mut checks = vec![if alive == 0 && expected > 1 {
        let hint = "check this host's own network first; container traffic may still work";
        Finding::warn(
            Condition::PeersCutOff,
            format!("{detail}: this node is cut off, or all other nodes are down"),
            hint,
        )
    } else {
        Finding::ok(Condition::PeersOk, detail)
    }];
    for member in others {
        match member.state {
            MemberState::Alive | MemberState::Left | MemberState::Forgotten => {}
            MemberState::Suspect => checks.push(Finding::warn(
                Condition::PeerSuspect(&member.name),
                format!("{} has missed a recent probe", member.address),
                "check again in a few seconds",
            )),
            MemberState::Failed => {
                checks.push(membership::failed_peer(member, members, foreign, unsupported, forget));
            }
        }
    }
    checks.extend(membership::duplicate_names(members));
    checks
}

/// Minimum number of sent gossip probes before packet loss causes a warning.
const PROBES_MIN: u32 = 8;
/// Minimum number of unanswered gossip probes before packet loss causes a warning.
const PROBES_MISSED_MIN: u32 = 3;
/// Packet loss causes a warning only if at least one in this many gossip probes is unanswered.
const MISSED_SHARE: u32 = 8;

/// Checks the underlay for packet loss, from the numbers of recently sent and missed gossip probes.
pub fn probes(sent: u32, missed: u32) -> Finding {
    let detail = format!("{} of the last {sent} gossip probes got a reply", sent - missed);
    let few = sent < PROBES_MIN || missed < PROBES_MISSED_MIN;
    if few || missed * MISSED_SHARE < sent {
        return Finding::ok(Condition::ProbesOk, detail);
    }
    Finding::warn(
        Condition::ProbesLost,
        detail,
        "if the `peers` check reports no unreachable node, check the network between the hosts \
         for packet loss",
    )
}

fn reach_hint(address: SocketAddr, forget: &str) -> String {
    format!(
        "start its agent, or allow UDP and TCP port {} only between the members; if its address \
         changed, run `weft join NEW_ADDRESS`; {forget}",
        address.port()
    )
}

/// Reports subnets that overlap host routes, given as (node name, destination). Default routes, and
/// routes that act as one, overlap every subnet, so they are ignored.
pub fn overlaps(networks: &[NetworkResource], routes: &[(String, IpNetwork)]) -> Vec<Finding> {
    let mut checks = Vec::new();
    for network in networks {
        for subnet in &network.subnets {
            let meets = |to: IpNetwork| !stands_for_default(to) && overlap(to, subnet.pool);
            let mut reported = SortedSet::new();
            for (node, route) in
                routes.iter().filter(|(node, to)| meets(*to) && reported.insert(node))
            {
                checks.push(Finding::warn(
                    Condition::SubnetOverlapsRoute(&network.name),
                    format!(
                        "the network's subnet {} overlaps the route to {route} on {node}, which \
                         takes precedence there",
                        subnet.pool
                    ),
                    "that host cannot reach containers in the overlap, and containers cannot reach \
                     the route's destinations; use a network with another subnet",
                ));
            }
        }
    }
    checks
}

#[cfg(test)]
pub(crate) mod tests;
