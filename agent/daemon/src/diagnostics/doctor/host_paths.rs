//! Checks what the host's routing rules and firewall do with the networks' traffic.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use tokio::sync::Mutex;
use tokio::time::timeout;
use weft_agent_client::views::{Code, Condition, Finding, Protocol};
use weft_agent_diagnostics::doctor::{self, host_paths};
use weft_agent_diagnostics::peer_messages::HostTraffic;
use weft_agent_docker::engine::Network;
use weft_api::access::PortMapping;
use weft_api::control::{AgentError, CheckStatus, ListFilter, NetworkResource};
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::firewall::{Handled, forward_policy, ruleset_generation};
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::host_paths::{
    EgressUse, INTERNET, Outcome, Probe, Subject, Traffic, check_routing, closed_uplink,
    inspect_gateway, misplaced_default_route, probe_egress, probe_firewall, probe_gateway,
};
use weft_datapath::routing::uplink;
use weft_node::State;
use weft_node::endpoints::EgressProvider;
use weft_planner::publish;

use super::Doctor;
use super::engine::ENGINE_TIMEOUT;
use crate::control::Answer;
use crate::engine::EngineApi;
use crate::runtime::settings::Settings;

/// How long quick checks, which the web UI repeats, reuse the results of the firewall probes.
const PROBES_AGE_MAX: Duration = Duration::from_secs(30);
/// How long the background check reuses probes that passed, although the ruleset has changed.
const CHANGED_AGE_MAX: Duration = Duration::from_secs(60);
/// The same for an unchanged ruleset. Nothing shows a change to the rules of iptables-legacy.
const UNCHANGED_AGE_MAX: Duration = Duration::from_secs(600);
/// A run of probes changes the ruleset twice: it adds its table, and removes it.
const PROBE_GENERATIONS: u32 = 2;

/// When the firewall is probed again.
#[derive(Debug, Clone, Copy)]
pub(super) enum Probing {
    Now,
    /// Unless the last probes are recent.
    Recent,
    /// After a change of the ruleset.
    OnChange,
}

/// The local senders of egress traffic.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The pools in which a container can use Weft's gateway.
    pools: Vec<IpNetwork>,
    /// The names of Docker's containers, by the path of their namespace.
    containers: SortedMap<String, String>,
}

impl Clients {
    pub(super) fn count(&self) -> usize {
        self.containers.len()
    }

    pub(super) fn of(state: &State) -> Self {
        let holds = state.endpoints().holds().filter(|hold| hold.way_out == EgressProvider::Weft);
        let attached = state.endpoints().all().filter(|endpoint| endpoint.engine.is_none());
        let ids = holds.map(|hold| hold.network).chain(attached.map(|endpoint| endpoint.network));
        let subnets = ids.filter_map(|id| state.definition(id)).flat_map(|it| &it.subnets);
        let dockers = state.endpoints().all().filter(|endpoint| endpoint.engine.is_some());
        let named = dockers.filter_map(|it| Some((it.sandbox.as_ref()?.key.clone(), it.called())));
        Self { pools: subnets.map(|subnet| subnet.pool).collect(), containers: named.collect() }
    }
}

/// The last firewall probes. The lock also keeps two runs from overlapping.
#[derive(Debug)]
pub(crate) struct HostPaths {
    last: Mutex<Option<(Instant, Vec<Probe>)>>,
    /// The background check's last probes, with the generation of the ruleset.
    background: Mutex<Option<(Instant, u32, Vec<Probe>)>>,
    engine: Option<Arc<EngineApi>>,
    /// The setting `accept_firewall_blocks`.
    accepts_blocks: bool,
}

impl HostPaths {
    pub(crate) fn new(engine: Option<Arc<EngineApi>>, accepts_blocks: bool) -> Self {
        Self { last: Mutex::default(), background: Mutex::default(), engine, accepts_blocks }
    }

