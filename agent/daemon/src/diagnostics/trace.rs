//! `weft trace`: finds both ends, requests the observations of their hosts, and passes them to
//! [`weft_agent_diagnostics::trace`].

mod agent_state;
mod container;
mod dns;
pub(super) mod offline;
mod walk;

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_agent_diagnostics::peer_messages::{FarEnd, PathRequest};
use weft_agent_diagnostics::trace::report::{HostResult, apart, is_hasty, report};
use weft_api::control::{
    ContainerQuery, ContainerResource, ControlError, TraceEnd, TraceReport, TraceRequest,
};
use weft_api::definition::Subnet;
use weft_api::{Definition, EndpointId};
use weft_node::Node;
use weft_node::endpoints::Endpoint;

use crate::control::{Answer, EndpointRef, ErrorKind};
use crate::diagnostics::Diagnostics;
use crate::discovery::Services;

/// Length of a short id, as lists print it. A shorter hex string may be a name, such as `db`.
const SHORT_ID: usize = 8;

/// The resolution of a source or destination argument.
enum Resolved {
    /// One entry per container and network. Several containers may share a name.
    Containers(Vec<ContainerResource>),
    /// An address outside the overlay networks.
    Outside(IpAddr),
}

/// A source or destination: a container in a network, or an external address.
#[derive(Clone)]
enum End {
    Container(ContainerResource),
    Outside(IpAddr),
}

/// Both ends, with the addresses to trace.
struct Pair {
    from: End,
    to: End,
    from_addresses: Vec<IpAddr>,
    to_addresses: Vec<IpAddr>,
}

/// Whether two ends have a path between them.
enum Paired {
    Connected(Box<Pair>),
    Isolated(Box<TraceReport>),
}

impl Diagnostics {
    /// Traces a packet's path.
    pub(crate) async fn trace(&self, request: TraceRequest) -> Answer<TraceReport> {
        let (from, to) = (self.find_end(&request.from).await?, self.find_end(&request.to).await?);
        let Pair { from, to, from_addresses, to_addresses } = match pair(&request, from, to)? {
            Paired::Connected(pair) => *pair,
            Paired::Isolated(report) => return Ok(*report),
        };
        // If the destination is given by name, test its DNS resolution too.
        let is_name = |one: &ContainerResource| {
            let called = |name: &String| {
                request.to.eq_ignore_ascii_case(name)
                    || request.to.eq_ignore_ascii_case(&format!("{name}.{}", one.network))
            };
            one.names.iter().any(called)
        };
        // Skip a service's name, which resolves to the virtual address.
        let name = match &to {
            End::Container(one) if is_name(one) && one.serves.is_empty() => {
                Some(request.to.clone())
            }
            End::Container(_) | End::Outside(_) => None,
        };
        let mut again = false;
        loop {
            let near = self.part((&from, &to), &to_addresses, name.clone(), again);
            let far = self.part((&to, &from), &from_addresses, None, again);
            let (near, far) = tokio::join!(near, far);
            let ends = (describe(&from, &from_addresses), describe(&to, &to_addresses));
            let report = report(ends.0, ends.1, near, far);
            if again || !is_hasty(&report) {
                return Ok(report);
            }
            again = true;
        }
    }

    /// Requests the observations of one end's host, which may be the local one.
    async fn part(
        &self,
        (own, other): (&End, &End),
        to: &[IpAddr],
        name: Option<String>,
        again: bool,
    ) -> HostResult {
        let End::Container(own) = own else { return HostResult::External };
        let far = match other {
            End::Container(other) => Some(FarEnd { endpoint: other.endpoint, node: other.node }),
            End::Outside(_) => None,
        };
        let question = PathRequest { endpoint: own.endpoint, far, to: to.to_vec(), name, again };
        self.ask_host(own.node, question).await
    }

    /// Fails if `text` names a service without a healthy backend.
    async fn refuse_unserved(&self, text: &str) -> Answer<()> {
        let mut meant = Services::new(self.controller.clone()).unserved().await?;
        meant.retain(|one| {
            one.name == text || text.parse().is_ok_and(|ip| one.addresses.contains(&ip))
        });
        weft_agent_diagnostics::doctor::unserved(&meant).map_or(Ok(()), |check| {
            Err(ControlError::not_found(check.detail).with_hint(check.hint.unwrap_or_default()))
        })
    }

