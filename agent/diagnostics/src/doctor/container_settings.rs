//! Checks that a Docker container's ports and options have the same effect as on a bridge.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weft_agent_client::engine::settings::EngineSettings;
use weft_agent_client::host_ports::{HostPort, PortRequest};
use weft_agent_client::text::listed;
use weft_agent_client::views::{Condition, Finding};
use weft_policy::Protocol;

use super::engine_settings::{Gateway, recreate_bridge};

/// The number of ports that a finding lists.
const LISTED_MAX: usize = 3;

/// A running container in a Weft network.
#[derive(Debug, Clone)]
pub struct ContainerSetup {
    /// The container's name.
    pub name: String,
    /// One of the container's Weft networks.
    pub network: String,
    /// What forwards the container's ports.
    pub gateway: Gateway,
    /// The container's IPv4 address to which the ports are forwarded.
    pub target: Option<IpAddr>,
    /// The ports of `-p`.
    pub ports: Vec<HostPort>,
    /// The `-p` options that name no single host address.
    pub port_requests: Vec<PortRequest>,
    /// The container's listening sockets, or why they are unreadable.
    pub listeners: Result<Vec<(Protocol, SocketAddr)>, String>,
    /// The interfaces that lack their requested name.
    pub misnamed: Vec<MisnamedInterface>,
    /// The network that has the highest `gw_priority`, and would use `docker_gwbridge`.
    pub preferred_network: Option<String>,
}

/// An interface that lacks its requested name.
#[derive(Debug, Clone)]
pub struct MisnamedInterface {
    /// The interface's network.
    pub network: String,
    /// The value of `interface_name`.
    pub requested: String,
    /// The interface's name.
    pub actual: String,
}

/// Checks one container.
pub fn checks(container: &ContainerSetup, settings: &EngineSettings) -> Vec<Finding> {
    let mut checks = Vec::from_iter(too_open(container, settings));
    checks.extend(settings.is_hidden().then(|| unchecked(container)).flatten());
    checks.extend(listeners(container));
    checks.extend(options(container));
    checks
}

fn abridged(all: &[String]) -> String {
    match all.split_at_checked(LISTED_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", listed(first), rest.len()),
        Some(_) | None => listed(all),
    }
}

/// Lists the ports that are open at all addresses, although the user has named no address.
fn implied(container: &ContainerSetup) -> impl Iterator<Item = &HostPort> + Clone {
    let is_named = |port: &HostPort| port.is_requested_public(&container.port_requests);
    container.ports.iter().filter(move |port| port.host_ip.is_unspecified() && !is_named(port))
}

/// This is not a warning, because an engine with default settings looks the same to the agent.
fn unchecked(container: &ContainerSetup) -> Option<Finding> {
    let ContainerSetup { name, network, gateway, .. } = container;
    let ports: Vec<_> = implied(container).map(HostPort::to_string).collect();
    let detail = format!(
        "`{name}` publishes {}; the agent cannot see whether Docker's settings restrict ports, so \
         name the address in `-p ADDRESS:PORT:PORT` if they do",
        abridged(&ports)
    );
    (!ports.is_empty() && *gateway != Gateway::Other)
        .then(|| Finding::ok(Condition::ContainerPortUnchecked(name, network), detail))
}

fn too_open(container: &ContainerSetup, settings: &EngineSettings) -> Option<Finding> {
    let ContainerSetup { name, network, gateway, .. } = container;
    let implied = implied(container);
    let report = |ports: Vec<String>, cause: String, hint: String| {
        let detail = format!("`{name}` publishes {}, {cause}", abridged(&ports));
        let condition = Condition::ContainerPortTooOpen(name, network);
        (!ports.is_empty()).then(|| Finding::warn(condition, detail, hint))
    };
    let wider = settings.binding_address().ok().flatten().and_then(|address| {
        let fix = match gateway {
            Gateway::Bridge => recreate_bridge(""),
            Gateway::Weft if address.is_ipv6() => {
                format!("use a network with IPv6, and run `docker restart {name}`")
            }
            Gateway::Weft => format!("run `docker restart {name}`"),
            Gateway::Other => return None,
        };
        report(
            implied.clone().filter(|it| it.host_ip != address).map(HostPort::to_string).collect(),
            format!("although Docker's `default-network-opts` bind ports to {address}"),
            format!("{fix}; or name the address in each `-p ADDRESS:PORT:PORT`"),
        )
    });
    wider.or_else(|| {
        let is_unfiltered = |port: &&HostPort| settings.disabled_firewall(port.host_ip).is_some();
        let unfiltered = implied.filter(is_unfiltered).filter(|_| *gateway == Gateway::Weft);
        let key = settings.disabled_firewall(unfiltered.clone().next()?.host_ip)?;
        report(
            unfiltered.map(HostPort::to_string).collect(),
            format!("which bypasses the host's `INPUT` rules, unlike a bridge with `{key}=false`"),
            "name the address in each `-p ADDRESS:PORT:PORT`, or `0.0.0.0` if the port is meant to \
             be public; or create the network without `-o gateway=weft`"
                .to_owned(),
        )
    })
}

