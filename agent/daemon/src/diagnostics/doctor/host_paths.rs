//! Checks what the host's routing rules and firewall do with the networks' traffic.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use tokio::sync::Mutex;
use tokio::time::timeout;
use weft_agent_client::views::{Condition, Finding};
use weft_agent_diagnostics::doctor::{self, host_paths};
use weft_agent_diagnostics::peer_messages::DoctorDepth;
use weft_agent_docker::engine::Network;
use weft_api::control::NetworkResource;
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::firewall::{Handled, forward_policy};
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::host_paths::{
    EgressUse, INTERNET, Outcome, Probe, check_routing, closed_uplink, inspect_gateway,
    misplaced_default_route, probe_firewall, probe_gateway,
};
use weft_datapath::routing::uplink;
use weft_node::Node;
use weft_node::endpoints::EgressProvider;

use super::engine::ENGINE_TIMEOUT;
use crate::engine::EngineApi;
use crate::runtime::settings::Settings;

/// How long quick checks, which the web UI repeats, reuse the results of the firewall probes.
const PROBES_AGE_MAX: Duration = Duration::from_secs(30);

/// The local senders of egress traffic.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The pools in which a container can use Weft's gateway.
    pools: Vec<IpNetwork>,
    /// The names of Docker's containers, by the path of their namespace.
    containers: SortedMap<String, String>,
}

impl Clients {
    pub(super) fn of(node: &Node) -> Self {
        let holds = node.endpoints().holds().filter(|hold| hold.way_out == EgressProvider::Weft);
        let attached = node.endpoints().all().filter(|endpoint| endpoint.engine.is_none());
        let ids = holds.map(|hold| hold.network).chain(attached.map(|endpoint| endpoint.network));
        let subnets = ids.filter_map(|id| node.db().definition(id)).flat_map(|it| &it.subnets);
        let dockers = node.endpoints().all().filter(|endpoint| endpoint.engine.is_some());
        let named = dockers.filter_map(|it| Some((it.sandbox.as_ref()?.key.clone(), it.called())));
        Self { pools: subnets.map(|subnet| subnet.pool).collect(), containers: named.collect() }
    }
}

/// The last firewall probes. The lock also keeps two runs from overlapping.
#[derive(Debug)]
pub(crate) struct HostPaths {
    last: Mutex<Option<(Instant, Vec<Probe>)>>,
    engine: Option<Arc<EngineApi>>,
}

impl HostPaths {
    pub(crate) fn new(engine: Option<Arc<EngineApi>>) -> Self {
        Self { last: Mutex::default(), engine }
    }

    pub(super) async fn checks(
        &self,
        settings: &Settings,
        Clients { pools, containers }: Clients,
        networks: &[NetworkResource],
        depth: DoctorDepth,
    ) -> Vec<Finding> {
        let retry = |condition, error: NetlinkError| {
            let error = error.to_string();
            vec![Finding::warn(condition, &error, "run `weft doctor` again").with_error(&error)]
        };
        let mut used = EgressUse { own: settings.local_address, pools, bridge: None };
        let bridge = bridge_checks(&containers, &mut used).await;
        let mut checks = bridge.unwrap_or_else(|error| retry(Condition::GatewayUnreadable, error));
        let firewall = self.firewall(&used, networks, depth).await;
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

    async fn firewall(
        &self,
        used: &EgressUse,
        networks: &[NetworkResource],
        depth: DoctorDepth,
    ) -> Result<Vec<Finding>, NetlinkError> {
        let host = Namespace::current()?;
        let mut handled = uplink::obstacles(&host).await?;
        let probes = self.probes(&host, used, depth).await;
        let mut checks = match &probes {
            Ok(probes) => host_paths::firewall(probes, networks),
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

    async fn probes(
        &self,
        host: &Namespace,
        used: &EgressUse,
        depth: DoctorDepth,
    ) -> Result<Vec<Probe>, NetlinkError> {
        let mut last = self.last.lock().await;
        if let Some((at, probes)) = &*last
            && depth == DoctorDepth::Quick
            && at.elapsed() < PROBES_AGE_MAX
            && !probes.is_empty()
        {
            return Ok(probes.clone());
        }
        let probes = self.excuse_routed_bridge(probe_firewall(host, used).await?).await;
        *last = Some((Instant::now(), probes.clone()));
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