    async fn find_end(&self, text: &str) -> Answer<Resolved> {
        let all = self.controller.list_containers(ContainerQuery::default()).await?;
        if let Ok(ip) = text.parse::<IpAddr>() {
            let has = |one: &&ContainerResource| one.addresses.contains(&ip);
            let found: Vec<_> = all.iter().filter(has).cloned().collect();
            if found.is_empty() {
                if let Some(one) = all.iter().find(|one| one.serves.contains(&ip)) {
                    let error =
                        format!("{ip} is a service's virtual address, not a single container");
                    let hint = format!("specify one of its backends, such as `{}`", one.name);
                    return Err(ControlError::invalid(error).with_hint(hint));
                }
                self.refuse_unserved(text).await?;
                let network = self.controller.node(move |node, _| unused_in(node, ip)).await?;
                return network.map_or(Ok(Resolved::Outside(ip)), |name| {
                    let error = format!("no known container has address {ip} in network `{name}`");
                    Err(ControlError::not_found(error).with_hint(NOT_FOUND_HINT))
                });
            }
            return Ok(Resolved::Containers(found));
        }
        let query = ContainerQuery { name: Some(text.to_owned()), ..ContainerQuery::default() };
        let called = self.controller.list_containers(query).await?;
        if !called.is_empty() {
            return Ok(Resolved::Containers(called));
        }
        self.refuse_unserved(text).await?;
        let begins = |id: EndpointId| text.len() >= SHORT_ID && id.to_string().starts_with(text);
        let begun: Vec<_> = all.iter().filter(|one| begins(one.endpoint)).cloned().collect();
        if !begun.is_empty() {
            return Ok(Resolved::Containers(begun));
        }
        // An endpoint without a container is in no replicated table, so search the local ones.
        let unknown = || {
            let error = format!("no container named `{text}` on this or any other host");
            ControlError::not_found(error).with_hint(NOT_FOUND_HINT)
        };
        if text.len() < SHORT_ID && text.chars().all(|c| c.is_ascii_hexdigit()) {
            let name = text.to_owned();
            let is_called = move |one: &Endpoint| one.name == name || one.called() == name;
            if !self.controller.endpoints(move |all| all.all().any(is_called)).await? {
                return Err(unknown());
            }
        }
        match self.controller.find_endpoint(None, &EndpointRef::new(text)).await {
            Ok(endpoint) => {
                self.controller
                    .node(move |node, _| Resolved::Containers(vec![own(node, &endpoint)]))
                    .await
            }
            Err(error) if error.kind == ErrorKind::NotFound => Err(unknown()),
            Err(error) => Err(error),
        }
    }
}

/// Selects the two ends from the candidates that the request's arguments match.
fn pair(request: &TraceRequest, from: Resolved, to: Resolved) -> Answer<Paired> {
    let only: BTreeSet<IpAddr> =
        [&request.from, &request.to].iter().filter_map(|text| text.parse().ok()).collect();
    let (from, to) = match (from, to) {
        (Resolved::Outside(_), Resolved::Outside(_)) => {
            let error = "neither source nor destination is a container on a Weft network";
            return Err(ControlError::invalid(error).with_hint(NOT_FOUND_HINT));
        }
        (Resolved::Containers(from), Resolved::Containers(to)) => {
            let pair = from.iter().flat_map(|one| to.iter().map(move |other| (one, other)));
            let same = |(one, other): &(&ContainerResource, &ContainerResource)| {
                one.network_id == other.network_id
            };
            let pairs: Vec<_> = pair.filter(same).collect();
            let Some(pair) = pairs.first() else {
                let (one, other) = (single(&request.from, &from)?, single(&request.to, &to)?);
                return Ok(Paired::Isolated(Box::new(apart(end(&one, &[]), end(&other, &[])))));
            };
            single(&request.from, pairs.iter().map(|(one, _)| *one))?;
            single(&request.to, pairs.iter().map(|(_, other)| *other))?;
            if pair.0.endpoint == pair.1.endpoint {
                let error =
                    format!("`{}` and `{}` are the same container", request.from, request.to);
                return Err(ControlError::invalid(error));
            }
            (End::Container(pair.0.clone()), End::Container(pair.1.clone()))
        }
        (Resolved::Containers(from), Resolved::Outside(to)) => {
            (End::Container(single(&request.from, &from)?), End::Outside(to))
        }
        (Resolved::Outside(from), Resolved::Containers(to)) => {
            (End::Outside(from), End::Container(single(&request.to, &to)?))
        }
    };
    let (from_addresses, to_addresses) = common(&from, &to, &only);
    if to_addresses.is_empty() {
        let error = format!("`{}` and `{}` have no IP version in common", request.from, request.to);
        return Err(ControlError::invalid(error)
            .with_hint("give the container an address of the other IP version too (`--ipv6`)"));
    }
    Ok(Paired::Connected(Box::new(Pair { from, to, from_addresses, to_addresses })))
}

