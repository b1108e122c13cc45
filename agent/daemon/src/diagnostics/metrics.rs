//! Collects the metrics, from the same sources as `weft status`, `weft ipam ls` and `weft members`.

pub(crate) mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_api::control::{ClusterState, EncryptedTunnel, EndpointState, IpamPool, StatusResource};
use weft_api::{Definition, NetworkId, NodeId, Vni};
use weft_collections::SortedMap;
use weft_datapath::executor::Denials;
use weft_datapath::filters::{Health, ProgramStatus};
use weft_datapath::kernel::traffic::{Traffic, TunnelTraffic};
use weft_node::State;
use weft_node::limits::Resource;
use weft_node::swarm::has_swarm_ipam;

use super::{Monitor, Outcomes, Prober, TrafficMeter};
use crate::cluster::Cluster;
use crate::control::Answer;
use crate::control::metrics::families as f;
use crate::control::metrics::{Calls, Page};
use crate::core::CoreHandle;
use crate::core::queries::Statistics;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::host::WireGuard;
use crate::runtime::supervisor::TaskFailures;

const STATES: [(ClusterState, &str); 5] = [
    (ClusterState::None, "none"),
    (ClusterState::Joining, "joining"),
    (ClusterState::Syncing, "syncing"),
    (ClusterState::Ready, "ready"),
    (ClusterState::Leaving, "leaving"),
];
const ENDPOINT_STATES: [(EndpointState, &str); 3] = [
    (EndpointState::Created, "created"),
    (EndpointState::Joined, "joined"),
    (EndpointState::Stale, "stale"),
];

/// The metrics' inputs that come from the node's state.
struct NodeSnapshot {
    /// Display names of the networks.
    networks: SortedMap<NetworkId, String>,
    /// The networks whose addresses the Swarm allocates.
    swarm_allocated: BTreeSet<NetworkId>,
    segments: Vec<(NetworkId, Vec<Vni>)>,
    peers: SortedMap<NodeId, String>,
    endpoints: SortedMap<(NetworkId, EndpointState), u64>,
    statistics: Statistics,
}

impl NodeSnapshot {
    fn read(state: &State, statistics: Statistics) -> Self {
        let networks = state.definitions().map(|network| (network.id, network.name.clone()));
        let segments =
            state.definitions().filter(|network| Definition::is_built_in(&network.driver));
        let vnis = |network: &Definition| network.subnets.iter().map(|subnet| subnet.vni).collect();
        let mut endpoints = SortedMap::new();
        for endpoint in state.endpoints().all() {
            *endpoints.entry((endpoint.network, endpoint.state())).or_default() += 1;
        }
        Self {
            networks: disambiguate(networks.collect(), NetworkId::short),
            swarm_allocated: state
                .definitions()
                .filter(|one| has_swarm_ipam(one))
                .map(|one| one.id)
                .collect(),
            segments: segments.map(|network| (network.id, vnis(network))).collect(),
            peers: disambiguate(
                state.members().map(|member| (member.id, member.name.clone())).collect(),
                NodeId::short,
            ),
            endpoints,
            statistics,
        }
    }
}

/// Appends the short id to each duplicate name.
fn disambiguate<I: Ord + Copy>(
    mut names: SortedMap<I, String>,
    short: impl Fn(&I) -> String,
) -> SortedMap<I, String> {
    let mut count: SortedMap<String, usize> = SortedMap::new();
    names.values().for_each(|name| *count.entry(name.clone()).or_default() += 1);
    for (id, name) in &mut names {
        if count[name] > 1 {
            *name = format!("{name} ({})", short(id));
        }
    }
    names
}

#[expect(clippy::cast_precision_loss, reason = "Prometheus values are floats")]
const fn number(count: u64) -> f64 {
    count as f64
}

/// Collects the values for a scrape.
#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) core: CoreHandle,
    pub(crate) overlay: OverlayDriver,
    pub(crate) failures: Arc<TaskFailures>,
    pub(crate) calls: Arc<Calls>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) traffic: Arc<TrafficMeter>,
}

