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

/// Characters of an id that stand for it, as lists show them. Fewer may be a name, such as `db`.
const SHORT_ID: usize = 8;

/// What a text means.
enum Found {
    /// The container in each of its networks; of one name there may be several.
    Containers(Vec<ContainerResource>),
    /// Nothing of the networks.
    Outside(IpAddr),
}

/// One end: a container in a network, or an address outside.
#[derive(Clone)]
enum End {
    Container(ContainerResource),
    Outside(IpAddr),
}

/// Two ends, with those of their addresses that count.
struct Pair {
    from: End,
    to: End,
    from_addresses: Vec<IpAddr>,
    to_addresses: Vec<IpAddr>,
}

/// Whether there is a way between two ends.
enum Paired {
    Together(Box<Pair>),
    Apart(Box<TraceReport>),
}

impl Diagnostics {
    /// Follows the way of a packet.
    pub(crate) async fn trace(&self, request: TraceRequest) -> Answer<TraceReport> {
        let (from, to) = (self.find_end(&request.from).await?, self.find_end(&request.to).await?);
        let Pair { from, to, from_addresses, to_addresses } = match pair(&request, from, to)? {
            Paired::Together(pair) => *pair,
            Paired::Apart(report) => return Ok(*report),
        };
        // A program looks for the other end first, where it knows it by a name.
        let is_name = |one: &ContainerResource| {
            let called = |name: &String| {
                request.to.eq_ignore_ascii_case(name)
                    || request.to.eq_ignore_ascii_case(&format!("{name}.{}", one.network))
            };
            one.names.iter().any(called)
        };
        // That of a service means the service's address.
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

    /// Asks the host of one end, which may be this one.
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

    /// Says so where a text means a service that leads nowhere.
    async fn refuse_unserved(&self, text: &str) -> Answer<()> {
        let mut meant = Services::new(self.controller.clone()).unserved().await?;
        meant.retain(|one| {
            one.name == text || text.parse().is_ok_and(|ip| one.addresses.contains(&ip))
        });
        weft_agent_diagnostics::doctor::unserved(&meant).map_or(Ok(()), |check| {
            Err(ControlError::not_found(check.detail).with_hint(check.hint.unwrap_or_default()))
        })
    }

    async fn find_end(&self, text: &str) -> Answer<Found> {
        let all = self.controller.list_containers(ContainerQuery::default()).await?;
        if let Ok(ip) = text.parse::<IpAddr>() {
            let has = |one: &&ContainerResource| one.addresses.contains(&ip);
            let found: Vec<_> = all.iter().filter(has).cloned().collect();
            if found.is_empty() {
                if let Some(one) = all.iter().find(|one| one.serves.contains(&ip)) {
                    let error = format!("{ip} is a service's address, which leads to several");
                    let hint = format!("name a container behind it, such as `{}`", one.name);
                    return Err(ControlError::invalid(error).with_hint(hint));
                }
                self.refuse_unserved(text).await?;
                let network = self.controller.node(move |node, _| unused_in(node, ip)).await?;
                return network.map_or(Ok(Found::Outside(ip)), |name| {
                    let error = format!("no container that this host knows has {ip} in `{name}`");
                    Err(ControlError::not_found(error).with_hint(KNOWN))
                });
            }
            return Ok(Found::Containers(found));
        }
        let query = ContainerQuery { name: Some(text.to_owned()), ..ContainerQuery::default() };
        let called = self.controller.list_containers(query).await?;
        if !called.is_empty() {
            return Ok(Found::Containers(called));
        }
        self.refuse_unserved(text).await?;
        let begins = |id: EndpointId| text.len() >= SHORT_ID && id.to_string().starts_with(text);
        let begun: Vec<_> = all.iter().filter(|one| begins(one.endpoint)).cloned().collect();
        if !begun.is_empty() {
            return Ok(Found::Containers(begun));
        }
        // One that is in no container stands in no table.
        let unknown = || {
            let error = format!("nothing is called `{text}`, here or on other hosts");
            ControlError::not_found(error).with_hint(KNOWN)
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
                    .node(move |node, _| Found::Containers(vec![own(node, &endpoint)]))
                    .await
            }
            Err(error) if error.kind == ErrorKind::NotFound => Err(unknown()),
            Err(error) => Err(error),
        }
    }
}