/// Docker's and Weft's resolvers listen on other loopback addresses.
fn is_applications(address: IpAddr) -> bool {
    !address.is_loopback() || address.is_ipv6() || address == Ipv4Addr::LOCALHOST
}

/// A port without any server causes no warning: it fails on a bridge too, and is normal while a
/// server starts, and in a range that a server uses on demand.
fn listeners(container: &ContainerSetup) -> Vec<Finding> {
    let ContainerSetup { name, network, target, .. } = container;
    let Some(target) = *target else { return Vec::new() };
    let listeners = match &container.listeners {
        Ok(listeners) => listeners,
        Err(error) => {
            let condition = Condition::ContainerListenersUnreadable(name, network);
            let detail = format!("cannot read the sockets of `{name}`");
            let hint =
                "run `ss -ltun` in the container to check that its servers listen on 0.0.0.0";
            return vec![Finding::warn(condition, detail, hint).because(error)];
        }
    };
    let (mut misbound, mut unused, mut is_local) = (Vec::new(), Vec::new(), true);
    let mut ports: Vec<_> = container.ports.iter().map(|port| port.container_port).collect();
    ports.retain(|port| [Protocol::TCP, Protocol::UDP].contains(&port.protocol));
    ports.dedup();
    for port in ports {
        let own = listeners.iter().filter(|(protocol, at)| {
            (*protocol, at.port()) == (port.protocol, port.number) && is_applications(at.ip())
        });
        let addresses: Vec<_> = own.map(|(_, at)| at.ip()).collect();
        if addresses.is_empty() {
            unused.push(port.to_string());
        } else if addresses.iter().all(|ip| !ip.is_unspecified() && *ip != target) {
            is_local &= addresses.iter().all(IpAddr::is_loopback);
            misbound.push(format!("{port} at {}", listed(addresses)));
        }
    }
    let mut checks = Vec::new();
    if !misbound.is_empty() {
        let detail =
            format!("`{name}` listens on {}, but `-p` forwards to {target}", abridged(&misbound));
        let hint = if is_local || container.gateway != Gateway::Bridge {
            "make the server listen on 0.0.0.0"
        } else {
            "make the server listen on 0.0.0.0, or use the label `weft.publish` instead of `-p`, or \
             create the network with `-o gateway=weft`"
        };
        checks.push(Finding::warn(Condition::ContainerPortMisbound(name, network), detail, hint));
    }
    if !unused.is_empty() {
        let detail = format!("`{name}` publishes {}, where nothing listens", abridged(&unused));
        checks.push(Finding::ok(Condition::ContainerPortUnused(name, network), detail));
    }
    checks
}

fn options(container: &ContainerSetup) -> Vec<Finding> {
    let name = &container.name;
    let report = |network: &str, detail: String, hint: &str| {
        Finding::warn(Condition::ContainerOptionIgnored(name, network), detail, hint)
    };
    let misnamed = container.misnamed.iter().map(|interface| {
        let MisnamedInterface { network, requested, actual } = interface;
        let detail = format!("`{name}` has `{actual}` instead of `{requested}` in `{network}`");
        let hint = "Weft sets only the name's prefix, so set `interface_name` to an unused \
                    prefix and `0`, such as `lan0`";
        report(network, detail, hint)
    });
    let preferred = container.preferred_network.as_ref();
    let preferred = preferred.filter(|_| container.gateway != Gateway::Bridge).map(|network| {
        let detail = format!(
            "`{network}` has the highest `gw_priority` of `{name}`, but not the default route"
        );
        report(network, detail, "create the network with `-o gateway=weft`, or remove the option")
    });
    misnamed.chain(preferred).collect()
}

#[cfg(test)]
mod tests {
    use weft_agent_client::engine::settings::HOST_BINDING;
    use weft_agent_client::views::Code;