    pub(super) async fn checks(
        &self,
        settings: &Settings,
        Clients { pools, containers }: Clients,
        networks: &[NetworkResource],
        probing: Probing,
    ) -> Vec<Finding> {
        let retry = |condition, error: NetlinkError| {
            let error = error.to_string();
            vec![Finding::warn(condition, &error, "run `weft doctor` again").with_error(&error)]
        };
        let mut used = EgressUse { own: settings.local_address, pools, bridge: None };
        let bridge = bridge_checks(&containers, &mut used).await;
        let mut checks = bridge.unwrap_or_else(|error| retry(Condition::GatewayUnreadable, error));
        let firewall = self.firewall(&used, networks, probing).await;
        checks.extend(firewall.unwrap_or_else(|error| {
            let hint = "run `modprobe nf_tables`; networks with egress need nftables";
            let summary = "cannot read the nftables ruleset";
            vec![
                Finding::warn(Condition::FirewallUnreadable, summary, hint)
                    .because(&error.to_string()),
            ]
        }));
        let routing = async {
            let host = Namespace::current()?;
            let mut checks = host_paths::routing(&check_routing(&host, &used).await?, networks);
            let misplaced = misplaced_default_route(&host).await?;
            checks.extend(misplaced.as_deref().map(host_paths::misplaced_default_route));
            checks.extend(
                closed_uplink(&host, &used).await?.as_deref().map(host_paths::closed_uplink),
            );
            Ok(checks)
        };
        checks.extend(
            routing.await.unwrap_or_else(|error| retry(Condition::RoutingUnreadable, error)),
        );
        checks
    }

    /// Checks a sandbox's path to an IPv4 address, if that path uses Docker's gateway bridge.
    pub(crate) async fn gateway_fault(
        &self,
        (sandbox, name): (&str, String),
        to: IpAddr,
    ) -> Result<Option<Finding>, NetlinkError> {
        let host = Namespace::current()?;
        let bridge = match inspect_gateway(&host, &[sandbox], to).await?.pop().flatten() {
            None => return Ok(None),
            Some(Err(fault)) => {
                return Ok(Some(host_paths::broken(fault, &SortedSet::from([name]))));
            }
            Some(Ok(bridge)) => bridge,
        };
        let _exclusive = self.last.lock().await;
        let probes = self.excuse_routed_bridge(probe_gateway(&host, bridge, to).await?).await;
        // If Docker's rules masquerade the other probe, the administrator has exempted `to`.
        let has_rules = probes.iter().any(|probe| probe.outcome == Outcome::Forwarded);
        Ok(probes.first().filter(|_| !has_rules).and_then(host_paths::missing_rules))
    }

    /// Like [`Self::checks`], but only for the rules and settings that apply to `traffic`.
    async fn obstacles(
        &self,
        used: &EgressUse,
        traffic: &HostTraffic,
        networks: &[NetworkResource],
    ) -> Result<Vec<Finding>, NetlinkError> {
        let host = Namespace::current()?;
        let convert = |protocol| match protocol {
            Protocol::Tcp => publish::Protocol::Tcp,
            Protocol::Udp => publish::Protocol::Udp,
        };
        let mut diversions = check_routing(&host, used).await?;
        let is_ipv4 = match traffic {
            HostTraffic::Egress { to, .. } | HostTraffic::Published { to, .. } => to.is_ipv4(),
        };
        diversions.retain(|it| it.pool.is_ipv4() == is_ipv4);
        let probes = match traffic {
            HostTraffic::Egress { from, to, protocol } => {
                diversions.retain(|it| it.traffic != Traffic::FromHost);
                diversions.retain(|it| from.iter().any(|ip| it.pool.contains(*ip)));
                let _exclusive = self.last.lock().await;
                let probes = probe_egress(&host, used, from, (*to, convert(*protocol))).await?;
                self.excuse_routed_bridge(probes).await
            }
            HostTraffic::Published { to, protocol, network } => {
                if let Some(own) = networks.iter().find(|it| Some(it.id) == *network) {
                    diversions.retain(|it| own.subnets.iter().any(|one| one.pool == it.pool));
                }
                diversions.retain(|it| it.traffic == Traffic::FromOutside);
                let mut probes = self.probes(&host, used, Duration::ZERO).await?;
                probes.retain(|it| it.subject == Subject::PublishedPort);
                let traced = (is_ipv4, to.port(), convert(*protocol));
                probes.retain(|it| (it.to.is_ipv4(), it.to.port(), it.protocol) == traced);
                probes
            }
        };
        let mut found = host_paths::firewall(&probes, networks);
        found.extend(host_paths::routing(&diversions, networks));
        if is_ipv4 {
            let (closed, misplaced) =
                (closed_uplink(&host, used).await?, misplaced_default_route(&host).await?);
            found.extend(closed.as_deref().map(host_paths::closed_uplink));
            found.extend(misplaced.as_deref().map(host_paths::misplaced_default_route));
        }
        Ok(found)
    }