/// Finds the two ends among all that the words of a request may mean.
fn pair(request: &TraceRequest, from: Found, to: Found) -> Answer<Paired> {
    let only: BTreeSet<IpAddr> =
        [&request.from, &request.to].iter().filter_map(|text| text.parse().ok()).collect();
    let (from, to) = match (from, to) {
        (Found::Outside(_), Found::Outside(_)) => {
            let error = "neither of the two is a container of the networks";
            return Err(ControlError::invalid(error).with_hint(KNOWN));
        }
        (Found::Containers(from), Found::Containers(to)) => {
            let pair = from.iter().flat_map(|one| to.iter().map(move |other| (one, other)));
            let same = |(one, other): &(&ContainerResource, &ContainerResource)| {
                one.network_id == other.network_id
            };
            let pairs: Vec<_> = pair.filter(same).collect();
            let Some(pair) = pairs.first() else {
                let (one, other) = (single(&request.from, &from)?, single(&request.to, &to)?);
                return Ok(Paired::Apart(Box::new(apart(end(&one, &[]), end(&other, &[])))));
            };
            single(&request.from, pairs.iter().map(|(one, _)| *one))?;
            single(&request.to, pairs.iter().map(|(_, other)| *other))?;
            if pair.0.endpoint == pair.1.endpoint {
                let error = format!("`{}` and `{}` are one container", request.from, request.to);
                return Err(ControlError::invalid(error));
            }
            (End::Container(pair.0.clone()), End::Container(pair.1.clone()))
        }
        (Found::Containers(from), Found::Outside(to)) => {
            (End::Container(single(&request.from, &from)?), End::Outside(to))
        }
        (Found::Outside(from), Found::Containers(to)) => {
            (End::Outside(from), End::Container(single(&request.to, &to)?))
        }
    };
    let (from_addresses, to_addresses) = common(&from, &to, &only);
    if to_addresses.is_empty() {
        let error = format!("`{}` and `{}` have no IP version in common", request.from, request.to);
        return Err(ControlError::invalid(error)
            .with_hint("give the container an address of the other one, too: `--ipv6`"));
    }
    Ok(Paired::Together(Box::new(Pair { from, to, from_addresses, to_addresses })))
}

/// Describes an endpoint of this host.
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

/// The network that an address is of, where only containers that were given one have some there.
fn unused_in(node: &Node, ip: IpAddr) -> Option<String> {
    let is_of = |subnet: &Subnet| subnet.pool.contains(ip) && subnet.gateway != Some(ip);
    let floats = |one: &Definition| one.is_multicast() || one.is_floating();
    let found = node.db().definitions().find(|one| one.subnets.iter().any(is_of));
    found.filter(|one| !floats(one)).map(|one| one.name.clone())
}

/// Where to find what can be named.
const KNOWN: &str = "`weft ps` lists the containers of the networks that this node takes part in, \
                     `weft events` those that ended; what is outside goes by its address";

/// Finds the one container that a text means.
fn single<'c>(
    text: &str,
    found: impl IntoIterator<Item = &'c ContainerResource>,
) -> Answer<ContainerResource> {
    let mut found = found.into_iter();
    let first = found.next().expect("something was found");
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
    let error = format!("`{text}` means several: {}, {}", shown(first), shown(other));
    Err(ControlError::conflict(error).with_hint("give the address of one"))
}

/// The addresses of both ends that count: those of families that both have, and of an address that
/// was given, its family alone.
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