    use super::*;

    fn container(gateway: Gateway, host_ip: &str, listeners: &[&str]) -> ContainerSetup {
        let (host_ip, container_port) = (host_ip.parse().unwrap(), "53/tcp".parse().unwrap());
        ContainerSetup {
            name: "web".to_owned(),
            network: "blue".to_owned(),
            gateway,
            target: "172.18.0.2".parse().ok(),
            ports: vec![HostPort { host_ip, host_port: 8053, container_port }],
            port_requests: Vec::new(),
            listeners: Ok(listeners
                .iter()
                .map(|at| (Protocol::TCP, at.parse().unwrap()))
                .collect()),
            misnamed: Vec::new(),
            preferred_network: None,
        }
    }

    fn requests(all: &[(&str, &str)]) -> Vec<PortRequest> {
        let target = "53/tcp".parse().unwrap();
        all.iter().filter_map(|(ip, port)| PortRequest::parse(ip, port, target)).collect()
    }

    fn codes(container: &ContainerSetup, settings: &str) -> Vec<Code> {
        let checks = checks(container, &serde_json::from_str(settings).unwrap());
        checks.into_iter().filter_map(|check| check.code).collect()
    }

    #[test]
    fn a_server_must_listen_at_the_forwarded_address() {
        for (listeners, expected) in [
            (&["0.0.0.0:53"][..], &[][..]),
            (&["[::]:53"], &[]),
            (&["10.64.0.2:53", "172.18.0.2:53"], &[]),
            (&["10.64.0.2:53"], &[Code::ContainerPortMisbound]),
            (&["127.0.0.1:53"], &[Code::ContainerPortMisbound]),
            (&["127.0.0.11:53", "0.0.0.0:80"], &[Code::ContainerPortUnused]),
        ] {
            assert_eq!(codes(&container(Gateway::Bridge, "0.0.0.0", listeners), "{}"), expected);
        }
    }

    #[test]
    fn a_port_is_too_open_unless_the_user_has_named_its_address() {
        let loopback = format!(
            r#"{{"default-network-opts": {{"bridge": {{"{HOST_BINDING}": "127.0.0.1"}}}}}}"#
        );
        for (settings, gateway, host_ip, warns) in [
            (&*loopback, Gateway::Bridge, "0.0.0.0", true),
            (&loopback, Gateway::Weft, "::", true),
            (&loopback, Gateway::Bridge, "192.0.2.1", false),
            (&loopback, Gateway::Other, "0.0.0.0", false),
            (r#"{"iptables": false}"#, Gateway::Weft, "0.0.0.0", true),
            (r#"{"iptables": false}"#, Gateway::Weft, "::", false),
            (r#"{"iptables": false}"#, Gateway::Bridge, "0.0.0.0", false),
        ] {
            let mut container = container(gateway, host_ip, &["0.0.0.0:53"]);
            let expected = Vec::from_iter(warns.then_some(Code::ContainerPortTooOpen));
            assert_eq!(codes(&container, settings), expected, "{settings} {gateway:?} {host_ip}");
            container.port_requests = requests(&[("0.0.0.0", "8053")]);
            assert_eq!(codes(&container, settings), []);
        }
    }

    #[test]
    fn a_public_port_does_not_hide_another_host_port_of_the_same_server() {
        for (all, is_implied) in [
            (&[("0.0.0.0", "53"), ("", "8053")][..], true),
            (&[("0.0.0.0", ""), ("", "8053")], true),
            (&[("0.0.0.0", "8053"), ("", "")], false),
            (&[("0.0.0.0", "8000-8100")], false),
            (&[("0.0.0.0", "")], false),
        ] {
            let mut container = container(Gateway::Weft, "0.0.0.0", &["0.0.0.0:53"]);
            container.port_requests = requests(all);
            let expected = Vec::from_iter(is_implied.then_some(Code::ContainerPortTooOpen));
            assert_eq!(codes(&container, r#"{"iptables": false}"#), expected, "{all:?}");
            assert_eq!(unchecked(&container).is_some(), is_implied, "{all:?}");
        }
    }

    #[test]
    fn unreadable_sockets_are_not_reported_as_an_unused_port() {
        let mut container = container(Gateway::Bridge, "0.0.0.0", &[]);
        container.listeners = Err("permission denied".to_owned());
        assert_eq!(codes(&container, "{}"), [Code::ContainerListenersUnreadable]);
    }
}
