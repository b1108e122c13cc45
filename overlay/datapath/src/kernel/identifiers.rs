//! The routing tables, rule priorities, marks and link groups that identify Weft's kernel objects.

use std::ops::RangeInclusive;

/// The host's routing table for the networks' address pools. The main table is avoided, because
/// Docker Engine treats subnets that are routed there as in use and would reject the pools.
pub const TABLE: u32 = 7950;
/// The priority of the routing rules that look up `TABLE`. They precede the main table's rule.
pub const RULE_PRIORITY: u32 = 7950;
/// The routing table that discards packets forwarded to a network's pool, unless Weft's nftables
/// rules have marked them as allowed.
pub(crate) const DISCARD_TABLE: u32 = 7951;
/// All of Weft's routing tables.
pub(crate) const TABLES: [u32; 3] = [TABLE, DISCARD_TABLE, UNREACHABLE_TABLE];
/// The priorities of the host's policy routing rules for the networks' address pools.
pub(crate) const POOL_PRIORITIES: RangeInclusive<u32> = MARK_PRIORITY..=DISCARD_PRIORITY;
/// All of Weft's rule priorities.
pub(crate) const PRIORITIES: RangeInclusive<u32> = MARK_PRIORITY..=UNREACHABLE_PRIORITY;
/// The packet mark bit that lets the host forward a packet into a network. Nearby bits are taken:
/// CNI's `portmap` masquerades packets with 0x2000, and Kubernetes uses 0x4000 and 0x8000.
pub const MARK: u32 = 0x1000;
/// The conntrack mark bit of endpoints' connections. It is the same in all releases, so that open
/// connections survive an upgrade and a rollback.
pub(crate) const CONNECTION_MARK: u32 = 0x2000;
/// The conntrack mark bit that distinguishes services' published ports from other DNAT. It equals
/// [`MARK`], so it survives a rule that overwrites the conntrack mark with the packet mark.
pub(crate) const SERVICE_PORT_MARK: u32 = 0x1000;
/// The link group of both ends of an egress veth pair ("we" in ASCII). Weft's code and its nftables
/// rules recognise egress links by this group.
pub const EGRESS_GROUP: u32 = 0x7765;
pub(crate) const MARK_PRIORITY: u32 = RULE_PRIORITY - 2;
/// The priority of the rule for `DISCARD_TABLE`.
pub(crate) const DISCARD_PRIORITY: u32 = RULE_PRIORITY + 1;
/// The routing table of the subnets that must not be routed to the default gateway.
pub(crate) const UNREACHABLE_TABLE: u32 = 7952;
pub(crate) const UNREACHABLE_PRIORITY: u32 = DISCARD_PRIORITY + 2;
/// The metric of the pool routes that are copied into the main table. The metric is high, so that
/// other programs' routes take precedence.
pub(crate) const POOL_METRIC: u32 = u32::MAX - 1;
/// The link group of both ends of a transit veth ("ws" in ASCII). A transit veth carries fast path
/// packets between a network's namespace and the host's.
pub const TRANSIT_GROUP: u32 = 0x7773;
/// The bridge through which Docker provides egress and published ports.
pub const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// Returns the routing table in a sandbox that has the reply routes of one link.
pub(crate) const fn reply_table(link: u32) -> u32 {
    7_950_000_u32.saturating_add(link)
}