impl Metrics {
    /// Reads all metrics.
    pub(crate) async fn read_metrics(&self) -> Answer<Page> {
        let mut page = Page::default();
        let path = self.overlay.status().await.unwrap_or_default();
        let mut status = self.cluster.status_with(Some(&path)).await?;
        self.failures.add_counter(&mut status);
        let snapshot = self.core.snapshot().await?;
        let alarms = snapshot.local.alarms.values().sum();
        let known = snapshot.state().zip(self.core.statistics().await.ok());
        let known = known.map(|(state, statistics)| NodeSnapshot::read(state, statistics));
        let name = [status.name.clone(), status.version.clone()];
        page.each(&f::NODE_INFO, ["name", "version"], [(name, 1.0)]);
        page.one(&f::START_TIME, self.prober.started_at.as_secs_f64());
        let states = STATES.map(|(one, name)| ([name.to_owned()], f64::from(one == status.state)));
        page.each(&f::NODE_STATE, ["state"], states);
        page.one(&f::ALARMS, number(alarms));
        write_members(&mut page, &status);
        write_counters(&mut page, &status.counters);
        write_programs(&mut page, &self.overlay.programs().await);
        page.one(&f::MAP_BYTES, number(self.overlay.ebpf_maps().await.bytes));
        page.one(&f::CONFLICTS, number(path.conflicts.len() as u64));
        self.calls.tell(&mut page);
        // The remaining metrics exist only while this node is in a cluster.
        if let Some(known) = known {
            write_snapshot(&mut page, &known);
            self.monitor.write_metrics(&mut page, &known.peers);
            self.outcomes.write_metrics(&mut page);
            let traffic = self.overlay.tunnel_traffic(known.segments.clone());
            let (pools, traffic, peers, encrypted) = tokio::join!(
                self.cluster.list_ipam(),
                traffic,
                self.traffic.traffic_by_member(),
                self.wireguard.tunnels()
            );
            let denials = self.overlay.policy_status().await.denials;
            write_denials(&mut page, &named(&known.networks, denials));
            write_pools(&mut page, &pools?, &known, self.monitor.swarm_addresses());
            let traffic = traffic.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the tunnel counters");
                BTreeMap::new()
            });
            write_traffic(&mut page, &named(&known.networks, traffic));
            write_peers(&mut page, &named(&known.peers, peers.unwrap_or_default()));
            write_encrypted(&mut page, &named(&known.peers, encrypted));
            let forwarded = named(&known.peers, self.wireguard.forwarded_bytes().await).into_iter();
            let forwarded = forwarded.map(|(name, bytes)| ([name], number(bytes)));
            page.each(&f::RELAY_FORWARDED_BYTES, ["peer"], forwarded);
        }
        Ok(page)
    }
}

/// Replaces ids with names.
fn named<I: Ord, T>(
    names: &SortedMap<I, String>,
    of: impl IntoIterator<Item = (I, T)>,
) -> Vec<(String, T)> {
    of.into_iter().filter_map(|(id, value)| Some((names.get(&id)?.clone(), value))).collect()
}

fn write_programs(page: &mut Page, programs: &[ProgramStatus]) {
    let states = programs.iter().flat_map(|ProgramStatus { name, health, .. }| {
        let states = [
            ("unused", *health == Health::Unused),
            ("ready", *health == Health::Ready),
            ("retrying", matches!(health, Health::Retrying(_))),
            ("unsupported", matches!(health, Health::Unsupported(_))),
        ];
        states.map(|(state, is_set)| ([*name, state].map(str::to_owned), f64::from(is_set)))
    });
    page.each(&f::PROGRAM_STATE, ["program", "state"], states);
    let repairs = programs.iter().map(|one| ([one.name.to_owned()], number(one.repairs)));
    page.each(&f::FILTER_REPAIRS, ["program"], repairs);
}

fn write_traffic(page: &mut Page, networks: &[(String, TunnelTraffic)]) {
    let by_path = networks.iter().flat_map(|(name, tunnelled)| {
        let both = [("device", Some(tunnelled.device)), ("shortcut", tunnelled.shortcut)];
        both.into_iter().filter_map(move |(path, traffic)| Some((name, path, traffic?)))
    });
    let by_path: Vec<(&String, &str, Traffic)> = by_path.collect();
    let mut write = |family, read: fn(&Traffic) -> u64| {
        let counts = by_path.iter().map(|(name, path, traffic)| {
            ([(*name).clone(), (*path).to_owned()], number(read(traffic)))
        });
        page.each(family, ["network", "path"], counts);
    };
    write(&f::TUNNEL_RECEIVED_BYTES, |traffic| traffic.received.bytes);
    write(&f::TUNNEL_SENT_BYTES, |traffic| traffic.sent.bytes);
    write(&f::TUNNEL_RECEIVED, |traffic| traffic.received.packets);
    write(&f::TUNNEL_SENT, |traffic| traffic.sent.packets);
    let dropped = by_path.iter().flat_map(|(name, path, traffic)| {
        [("received", traffic.received), ("sent", traffic.sent)].map(|(way, flow)| {
            ([(*name).clone(), (*path).to_owned(), way.to_owned()], number(flow.dropped))
        })
    });
    page.each(&f::TUNNEL_DROPPED, ["network", "path", "direction"], dropped);
}

