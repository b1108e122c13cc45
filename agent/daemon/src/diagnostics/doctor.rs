//! Collects the observations that [`weft_agent_diagnostics::doctor`] evaluates.

mod adoption;
mod allocations;
mod containers;
mod detached;
mod engine;
mod engine_settings;
mod gossip;
mod host_faults;
mod host_paths;
mod mesh_workers;
mod outages;
mod projects;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use ipnetwork::IpNetwork;
use weft_agent_client::config::SystemHost;
use weft_agent_client::views::{Arguments, Condition, Finding, Findings, SharedFinding};
use weft_agent_diagnostics::doctor::merge::{merge, missing};
use weft_agent_diagnostics::doctor::{self, PortHolder, membership};
use weft_agent_diagnostics::health::conflicts::open;
use weft_agent_diagnostics::peer_messages::{Call, DoctorDepth};
use weft_agent_diagnostics::stall::StallDetector;
use weft_agent_docker::swarm::IdleServices;
use weft_api::EndpointId;
use weft_api::control::{AgentError, CheckStatus, ListFilter, MemberResource, MemberState};
use weft_collections::SharedSort;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::neighbour_tables;
use weft_datapath::routing::uplink::{self, FeatureKind};
use weft_networkdb::Entry;
use weft_node::endpoints::Endpoint;
use weft_node::peers::{HostState, Transport};
use weft_node::{NAMES_TABLE, State, access};
use weft_planner::{Claimant, Conflict, Subject};

use self::host_paths::Probing;
use super::directory::{Directory, Listings};
use super::monitor::Pools;
use super::tunnels::find_member;
use super::{Monitor, Outcomes, Prober};
use crate::cluster::Cluster;
use crate::control::{Answer, ErrorKind};
use crate::core::definitions::Definitions;
use crate::core::queries::Entries;
use crate::core::{CoreHandle, failed_nodes};
use crate::docker::Plugin;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::endpoints::dns_state::DnsState;
use crate::engine::EngineState;
use crate::host::Uplink;
use crate::host::startup::{Membership, next_start_failure};
use crate::networks::Networks;
use crate::peer_calls::{PeerCalls, Timeouts};
use crate::policies::Surveys;
use crate::runtime::locks::locked;
use crate::runtime::settings::Settings;
use crate::runtime::supervisor::TaskFailures;
use crate::services::access::{NewPorts, OwnPorts};
use crate::services::discovery::{Services, monitored, without_pending_tasks};

pub(super) use self::engine::ENGINE_TIMEOUT;
pub(crate) use self::host_paths::HostPaths;

/// Length of the sleep that measures timer delay.
const TIMER_TEST: Duration = Duration::from_millis(20);
const TIMEOUTS: Timeouts = Timeouts::from_millis(2000, 12_000);
const CONCURRENT_REQUESTS_MAX: usize = 128;

/// Runs the checks of `weft doctor`.
#[derive(Debug)]
pub(crate) struct Doctor {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) own_ports: OwnPorts,
    pub(crate) new_ports: Arc<Mutex<NewPorts>>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) dns: Arc<DnsState>,
    pub(crate) engine: EngineState,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) uplink: Arc<Uplink>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) networks: Arc<Networks>,
    pub(crate) services: Arc<Services>,
    pub(crate) docker: Option<Arc<Plugin>>,
    pub(crate) peers: Arc<PeerCalls>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) surveys: Arc<Surveys>,
    pub(crate) failures: Arc<TaskFailures>,
    pub(crate) host_paths: Arc<HostPaths>,
    pub(crate) listings: Arc<Listings>,
    pub(crate) idle_services: Mutex<IdleServices>,
    pub(crate) stalls: StallDetector,
}