    async fn firewall(
        &self,
        used: &EgressUse,
        networks: &[NetworkResource],
        probing: Probing,
    ) -> Result<Vec<Finding>, NetlinkError> {
        let host = Namespace::current()?;
        let mut handled = uplink::obstacles(&host).await?;
        let probes = match probing {
            Probing::Now => self.probes(&host, used, Duration::ZERO).await,
            Probing::Recent => self.probes(&host, used, PROBES_AGE_MAX).await,
            Probing::OnChange => self.background_probes(&host, used).await,
        };
        let mut checks = match &probes {
            Ok(probes) => self.findings(probes, networks),
            Err(error) => vec![
                Finding::warn(
                    Condition::FirewallNotProbed,
                    "cannot probe the host's firewall",
                    "the probe needs CAP_NET_RAW, and `modprobe -a sch_ingress cls_u32 act_mirred`",
                )
                .because(&error.to_string()),
            ],
        };
        handled.retain(|obstacle| checks.is_empty() && obstacle.handled == Handled::ByUs);
        checks.extend(handled.iter().map(|obstacle| doctor::open_chain(&obstacle.chain)));
        checks.extend(probes.ok().as_deref().and_then(host_paths::forwarding));
        checks.extend(
            forward_policy::is_open_with_docker(&host).await?.then(doctor::open_forwarding),
        );
        Ok(checks)
    }

    fn findings(&self, probes: &[Probe], networks: &[NetworkResource]) -> Vec<Finding> {
        let found = host_paths::firewall(probes, networks).into_iter();
        found.map(|it| host_paths::with_acceptance(it, self.accepts_blocks)).collect()
    }

    async fn probes(
        &self,
        host: &Namespace,
        used: &EgressUse,
        age_max: Duration,
    ) -> Result<Vec<Probe>, NetlinkError> {
        let mut last = self.last.lock().await;
        if let Some((at, probes)) = &*last
            && at.elapsed() < age_max
            && !probes.is_empty()
        {
            return Ok(probes.clone());
        }
        let probes = self.excuse_routed_bridge(probe_firewall(host, used).await?).await;
        *last = Some((Instant::now(), probes.clone()));
        Ok(probes)
    }

    /// A probe creates a link, and can appear in the firewall's log, so it is repeated rarely.
    async fn background_probes(
        &self,
        host: &Namespace,
        used: &EgressUse,
    ) -> Result<Vec<Probe>, NetlinkError> {
        let (mut last, current) = (self.background.lock().await, ruleset_generation(host).await?);
        if let Some((at, generation, probes)) = &*last {
            let is_working = !probes.is_empty()
                && self.findings(probes, &[]).iter().all(|it| it.status == CheckStatus::Ok);
            let age_max = match (*generation == current, is_working) {
                (true, _) => UNCHANGED_AGE_MAX,
                (false, true) => CHANGED_AGE_MAX,
                (false, false) => Duration::ZERO,
            };
            if at.elapsed() < age_max {
                return Ok(probes.clone());
            }
        }
        let exclusive = self.last.lock().await;
        let before = ruleset_generation(host).await?;
        let mut probes = self.excuse_routed_bridge(probe_firewall(host, used).await?).await;
        let after = ruleset_generation(host).await?;
        drop(exclusive);
        // If another program has changed the ruleset meanwhile, the probes may predate that change.
        let own = if probes.is_empty() { 0 } else { PROBE_GENERATIONS };
        let generation = if after.wrapping_sub(before) <= own { after } else { before };
        // A probe without a result does not show that a block has ended.
        for probe in probes.iter_mut().filter(|it| it.outcome == Outcome::Unknown) {
            let key = |it: &Probe| (it.subject.clone(), it.from, it.to, it.protocol);
            let mut earlier = last.iter().flat_map(|(_, _, all)| all);
            if let Some(earlier) = earlier.find(|it| key(it) == key(probe)) {
                probe.outcome = earlier.outcome.clone();
            }
        }
        *last = Some((Instant::now(), generation, probes.clone()));
        Ok(probes)
    }