fn write_denials(page: &mut Page, networks: &[(String, Denials)]) {
    let mut write = |family, read: fn(&Denials) -> u64| {
        let counts = networks.iter().map(|(name, denials)| ([name.clone()], number(read(denials))));
        page.each(family, ["network"], counts);
    };
    write(&f::POLICY_DROPPED, |denials| denials.dropped);
    write(&f::POLICY_AUDITED, |denials| denials.audited);
}

fn write_peers(page: &mut Page, peers: &[(String, Traffic)]) {
    let mut write = |family, read: fn(&Traffic) -> u64| {
        let counts = peers.iter().map(|(name, traffic)| ([name.clone()], number(read(traffic))));
        page.each(family, ["peer"], counts);
    };
    write(&f::PEER_RECEIVED_BYTES, |traffic| traffic.received.bytes);
    write(&f::PEER_SENT_BYTES, |traffic| traffic.sent.bytes);
    write(&f::PEER_RECEIVED, |traffic| traffic.received.packets);
    write(&f::PEER_SENT, |traffic| traffic.sent.packets);
    let dropped = peers.iter().flat_map(|(name, traffic)| {
        [("received", traffic.received), ("sent", traffic.sent)]
            .map(|(way, flow)| ([name.clone(), way.to_owned()], number(flow.dropped)))
    });
    page.each(&f::PEER_DROPPED, ["peer", "direction"], dropped);
}

fn write_encrypted(page: &mut Page, peers: &[(String, EncryptedTunnel)]) {
    let mut write = |family, read: fn(&EncryptedTunnel) -> Option<u64>| {
        let known = peers.iter().filter_map(|(name, peer)| Some((name, read(peer)?)));
        page.each(family, ["peer"], known.map(|(name, count)| ([name.clone()], number(count))));
    };
    write(&f::ENCRYPTED_RECEIVED_BYTES, |peer| Some(peer.received_bytes));
    write(&f::ENCRYPTED_SENT_BYTES, |peer| Some(peer.sent_bytes));
    write(&f::ENCRYPTED_HANDSHAKE, |peer| peer.last_handshake_s);
}

fn write_members(page: &mut Page, status: &StatusResource) {
    let members = [
        ("alive", status.members.alive),
        ("suspect", status.members.suspect),
        ("failed", status.members.failed),
    ];
    let members = members.map(|(state, count)| ([state.to_owned()], number(count)));
    page.each(&f::MEMBERS, ["state"], members);
    page.one(&f::NETWORKS, number(status.networks));
}

fn write_snapshot(page: &mut Page, known: &NodeSnapshot) {
    page.one(&f::PROBES, number(known.statistics.probing.sent));
    page.one(&f::PROBES_FAILED, number(known.statistics.probing.missed));
    page.times(&f::PROBE_ROUND_TRIP, &known.statistics.probing.round_trips);
    page.times(&f::WRITE_SPREAD, &known.statistics.write_spread);
    let endpoints = known.networks.iter().flat_map(|(id, name)| {
        ENDPOINT_STATES.map(|(state, label)| {
            let count = known.endpoints.get(&(*id, state)).copied().unwrap_or_default();
            ([name.clone(), label.to_owned()], number(count))
        })
    });
    page.each(&f::ENDPOINTS, ["network", "state"], endpoints);
    let limits = known.statistics.limits.iter().filter(|usage| usage.max > 0).map(|usage| {
        let name = match usage.resource {
            Resource::Records => "records",
            Resource::Nodes => "nodes",
            Resource::FormerNodes => "former_nodes",
            Resource::Vnis => "vnis",
            Resource::OwnershipRecord => "ownership_record",
        };
        ([name.to_owned()], number(usage.used as u64) / number(usage.max as u64))
    });
    page.each(&f::LIMIT_USED, ["limit"], limits);
}

fn write_pools(
    page: &mut Page,
    pools: &[IpamPool],
    known: &NodeSnapshot,
    swarm_addresses: Vec<([String; 3], f64)>,
) {
    let network = |pool: &IpamPool| {
        let name = pool.network.and_then(|id| known.networks.get(&id));
        name.cloned().unwrap_or_default()
    };
    let is_own =
        |pool: &&IpamPool| pool.network.is_none_or(|id| !known.swarm_allocated.contains(&id));
    let addresses = pools.iter().filter(is_own).flat_map(|pool| {
        [("used", pool.used), ("resting", pool.resting), ("free", pool.free)].map(
            |(state, count)| ([network(pool), pool.pool.clone(), state.to_owned()], number(count)),
        )
    });
    page.each(&f::POOL_ADDRESSES, ["network", "pool", "state"], addresses.chain(swarm_addresses));
}

