//! Explains a failed connection with what the agents know about its address, its backends and the
//! hosts on its path.

use std::net::IpAddr;

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::views::{
    BackendView, ExpectedService, Finding, ServiceView, SubjectKind, TraceCode, TraceFinding,
};
use weft_api::ranking::BackendState;
use weft_node::peers::HostState;

use super::Hops;

/// A container that has exited, but was not removed.
#[derive(Debug, Clone)]
pub struct StoppedContainer {
    name: String,
    host: String,
}

impl StoppedContainer {
    /// Returns a node's stopped container if it, or its service, has the DNS name `wanted`.
    pub fn named(stopped: ExpectedService, wanted: &str) -> Option<Self> {
        let ExpectedService { network, name, host, container, declared, names, .. } = stopped;
        let is_wanted = |own: &String| {
            [own, &format!("{own}.{network}")].iter().any(|it| it.eq_ignore_ascii_case(wanted))
        };
        let is_named =
            [&name].into_iter().chain(&container).chain(&declared).chain(&names).any(is_wanted);
        Some(Self { name: container.unwrap_or(name), host: host.filter(|_| is_named)? })
    }

    /// Describes the container's state.
    pub fn describe(&self) -> String {
        format!("`{}` on `{}` has stopped", self.name, self.host)
    }

    /// Returns the commands that show why the container stopped, and that start it.
    pub fn hint(&self) -> String {
        let Self { name, host } = self;
        format!("on `{host}`, `docker logs {name}` shows why, and `docker start {name}` starts it")
    }

    /// Reports the container as the cause of `effect`.
    pub fn explain(&self, effect: &str) -> TraceFinding {
        let hops = Hops::on(&self.host).named(SubjectKind::Container, &self.name);
        let detail = format!("{effect}, because {}", self.describe());
        hops.fault(TraceCode::ContainerStopped, detail, self.hint())
    }
}

/// An address of a network that no container has.
#[derive(Debug, Clone)]
pub struct UnusedAddress {
    /// The address.
    pub address: IpAddr,
    /// The network's name.
    pub network: String,
    /// The last container that had the address, if the node remembers one.
    pub former_owner: Option<String>,
    /// The address that a container of that name has now.
    pub moved_to: Option<IpAddr>,
    /// The former owner, if it has stopped.
    pub stopped: Option<StoppedContainer>,
}

impl UnusedAddress {
    /// Returns the description and the hint.
    pub fn describe(&self) -> (String, String) {
        let Self { address, network, .. } = self;
        let unused = format!("no container has the address {address} in network `{network}`");
        let Some(owner) = &self.former_owner else {
            let hint = "configure the client with the server's name instead of an address, and \
                        restart the client if it has cached this one";
            return (unused, hint.to_owned());
        };
        let detail = format!("{unused}; it belonged to `{owner}`");
        match (self.moved_to, &self.stopped) {
            (Some(current), _) => (
                format!("{detail}, which now has {current}"),
                format!("restart or reload the client, or make it resolve `{owner}` again"),
            ),
            (None, Some(stopped)) => {
                (format!("{detail}, and {}", stopped.describe()), stopped.hint())
            }
            (None, None) => (
                format!("{detail}, which has left the network"),
                format!("start `{owner}` again, and make the client resolve its name again"),
            ),
        }
    }

    /// Reports the address, for a client on `host`.
    pub fn finding(&self, host: &str) -> TraceFinding {
        let (detail, hint) = self.describe();
        let hops = Hops::on(host).named(SubjectKind::Address, &self.address.to_string());
        hops.fault(TraceCode::AddressUnused, detail, hint)
    }
}

/// Reports that an address is a network's gateway, which on Docker's bridge would be the host.
pub fn on_gateway(host: &str, address: IpAddr, network: &str) -> TraceFinding {
    let detail = format!("{address} is the gateway of network `{network}`, and not the host");
    let hint = "to reach the host, connect to one of its own addresses; in Docker, use \
                `--add-host host.docker.internal:host-gateway`";
    let hops = Hops::on(host).named(SubjectKind::Address, &address.to_string());
    hops.fault(TraceCode::AddressIsGateway, detail, hint)
}

/// Reports that an address belongs to these containers, each with its host, on `docker_gwbridge`.
/// Every host has a bridge of its own, so several containers can have the address.
pub fn on_gateway_bridge(
    host: &str,
    address: IpAddr,
    owners: &[(String, String)],
) -> Option<TraceFinding> {
    let all = Vec::from_iter(owners.iter().map(|(name, host)| format!("`{name}` on `{host}`")));
    let detail = format!(
        "{address} is the address of {} on `docker_gwbridge`, which other containers and hosts \
         cannot reach",
        abridged(&all)
    );
    let hint = "connect to the server's name; if the server advertises this address, configure it \
                to advertise its address in the Weft network, or create the network with \
                `-o gateway=weft`";
    let hops = Hops::on(host).named(SubjectKind::Address, &address.to_string());
    (!all.is_empty()).then(|| hops.fault(TraceCode::AddressOnGatewayBridge, detail, hint))
}