impl Doctor {
    pub(crate) async fn diagnose(&self, depth: DoctorDepth) -> Answer<Vec<Finding>> {
        let mut checks = vec![doctor::privileges(&read("/proc/self/status"))];
        if depth == DoctorDepth::Full {
            checks.extend(kernel().await);
        }
        checks.push(self.pins());
        let address = self.settings.local_address;
        checks.extend(
            self.prober.has_lost_address().await.then(|| membership::lost_address(address)),
        );
        let (name, advertise) = (self.settings.name.clone(), self.settings.advertise);
        let membership = Membership { name, address: advertise };
        let membership = self.core.is_member().await.then_some(membership);
        checks.extend(next_start_failure(membership, &self.settings).map(|cause| {
            let hint = cause.hint().unwrap_or_default();
            Finding::warn(Condition::NextStartFails, "the agent would not start again", hint)
                .because(&cause.to_string())
        }));
        checks.extend(self.ports().await?);
        // A node outside a cluster has no networks.
        let networks = self.networks.list(ListFilter::default()).await.unwrap_or_default();
        let clients =
            self.core.read_snapshot(|snapshot| snapshot.state().map(host_paths::Clients::of));
        let clients = clients.await?.unwrap_or_default();
        let probing = if depth == DoctorDepth::Full { Probing::Now } else { Probing::Recent };
        checks.extend(self.host_paths.checks(&self.settings, clients, &networks, probing).await);
        checks.extend(neighbour_tables());
        checks.push(doctor::disk(&self.settings.data_dir, free(&self.settings.data_dir)));
        let lateness = lateness().await;
        checks.push(doctor::clock(lateness, self.stalls.last(), Instant::now()));
        let path = self.overlay.status().await.unwrap_or_default();
        let conflicts = self.describe_conflicts(path.conflicts).await;
        let failure = path.last_failure.as_deref();
        checks.extend(doctor::data_path(path.failed_operations, failure, &conflicts));
        let repaired = path.repaired_at.map(|at| at.elapsed());
        let repairs = doctor::repairs(&path.repairs, repaired);
        checks.push(doctor::host_paths::qualify_repairs(repairs, &checks));
        checks.push(doctor::announcements(
            path.failed_announcements,
            path.last_announcement_failure.as_deref(),
            path.dropped_announcements,
        ));
        let failure = path.shortcut_failure.as_deref();
        checks.push(doctor::programs::shortcut(path.shortcut.as_ref(), failure));
        checks.extend(self.engine_checks().await?);
        checks.extend(doctor::alarms(self.core.snapshot().await?.local.alarms.clone()));
        let restarts = self.failures.restarts().into_iter();
        checks.extend(restarts.filter_map(|one| doctor::tasks::check(one, Instant::now())));
        // For `--cluster`, only the requesting node collects the stopped services.
        let stopped = async {
            if depth == DoctorDepth::Full {
                self.stopped_service_checks().await
            } else {
                Vec::new()
            }
        };
        let (cluster, stopped) = tokio::join!(self.cluster_checks(depth), stopped);
        checks.extend(cluster?);
        checks.retain(|check| !stopped.iter().any(|other| other.is_same_check(check)));
        checks.extend(stopped);
        doctor::shortage::correct_hints(&mut checks);
        if depth == DoctorDepth::Quick {
            let passed = checks.iter_mut().filter(|check| check.status == CheckStatus::Ok);
            for check in passed {
                check.detail.clear();
                check.arguments = Arguments::default();
            }
        }
        Ok(checks)
    }