/// Describes a local endpoint.
fn own(node: &Node, endpoint: &Endpoint) -> ContainerResource {
    ContainerResource {
        name: endpoint.called(),
        names: endpoint.hostnames(),
        network: endpoint.network_name.clone(),
        network_id: endpoint.network,
        endpoint: endpoint.id,
        host: node.member_name(node.id()),
        node: node.id(),
        addresses: endpoint.addresses().map(|address| address.ip()).collect(),
        since_s: None,
        serves: Vec::new(),
    }
}

/// Returns the network whose subnet contains `ip`, unless containers may add addresses there.
fn unused_in(node: &Node, ip: IpAddr) -> Option<String> {
    let is_of = |subnet: &Subnet| subnet.pool.contains(ip) && subnet.gateway != Some(ip);
    let floats = |one: &Definition| one.is_multicast() || one.is_floating();
    let found = node.db().definitions().find(|one| one.subnets.iter().any(is_of));
    found.filter(|one| !floats(one)).map(|one| one.name.clone())
}

/// The hint for an unknown source or destination.
const NOT_FOUND_HINT: &str = "\
    `weft ps` lists the containers in this node's networks, and `weft events` shows removed \
    ones; specify an external host by IP address";

/// Returns the only container that `text` matches.
fn single<'c>(
    text: &str,
    found: impl IntoIterator<Item = &'c ContainerResource>,
) -> Answer<ContainerResource> {
    let mut found = found.into_iter();
    let first = found.next().expect("there is at least one match");
    // One container may be in several networks.
    let other = found.find(|other| (other.node, &other.name) != (first.node, &first.name));
    let Some(other) = other else { return Ok(first.clone()) };
    let shown = |one: &ContainerResource| {
        format!(
            "{} on `{}`",
            one.addresses.first().map_or_else(String::new, ToString::to_string),
            one.host
        )
    };
    let error = format!("`{text}` is ambiguous: {}, {}", shown(first), shown(other));
    Err(ControlError::conflict(error).with_hint("specify the container by IP address"))
}

/// Returns both ends' addresses in the families that they share. An address given as an argument
/// restricts the trace to its family.
fn common(from: &End, to: &End, only: &BTreeSet<IpAddr>) -> (Vec<IpAddr>, Vec<IpAddr>) {
    let all = |end: &End| match end {
        End::Container(one) => one.addresses.clone(),
        End::Outside(ip) => vec![*ip],
    };
    let (from, to) = (all(from), all(to));
    let wanted = |ip: &IpAddr, others: &[IpAddr]| {
        let of_both = others.iter().any(|other| other.is_ipv4() == ip.is_ipv4());
        of_both && (only.is_empty() || only.iter().any(|one| one.is_ipv4() == ip.is_ipv4()))
    };
    let kept = |its: &[IpAddr], others: &[IpAddr]| {
        its.iter().filter(|ip| wanted(ip, others)).copied().collect()
    };
    (kept(&from, &to), kept(&to, &from))
}

fn describe(of: &End, addresses: &[IpAddr]) -> TraceEnd {
    match of {
        End::Container(one) => end(one, addresses),
        End::Outside(ip) => TraceEnd {
            name: ip.to_string(),
            addresses: vec![*ip],
            host: None,
            network: None,
            endpoint: None,
        },
    }
}

fn end(one: &ContainerResource, addresses: &[IpAddr]) -> TraceEnd {
    let addresses = if addresses.is_empty() { &one.addresses } else { addresses };
    TraceEnd {
        name: one.name.clone(),
        addresses: addresses.to_vec(),
        host: Some(one.host.clone()),
        network: Some(one.network.clone()),
        endpoint: Some(one.endpoint),
    }
}