/// Reports that `host` routes an address into the bridge of a local container network.
pub fn on_container_bridge(
    host: &str,
    address: IpAddr,
    bridge: &str,
    subnet: &str,
) -> TraceFinding {
    let detail = format!(
        "`{host}` routes {address} into its container bridge `{bridge}` ({subnet}), so the address \
         either belongs to a container of that network, or is hidden by its subnet"
    );
    let hint = format!(
        "if the server is another machine, recreate the network of `{bridge}` on `{host}` with \
         another subnet; if it is a container, attach it to the client's network"
    );
    let hops = Hops::on(host).named(SubjectKind::Address, &address.to_string());
    hops.fault(TraceCode::AddressOnContainerBridge, detail, hint)
}

/// Returns the next step if a peer's agent does not respond.
pub fn agent_hint(host: &str) -> String {
    format!("check that `{host}` is up, and that its agent runs (`systemctl status weft` there)")
}

/// Reports the state of the server's host, as the client's node `own` knows it. The state of the
/// tunnel and of the agent matters only if packets to a container were lost.
pub fn host_fault(
    own: &str,
    host: &str,
    state: HostState,
    is_lost_in_network: bool,
) -> Option<TraceFinding> {
    let hops = Hops::on(own).named(SubjectKind::Node, host);
    match state {
        HostState::Offline | HostState::Lost => Some(hops.fault(
            TraceCode::HostUnreachable,
            format!("`{own}` cannot reach `{host}`: gossip and the tunnel probes get no reply"),
            format!("check that `{host}` is up, and the network between the hosts"),
        )),
        HostState::Unreachable if is_lost_in_network => Some(hops.fault(
            TraceCode::TunnelSilent,
            format!("the agent of `{host}` runs, but the tunnel to it has failed its last probes"),
            format!("`weft ping {host}` on `{own}` tests the tunnel, and names its port"),
        )),
        HostState::AgentSilent if is_lost_in_network => Some(Hops::on(host).fault(
            TraceCode::AgentNoResponse,
            format!(
                "the server does not reply, and the agent of `{host}` is silent, so it cannot \
                 report whether the container still runs"
            ),
            agent_hint(host),
        )),
        HostState::Live | HostState::Unreachable | HostState::AgentSilent => None,
    }
}

/// Converts a finding of doctor's checks that stops the traced connection on `host`.
pub fn closed_path(host: &str, obstacle: &Finding) -> TraceFinding {
    let detail = format!("`{host}` does not forward the connection: {}", obstacle.detail);
    let hint = format!("on `{host}`: {}", obstacle.hint.as_deref().unwrap_or_default());
    Hops::on(host).fault(TraceCode::ForwardingDropped, detail, hint)
}

/// Returns the next step for a backend in this state, or `None` if it is healthy. `port` is the
/// port of its service's health check, if that is known.
pub fn backend_hint(
    (name, host): (&str, &str),
    state: BackendState,
    port: Option<u16>,
) -> Option<String> {
    Some(match state {
        BackendState::Healthy => return None,
        BackendState::EngineUnresponsive | BackendState::SwarmNodeDown | BackendState::Replaced => {
            format!("check Docker on `{host}`")
        }
        BackendState::AgentSilent => agent_hint(host),
        BackendState::Restarted => format!("run `docker logs {name}` on `{host}`"),
        BackendState::Stopping => "wait until the container has stopped".to_owned(),
        BackendState::Paused => format!("run `docker unpause {name}` on `{host}`"),
        BackendState::Unreachable | BackendState::Offline => {
            format!("run `weft ping {host}`, because the host has not answered recent probes")
        }
        BackendState::Standby => {
            format!("if `{name}` on `{host}` has your data, use `weft service move`; or remove it")
        }
        BackendState::DockerUnhealthy => BackendView::inspect_hint(name, host),
        BackendState::PortCheckFailed => {
            let port = port.map(|port| format!(", {port}")).unwrap_or_default();
            format!("make `{name}` listen on the port of the service's health check{port}")
        }
        BackendState::Starting | BackendState::NotReady => {
            format!("wait until `{name}` has started, or read its log on `{host}`")
        }
    })
}

/// Adds each backend's state to the finding of a service without a healthy backend. Returns `None`
/// if the service has no container.
pub fn with_backends(unserved: &TraceFinding, view: &ServiceView) -> Option<TraceFinding> {
    let (first, state) = *view.unhealthy_states().first()?;
    Some(TraceFinding {
        detail: format!("{}: {}", unserved.detail, abridged(&view.down())),
        hint: backend_hint((&first.name, &first.host), state, view.port),
        ..unserved.clone()
    })
}

/// Returns the hint for a service without containers.
pub fn start_hint(service: &str) -> String {
    format!("start a container named `{service}` that passes the service's health check")
}