    /// Checks members and networks, which exist only in a cluster.
    async fn cluster_checks(&self, depth: DoctorDepth) -> Answer<Vec<Finding>> {
        if !self.core.is_member().await {
            let hint = crate::runtime::errors::ENTER_CLUSTER;
            let mut checks =
                vec![Finding::warn(Condition::NotInCluster, "this node is not in a cluster", hint)];
            checks.extend(self.cluster.wireguard.check_before_join(depth).await);
            return Ok(checks);
        }
        let networks = self.networks.list(ListFilter::default()).await?;
        self.uplink.refresh().await;
        let mut checks =
            vec![doctor::mtu(self.uplink.mtu(), self.settings.advertise.ip(), &networks)];
        let members = self.cluster.members().await?;
        let foreign = self.core.snapshot().await?.secrets.foreign_hosts();
        let failed = failed_nodes::all(&self.core).await?;
        let unsupported = self.core.read(|state| {
            weft_node::release::unsupported_members(state).map(|one| one.id).collect::<Vec<_>>()
        });
        checks.extend(doctor::peer_checks(
            &members,
            &foreign,
            &unsupported.await?,
            failed.remedy(),
        ));
        let read = |state: &State| (silent_agents(state), refused_members(state));
        let (silent, refused) = self.core.read(read).await?;
        membership::explain_refusals(&mut checks, &refused);
        membership::note_silent_agents(&mut checks, &silent);
        checks.extend(membership::other_clusters(&foreign, &members));
        if let Some((from, at)) = self.core.state().await?.second_cluster() {
            checks.extend(membership::second_cluster(from, at.elapsed(), &members));
        }
        let eviction = self.core.state().await?.unfinished_eviction().cloned();
        checks.extend(eviction.map(|plan| membership::unfinished_eviction(plan.evicted())));
        // Skip the tunnel checks if this host has lost its underlay address. Every probe would
        // fail, and the hint would wrongly blame the firewall.
        let mut seen_at = None;
        if !SystemHost::lacks_address(self.settings.local_address) {
            let (gossip, tunnels) = tokio::join!(
                self.gossip_checks(depth),
                self.prober.tunnel_checks(&members, self.monitor.failing_tunnels(), depth)
            );
            let gossip = gossip?;
            seen_at = gossip.seen_at;
            checks.extend([gossip.checks, tunnels?].concat());
        }
        let encrypted = self.prober.encrypted_checks(&networks, depth).await?;
        for check in encrypted.into_iter().chain(self.monitor.avoided_tunnels().await) {
            if checks.iter().all(|other| !other.is_same_check(&check)) {
                checks.push(check);
            }
        }
        let encryption = self.cluster.encryption_status().await?;
        checks.extend(doctor::encryption::unfinished(&encryption));
        checks.extend(doctor::encryption::plaintext(&encryption));
        let statistics = self.core.statistics().await?;
        let (sent, missed) = statistics.recent_probes;
        checks.push(doctor::probes(sent, missed));
        self.note_one_way_paths(&mut checks, seen_at).await?;
        membership::note_mesh_pairs(&mut checks, &members, failed.remedy());
        let quorum = self.core.read(crate::core::quorum::status).await?;
        checks.push(doctor::quorum::check(&quorum));
        checks.extend(membership::failed_nodes(&failed));
        checks.extend(doctor::limits::checks(&statistics.limits));
        let conflicts = self.core.read(open).await?;
        checks.extend(conflicts.into_iter().map(|conflict| conflict.finding));
        let endpoints =
            self.core.read_endpoints(|all| all.all().map(Endpoint::resource).collect::<Vec<_>>());
        checks.extend(doctor::endpoints(&endpoints.await?));
        checks.extend(self.allocation_check().await?);
        let (sandboxes, ended) = self.dns.state();
        checks.push(doctor::lookups(&sandboxes, ended.as_deref()));
        checks.extend(self.dns.recently_stuck().map(doctor::stuck_resolver));
        checks.extend(doctor::services(&self.dns.service_errors()));
        let balancer = self.overlay.balancer_status().await;
        checks.extend(balancer.as_ref().and_then(doctor::load_balancer));
        checks.extend(self.workload_checks().await?);
        checks.extend(self.services.health_check_findings());
        checks.extend(self.services.label_checks());
        checks.extend(self.access_checks().await?);
        checks.extend(self.surveys.checks().await?);
        checks.extend(doctor::programs::checks(&self.overlay.programs().await));
        checks.extend(self.added_address_checks().await?);
        // These wait for the engine, and their timeouts must not add up.
        let (swarm, replaced, detached) = tokio::join!(
            self.swarm_checks(),
            self.replaced_network_checks(),
            Box::pin(self.detached_container_checks())
        );
        checks.extend([swarm?, replaced?, detached?].concat());
        checks.extend(Box::pin(engine_settings::checks(self)).await?);
        checks.extend(self.compose_checks(&members, &networks).await?);
        let routes: Vec<(String, IpNetwork)> =
            self.core.read(weft_node::host_routes::by_host).await?;
        checks.extend(doctor::overlaps(&networks, &routes));
        checks.extend(self.outcomes.checks());
        Ok(checks)
    }

    /// Checks the containers, services and address pools that this node knows.
    async fn workload_checks(&self) -> Answer<Vec<Finding>> {
        let evictions = self.overlay.evictions().await;
        let state = &*self.core.state().await?;
        // This node knows the containers of its own networks, and others may have none.
        let is_known = |id| state.is_attached(id) || state.attached(id).is_empty();
        let networks = Vec::from_iter(state.definitions().filter(|it| is_known(it.id)));
        let pools = Pools::read(&self.core, state, &networks).await?;
        let local = Directory::known(state);
        let pools = networks.iter().flat_map(|it| pools.usage(state, it, &local.containers));
        let evictions = evictions.into_iter().filter_map(|eviction| {
            doctor::programs::eviction(eviction, local.containers.iter(), Instant::now())
        });
        let services = local.services.iter().cloned();
        let services = services.map(|view| monitored(state, without_pending_tasks(state, view)));
        // A replaced task's record can outlive the task after its node has returned.
        let is_down = |id| state.peers().get(id).is_some_and(|peer| peer.is_swarm_node_down());
        let on_down_nodes = local.containers.iter().filter(|it| is_down(it.node));
        let checks = [
            evictions.collect(),
            doctor::nomad::ambiguous_names(&local.containers),
            doctor::endpoints::swarm_nodes_down(&Vec::from_iter(on_down_nodes.cloned())),
            doctor::backends::checks(&services.collect::<Vec<_>>()),
            doctor::pools(&pools.collect::<Vec<_>>()),
        ];
        Ok(checks.concat())
    }