    /// Accepts probes without masquerading if the administrator set up the gateway bridge that way.
    async fn excuse_routed_bridge(&self, mut probes: Vec<Probe>) -> Vec<Probe> {
        let unmasqueraded =
            probes.iter_mut().find(|probe| probe.outcome == Outcome::NotMasqueraded);
        if let Some((probe, engine)) = unmasqueraded.zip(self.engine.as_ref())
            && let read =
                async { engine.client().await?.read::<Network>("/networks/docker_gwbridge").await }
            && let Ok(Ok(bridge)) = timeout(ENGINE_TIMEOUT, read).await
        {
            let option = |name| bridge.option(&format!("com.docker.network.bridge.{name}"));
            if option("enable_ip_masquerade") == Some("false")
                || option("gateway_mode_ipv4") == Some("routed")
            {
                probe.outcome = Outcome::Forwarded;
            }
        }
        probes
    }
}

impl Doctor {
    /// Returns the findings that explain why this host does not forward one connection of a trace.
    pub(crate) async fn obstacles(&self, traffic: HostTraffic) -> Answer<Vec<Finding>> {
        let networks = self.networks.list(ListFilter::default()).await?;
        let Clients { pools, containers } = self.core.read(Clients::of).await?;
        let mut used = EgressUse { own: self.settings.local_address, pools, bridge: None };
        let inspect = async {
            bridge_checks(&containers, &mut used).await?;
            self.host_paths.obstacles(&used, &traffic, &networks).await
        };
        let mut found =
            inspect.await.map_err(|error| AgentError::unavailable(error.to_string()))?;
        if let HostTraffic::Published { to, protocol, .. } = traffic {
            let is_traced =
                |it: PortMapping| (it.port, it.is_udp) == (to.port(), protocol == Protocol::Udp);
            let closes_port = |it: &Finding| {
                let mapping = it.subject_name().and_then(|name| name.parse().ok());
                it.is_any(&[Code::HostAccessFailed])
                    || it.is_any(&[Code::PublishedPortClosed]) && mapping.is_some_and(is_traced)
            };
            found.extend(self.access_checks().await?.into_iter().filter(closes_port));
        }
        Ok(found)
    }
}

/// Reports the containers that cannot reach Docker's gateway bridge. Adds the bridge to `used` if
/// any container can.
async fn bridge_checks(
    containers: &SortedMap<String, String>,
    used: &mut EgressUse,
) -> Result<Vec<Finding>, NetlinkError> {
    let sandboxes: Vec<_> = containers.keys().map(String::as_str).collect();
    let paths = inspect_gateway(&Namespace::current()?, &sandboxes, INTERNET[0]).await?;
    let mut faults = SortedMap::<_, SortedSet<String>>::new();
    for (path, name) in paths.into_iter().zip(containers.values()) {
        match path {
            Some(Ok(bridge)) => used.bridge = Some(bridge),
            Some(Err(fault)) => faults.entry(fault).or_default().extend([name.clone()]),
            None => {}
        }
    }
    Ok(faults.iter().map(|(fault, names)| host_paths::broken(*fault, names)).collect())
}