/// Maps the counters of `weft status` to metric families.
fn write_counters(page: &mut Page, counters: &BTreeMap<String, u64>) {
    let mut rest = counters.clone();
    let mut take = |name: &str| number(rest.remove(name).unwrap_or_default());
    let carriers = ["datagram", "stream"].map(|carrier| [carrier.to_owned()]);
    let mut by_carrier = |family, [datagrams, frames]: [&str; 2]| {
        let counts = [take(datagrams), take(frames)];
        page.each(family, ["carrier"], carriers.clone().into_iter().zip(counts));
    };
    by_carrier(&f::GOSSIP_RECEIVED, ["gossip_datagrams_in", "gossip_frames_in"]);
    by_carrier(&f::GOSSIP_SENT, ["gossip_datagrams_out", "gossip_frames_out"]);
    by_carrier(&f::GOSSIP_SENT_BYTES, ["gossip_datagram_bytes_out", "gossip_frame_bytes_out"]);
    page.one(&f::RECORDS_RECEIVED, take("sync_records_in"));
    page.one(&f::KERNEL_FAILURES, take("kernel_operations_failed"));
    let ways = ["within_host", "to_hosts", "from_hosts"];
    let packets = ways.map(|way| ([way.to_owned()], take(&format!("shortcut_{way}"))));
    page.each(&f::SHORTCUT_PACKETS, ["way"], packets);
    let mut repairs = SortedMap::from([("missing", 0), ("wrong", 0), ("stray", 0)]);
    rest.retain(|name, count| {
        let fault = name.strip_prefix("repaired_").and_then(|name| name.rsplit('_').next());
        let sum = fault.and_then(|fault| repairs.get_mut(fault));
        sum.map(|sum| *sum += *count).is_none()
    });
    let repairs = repairs.into_iter().map(|(fault, count)| ([fault.to_owned()], number(count)));
    page.each(&f::REPAIRS, ["fault"], repairs);
    let rest = rest.into_iter().map(|(name, count)| ([name], number(count)));
    page.each(&f::INCIDENTS, ["counter"], rest);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_names_are_disambiguated() {
        let names = [(1, "blue"), (2, "red"), (3, "blue")];
        let names = names.map(|(id, name)| (id, name.to_owned())).into();
        let unique = disambiguate(names, |id| format!("0{id}"));
        assert_eq!(unique.into_values().collect::<Vec<_>>(), ["blue (01)", "red", "blue (03)"]);
    }

    #[test]
    fn encrypted_tunnels_are_reported_per_peer_with_optional_handshake() {
        let peer = |last_handshake_s| EncryptedTunnel {
            endpoint: None,
            last_handshake_s,
            received_bytes: 5,
            sent_bytes: 7,
        };
        let mut page = Page::default();
        let peers = [("a".to_owned(), peer(Some(9))), ("b".to_owned(), peer(None))];
        write_encrypted(&mut page, &peers);
        let text = page.text().unwrap();
        let values: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let expected = [
            r#"weft_encrypted_tunnel_received_bytes_total{peer="a"} 5"#,
            r#"weft_encrypted_tunnel_received_bytes_total{peer="b"} 5"#,
            r#"weft_encrypted_tunnel_sent_bytes_total{peer="a"} 7"#,
            r#"weft_encrypted_tunnel_sent_bytes_total{peer="b"} 7"#,
            r#"weft_encrypted_tunnel_handshake_timestamp_seconds{peer="a"} 9"#,
        ];
        assert_eq!(values, expected);
    }

    #[test]
    fn each_counter_is_reported_once() {
        let names = ["repaired_fdb_missing", "repaired_port_missing", "gossip_frames_in", "news"];
        let counters = names.map(|name| (name.to_owned(), 3)).into();
        let mut page = Page::default();
        write_counters(&mut page, &counters);
        let text = page.text().unwrap();
        for line in [
            r#"weft_repairs_total{fault="missing"} 6"#,
            r#"weft_repairs_total{fault="wrong"} 0"#,
            r#"weft_gossip_received_messages_total{carrier="stream"} 3"#,
            r#"weft_incidents_total{counter="news"} 3"#,
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in {text}");
        }
        assert_eq!(text.matches("weft_incidents_total{").count(), 1);
    }
}