    async fn ports(&self) -> Answer<[Finding; 2]> {
        let gossip = self.settings.advertise.port();
        let tunnels = self.settings.vxlan_port;
        let joined =
            self.core.read_endpoints(|all| all.all().any(|endpoint| endpoint.sandbox.is_some()));
        let joined = joined.await?;
        // If a network's namespace still exists, Weft also counts as the owner of the VXLAN port:
        // VXLAN devices from before the agent's restart may not have been removed yet.
        let pinned = std::fs::read_dir(self.settings.run_dir.join("netns"));
        let ours = joined
            || self.prober.tunnels.broken().is_none()
            || pinned.is_ok_and(|mut pinned| pinned.next().is_some());
        let holder =
            if ours { PortHolder::Us } else { port_holder(self.settings.local_address, tunnels) };
        let gossip = doctor::port("gossip", gossip, &PortHolder::Us);
        Ok([gossip, doctor::port("vxlan", tunnels, &holder)])
    }

    fn pins(&self) -> Finding {
        let inode = |path: &str| std::fs::metadata(path).ok().map(|metadata| metadata.ino());
        let shared = is_shared(&read("/proc/self/mountinfo"), &self.settings.run_dir);
        doctor::pins(inode("/proc/self/ns/mnt"), inode("/proc/1/ns/mnt"), shared)
    }

    /// Returns all checks of one node, or the merged quick checks of all nodes.
    pub(crate) async fn diagnose_nodes(&self, only: Option<String>) -> Answer<Findings> {
        if let Some(name) = only {
            let member = find_member(&self.cluster, &name).await?;
            let checks = self.checks_of(&member, DoctorDepth::Full).await.map_err(|error| {
                let text = format!("cannot run the checks on `{}`: {}", member.name, error.message);
                AgentError::new(error.kind(), text).with_hint("run `weft doctor` on that host")
            })?;
            let finding = |finding| SharedFinding { finding, nodes: vec![member.name.clone()] };
            let mut checks: Vec<_> = checks.into_iter().map(finding).collect();
            checks.shared_sort_by_key(|it| std::cmp::Reverse(it.finding.status));
            return Ok(Findings { checks });
        }
        if !self.core.is_member().await {
            let checks = self.diagnose(DoctorDepth::Quick).await?;
            return Ok(merge(vec![(self.settings.name.clone(), checks)]));
        }
        let mut members = self.cluster.members().await?;
        members.retain(|member| !member.state.is_gone());
        let results = stream::iter(members).map(|member| async move {
            let checks = self.checks_of(&member, DoctorDepth::Quick).await;
            let checks = checks.unwrap_or_else(|error| vec![missing(&member.name, &error.message)]);
            (member.name, checks)
        });
        let results = results.buffer_unordered(CONCURRENT_REQUESTS_MAX).collect::<Vec<_>>();
        let (mut results, stopped) = tokio::join!(results, self.stopped_service_checks());
        for (_, checks) in &mut results {
            checks.retain(|check| !stopped.iter().any(|other| other.is_same_check(check)));
        }
        results.push((self.settings.name.clone(), stopped));
        Ok(merge(results))
    }

    async fn checks_of(&self, member: &MemberResource, depth: DoctorDepth) -> Answer<Vec<Finding>> {
        if member.state == MemberState::Failed {
            return Err(AgentError::new(ErrorKind::Unavailable, "the node is unreachable"));
        }
        self.peers.call(member.id, TIMEOUTS, Call::Doctor(depth)).await
    }

    /// Describes each address conflict, and names the endpoints that have the address.
    async fn describe_conflicts(&self, conflicts: Vec<Conflict>) -> Vec<String> {
        let mut described = Vec::new();
        for conflict in conflicts {
            let names = self.core.table(conflict.network, NAMES_TABLE, Entries::All).await;
            // A node that has just left its cluster has no conflicts.
            let (Ok(names), Ok(state)) = (names, self.core.state().await) else {
                return Vec::new();
            };
            described.push(describe(&state, &names, &conflict));
        }
        described
    }

    /// Returns the `weft doctor` checks of this node's exposed networks and published ports.
    pub(super) async fn access_checks(&self) -> Answer<Vec<Finding>> {
        let mut status = self.overlay.access_status().await.unwrap_or_default();
        let state = self.core.read(|state| {
            let is_used =
                !access::exposures(state).is_empty() || !access::published(state).is_empty();
            (is_used, state.endpoints().refused_by_driver().next().map(|id| state.network_name(id)))
        });
        let (is_used, refused) = state.await?;
        let refused = refused.map(|name| format!("the devices of `{name}` cannot be created"));
        status.error = status.error.or(refused);
        let (own, new) = (self.own_ports, locked(&self.new_ports).clone());
        let closed =
            self.core.read(move |state| closed_ports(state, own.in_cluster(state), &new)).await?;
        Ok([doctor::access::checks(&status, is_used && closed.is_empty()), closed].concat())
    }
}

/// Returns the names of the members that are refused for their release, with the reasons.
fn refused_members(state: &State) -> Vec<(String, &'static str)> {
    state
        .members()
        .filter_map(|it| Some((it.name.clone(), state.release_refusal(it.id)?)))
        .collect()
}

/// Returns the names of the members whose host answers tunnel probes, but whose agent is silent.
fn silent_agents(cluster: &State) -> Vec<String> {
    let is_silent = |id| {
        let state = |transport| cluster.peers().state(id, Some(transport));
        [Transport::Vxlan, Transport::WireGuard].map(state).contains(&HostState::AgentSilent)
    };
    cluster.members().filter(|it| is_silent(it.id)).map(|it| cluster.member_name(it.id)).collect()
}

/// Tests the kernel features that networks need.
pub async fn kernel() -> Vec<Finding> {
    match uplink::test_features().await {
        Ok(features) => features
            .into_iter()
            .map(|(kind, outcome)| doctor::kernel(kind, outcome.map_err(|error| error.to_string())))
            .collect(),
        Err(error) => vec![doctor::kernel(FeatureKind::Namespaces, Err(error.to_string()))],
    }
}

/// Finds the owner of a port that Weft does not hold yet, by trying to bind it.
fn port_holder(address: IpAddr, port: u16) -> PortHolder {
    match UdpSocket::bind(SocketAddr::new(address, port)) {
        Ok(_) => PortHolder::Free,
        Err(_) if is_kernel_port(&read("/proc/net/udp"), port) => PortHolder::Kernel,
        Err(_) if is_kernel_port(&read("/proc/net/udp6"), port) => PortHolder::Kernel,
        Err(error) => PortHolder::Another(error.to_string()),
    }
}

/// Returns whether the kernel owns a UDP port. Kernel sockets have no inode (proc_net(5)).
fn is_kernel_port(sockets: &str, port: u16) -> bool {
    let at_port = format!(":{port:04X}");
    sockets.lines().skip(1).any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields.get(1).is_some_and(|local| local.ends_with(&at_port)) && fields.get(9) == Some(&"0")
    })
}

/// Returns the bytes available on the directory's file system.
fn free(directory: &std::path::Path) -> Result<u64, String> {
    let there = nix::sys::statvfs::statvfs(directory).map_err(|error| error.to_string())?;
    Ok(there.blocks_available().saturating_mul(there.fragment_size()))
}

async fn lateness() -> Duration {
    let due = Instant::now() + TIMER_TEST;
    tokio::time::sleep_until(due.into()).await;
    due.elapsed()
}

/// Returns whether the mount that contains `path` has shared propagation (proc(5), mountinfo).
fn is_shared(mountinfo: &str, path: &std::path::Path) -> bool {
    mountinfo
        .lines()
        .filter_map(|line| {
            let mut fields = line.split(' ');
            let at = fields.nth(4)?;
            let shared = fields.any(|field| field.starts_with("shared:"));
            path.starts_with(at).then_some((at.len(), shared))
        })
        .max_by_key(|(length, _)| *length)
        .is_some_and(|(_, shared)| shared)
}

fn neighbour_tables() -> Option<Finding> {
    match Namespace::current().and_then(|host| neighbour_tables::low(&host)) {
        Ok(low) => doctor::neighbour_tables(&low),
        Err(error) => {
            tracing::debug!(%error, "cannot read the neighbour table limits");
            None
        }
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// `names` is the network's table of endpoint names.
fn describe(state: &State, names: &[Entry], conflict: &Conflict) -> String {
    let what = match conflict.subject {
        Subject::Address(address) => address.to_string(),
        Subject::Mac(mac) => format!("MAC {mac}"),
    };
    let name = |claimant: &Claimant| {
        let endpoint = endpoint_name(state, names, conflict, claimant.endpoint);
        format!("`{endpoint}` on `{}`", host_name(state, claimant.vtep))
    };
    let losers: Vec<String> = conflict.losers.iter().map(name).collect();
    format!(
        "{what} in network `{}` is used by both {} and {}; packets go to the first of these \
         endpoints",
        state.network_name(conflict.network),
        name(&conflict.winner),
        losers.join(" and ")
    )
}

/// Returns the name to show for an endpoint in a conflict: its container's name, or else its own
/// name from the network's names table (as for an endpoint without a sandbox), or else its short
/// id.
fn endpoint_name(
    state: &State,
    names: &[Entry],
    conflict: &Conflict,
    endpoint: EndpointId,
) -> String {
    let id = endpoint.to_string();
    if let Some(container) = state.container_name(conflict.network, &id) {
        return container;
    }
    let entry = names.iter().find(|entry| *entry.value == *id.as_bytes());
    entry.map_or_else(|| endpoint.short(), |entry| entry.key.to_string())
}

fn host_name(state: &State, address: IpAddr) -> String {
    let members = state.members().filter(|member| !member.state.is_gone());
    let mut members = members.filter(|member| member.addr.ip() == address);
    members.next().map_or_else(|| address.to_string(), |member| member.name.clone())
}

/// Reports the published ports that this node does not try to open.
fn closed_ports(state: &State, own_ports: OwnPorts, new_ports: &NewPorts) -> Vec<Finding> {
    let mut checks = Vec::new();
    for (key, published) in access::published(state) {
        let Some(network) = state.definition(key.0) else { continue };
        let lost = access::lost_ports::closed(state, &key, &published);
        for port in &published.publication.ports {
            let (cause, hint) = match own_ports.check(port) {
                Err(error) => (error.message, error.hint.unwrap_or_default()),
                Ok(()) if lost.contains(port) => (
                    "another program had it first".to_owned(),
                    format!(
                        "find that program with `ss -lntup`, stop it, and redeploy `{}`",
                        access::service_of(&key.1)
                    ),
                ),
                Ok(()) if published.labels_of.is_some() && new_ports.is_withheld(port) => (
                    "it was published while this host or its engine was down".to_owned(),
                    "wait up to a minute; the host's own programs start first".to_owned(),
                ),
                Ok(()) => continue,
            };
            checks.push(doctor::access::closed_port(&port.to_string(), &cause, hint));
        }
        for port in &published.publication.ports {
            if let Some((detail, hint)) = doctor::access::missing_family(network, port) {
                let port = port.to_string();
                checks.push(Finding::fail(
                    Condition::PublishedPortWrongFamily(&port),
                    detail,
                    hint,
                ));
            }
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_port_is_distinguished_from_process_port() {
        let line = |port: &str, inode: &str| {
            format!("1: 00000000:{port} 00000000:0000 07 00:00 00:00 00000000 0 0 {inode} 2 0 0\n")
        };
        let table = ["sl local_address\n", &line("12B5", "0"), &line("1F0E", "4242")].concat();
        assert!(is_kernel_port(&table, 4789));
        assert!(!is_kernel_port(&table, 7950) && !is_kernel_port(&table, 53));
    }

    #[test]
    fn innermost_mount_decides_whether_a_path_is_shared() {
        let mounts = "22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/root rw\n\
                      30 22 0:26 / /run rw,nosuid - tmpfs tmpfs rw\n\
                      31 30 0:27 / /run/weft rw shared:9 - tmpfs tmpfs rw\n";
        let shared = |path: &str| is_shared(mounts, std::path::Path::new(path));
        assert!(shared("/var/lib/weft"));
        assert!(!shared("/run/other"));
        assert!(shared("/run/weft/netns"));
        assert!(shared("/"));
    }
}
