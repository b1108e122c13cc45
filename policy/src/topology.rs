//! The containers and hosts of a network, and how selectors match them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, Mac, NodeId};

use crate::labels::{LabelValue, Labels};
use crate::policy::Rule;
use crate::selector::Selector;

/// The prefix of the DNS name that lists the tasks of a Swarm service.
const TASKS: &str = "tasks.";
/// Docker gives each container a DNS name with this many digits of its id.
const SHORT_ID_DIGITS: usize = 12;
const COMPOSE_SERVICE: &str = "com.docker.compose.service";
const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";

/// What selectors know about a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The DNS names, in lower case. The first is the container's own name. An entry with a leading
    /// dot is no name, but an optional suffix of all names.
    pub names: Vec<String>,
    /// The labels.
    pub labels: Labels,
}

impl Identity {
    /// Lists the names that `service:` matches, with and without the network's suffix.
    pub fn service_names(&self) -> impl Iterator<Item = String> {
        let suffix = self.names.iter().find(|name| name.starts_with('.'));
        let names = self.names.iter().filter(|name| !name.starts_with('.'));
        names.clone().cloned().chain(names.filter_map(move |name| Some(name.clone() + suffix?)))
    }

    /// Matches a selector with the known names and labels. An image's label and a host name only
    /// match with `Maybe`.
    pub(crate) fn matches(&self, selector: &Selector) -> Match {
        if let Selector::Label { key, values } = selector {
            return self.labels.matches(key, values);
        }
        let prefix = selector.prefix();
        let Selector::Service(name) = selector else {
            let is_named = self.names.first().is_some_and(|own| match prefix {
                Some(prefix) => own.starts_with(prefix),
                None => matches!(selector, Selector::Name(it) if it == own),
            });
            return if is_named { Match::Yes } else { Match::No };
        };
        let suffix = self.names.iter().find(|name| name.starts_with('.'));
        let short = suffix.and_then(|suffix| name.strip_suffix(suffix.as_str()));
        let own = self.names.iter().filter(|own| !own.starts_with('.'));
        let own = own.filter(|own| match prefix {
            Some(prefix) => has_prefix(own, prefix),
            None => *own == name || Some(own.as_str()) == short,
        });
        let found =
            own.map(|own| if self.labels.is_host_name(own) { Match::Maybe } else { Match::Yes });
        found.max().unwrap_or(Match::No)
    }
}

/// Ignores the names that Docker generates. Otherwise `service:db*` would match one container in
/// 256 by its id, and `service:task*` would match every task.
fn has_prefix(name: &str, prefix: &str) -> bool {
    let is_id = name.len() == SHORT_ID_DIGITS && name.bytes().all(|it| it.is_ascii_hexdigit());
    name.starts_with(prefix) && !is_id && name.starts_with(TASKS) == prefix.starts_with(TASKS)
}

/// A container in the network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The container's endpoint.
    pub endpoint: EndpointId,
    /// The node that runs the container.
    pub node: NodeId,
    /// The display name.
    pub name: String,
    /// The MAC address, by which the data path recognises the container.
    pub mac: Mac,
    /// The allocated addresses.
    pub addresses: Vec<IpAddr>,
    /// `None` until the engine has reported the container, and on a node that cannot enforce.
    pub identity: Option<Identity>,
}

impl Member {
    /// Returns the container as one end of a connection.
    pub fn party(&self) -> Party {
        let ranges = self.addresses.iter().copied().map(IpNetwork::from).collect();
        Party { zone: Zone::Container, identity: self.identity.clone(), ranges, is_exact: true }
    }
}

/// Where an end of a connection is. The numbers are part of the data path's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Zone {
    /// In the network.
    Container = 1,
    /// On a node's host.
    Host = 2,
    /// Anywhere else.
    Outside = 3,
}

/// Whether a selector matches. An allow rule needs `Yes`; `Maybe` suffices to deny or to isolate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Match {
    No,
    Maybe,
    Yes,
}

/// One end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Party {
    pub(crate) zone: Zone,
    pub(crate) identity: Option<Identity>,
    /// If `is_exact`, the party's addresses. Otherwise the ranges in which they may be.
    pub(crate) ranges: Vec<IpNetwork>,
    pub(crate) is_exact: bool,
}

impl Party {
    pub(crate) fn is_unidentified(&self) -> bool {
        self.zone == Zone::Container && self.identity.is_none()
    }

    /// Whether the party is a task whose service's labels are unknown.
    pub(crate) fn has_unknown_labels(&self) -> bool {
        self.identity.as_ref().is_some_and(|identity| identity.labels.is_incomplete())
    }

    /// Whether the party is a container of which only some DNS names are known.
    pub(crate) fn has_unknown_names(&self) -> bool {
        self.identity.as_ref().is_some_and(|identity| identity.labels.has_too_many_names())
    }

    pub(crate) fn host_address(&self) -> Option<IpAddr> {
        self.ranges.first().filter(|_| self.zone == Zone::Host).map(IpNetwork::ip)
    }

    /// Lists the values that `same` compares for a label's key.
    pub(crate) fn shared_values(&self, key: &str) -> Vec<LabelValue> {
        self.identity.as_ref().map(|it| it.labels.shared_values(key)).unwrap_or_default()
    }

    /// Whether both parties have the same value of a label.
    pub(crate) fn matches_same(&self, other: &Self, key: &str) -> Match {
        let others = other.shared_values(key);
        if self.shared_values(key).iter().any(|own| others.iter().any(|it| own.matches(it))) {
            return Match::Yes;
        }
        let both = self.identity.as_ref().zip(other.identity.as_ref());
        let is_untrusted =
            both.is_some_and(|(a, b)| a.labels.shares_untrusted_value(&b.labels, key));
        if is_untrusted { Match::Maybe } else { Match::No }
    }

    pub(crate) fn matches_client(&self, rule: &Rule) -> Match {
        self.matches_end(&rule.from, &rule.except_from)
    }

    /// Matches one end of a rule.
    pub(crate) fn matches_end(&self, selected: &[Selector], excepted: &[Selector]) -> Match {
        let remains = match self.matches_any(excepted) {
            Match::No => Match::Yes,
            Match::Maybe => Match::Maybe,
            Match::Yes => Match::No,
        };
        self.matches_any(selected).min(remains)
    }

    pub(crate) fn matches(&self, selector: &Selector) -> Match {
        let is = |holds| if holds { Match::Yes } else { Match::No };
        match selector {
            Selector::All => Match::Yes,
            Selector::Containers => is(self.zone == Zone::Container),
            Selector::Host => is(self.zone == Zone::Host),
            Selector::Outside => is(self.zone == Zone::Outside),
            Selector::Service(_) | Selector::Label { .. }
                if (selector.needs_manager() && self.has_unknown_labels())
                    || (matches!(selector, Selector::Service(_)) && self.has_unknown_names()) =>
            {
                let known = self.identity.as_ref().map(|identity| identity.matches(selector));
                known.unwrap_or(Match::No).max(Match::Maybe)
            }
            Selector::Name(_) | Selector::Service(_) | Selector::Label { .. } => {
                let unknown = is(self.zone == Zone::Container).min(Match::Maybe);
                self.identity.as_ref().map_or(unknown, |identity| identity.matches(selector))
            }
            Selector::Cidr(range) if self.is_exact => {
                is(self.ranges.iter().any(|own| covers(*range, *own)))
            }
            Selector::Cidr(range) => {
                let overlaps = |own: &IpNetwork| covers(*range, *own) || covers(*own, *range);
                is(self.ranges.iter().any(overlaps)).min(Match::Maybe)
            }
        }
    }

    pub(crate) fn matches_any(&self, selectors: &[Selector]) -> Match {
        selectors.iter().map(|selector| self.matches(selector)).max().unwrap_or(Match::No)
    }
}

pub(crate) fn covers(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.ip())
}

/// Everything besides the policies that verdicts depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// The network's subnets.
    pub pools: Vec<IpNetwork>,
    /// The addresses that `host` matches.
    pub hosts: BTreeSet<IpAddr>,
    /// The containers.
    pub members: Vec<Member>,
    /// The names of the network's Weft services.
    pub services: BTreeSet<String>,
}

impl Topology {
    /// Returns the container with this address.
    pub fn member_at(&self, address: IpAddr) -> Option<&Member> {
        self.members.iter().find(|member| member.addresses.contains(&address))
    }

    /// Whether a selector matches some container by an image's label or by a host name.
    pub fn has_untrusted_match(&self, selector: &Selector) -> bool {
        let mut identities = self.members.iter().filter_map(|member| member.identity.as_ref());
        identities.any(|identity| identity.matches(selector) == Match::Maybe)
    }

    /// Returns the party with this address.
    pub fn party_at(&self, address: IpAddr) -> Party {
        self.member_at(address).map_or_else(|| self.range(address.into()), Member::party)
    }

    /// Returns where a range of addresses is.
    pub fn zone_of(&self, range: IpNetwork) -> Zone {
        if range == range.ip().into() && self.hosts.contains(&range.ip()) {
            Zone::Host
        } else if self.pools.iter().any(|pool| covers(*pool, range)) {
            Zone::Container
        } else {
            Zone::Outside
        }
    }

    /// Returns the party for the addresses of a range that no known container has.
    pub(crate) fn range(&self, range: IpNetwork) -> Party {
        Party { zone: self.zone_of(range), identity: None, ranges: vec![range], is_exact: true }
    }

    /// Returns the party that may be any container, such as the receivers of a broadcast.
    pub(crate) fn any_container(&self) -> Party {
        Party { zone: Zone::Container, identity: None, ranges: self.pools.clone(), is_exact: false }
    }

    /// Returns the party for the clients of Swarm's routing mesh, whose addresses are unknown.
    pub(crate) fn mesh_client(&self) -> Party {
        self.range(IpNetwork::new(Ipv4Addr::UNSPECIFIED.into(), 0).expect("a valid length"))
    }

    /// Returns what a selector stands for besides running containers, with names for messages. For
    /// a selector of containers, that is one that has only what the selector asks for.
    pub(crate) fn other_parties(&self, selector: &Selector) -> Vec<(String, Party)> {
        let bare = |zone, identity| Party { zone, identity, ranges: Vec::new(), is_exact: true };
        let container = |names: &[&str], labels| {
            let names = names.iter().map(ToString::to_string).collect();
            bare(Zone::Container, Some(Identity { names, labels }))
        };
        let hosts = || self.hosts.iter().map(|ip| ("host".to_owned(), self.range((*ip).into())));
        let imagined = match selector {
            Selector::All => {
                return hosts().chain(self.other_parties(&Selector::Outside)).collect();
            }
            Selector::Host => return hosts().collect(),
            Selector::Outside => bare(Zone::Outside, None),
            Selector::Cidr(range) => self.range(*range),
            Selector::Containers => container(&[], Labels::default()),
            Selector::Name(name) => container(&[name], Labels::default()),
            Selector::Service(name) => container(&["", name], Labels::default()),
            Selector::Label { key, values } => {
                // An empty value would never match under `same`.
                let value = values.first().map_or("any value", String::as_str);
                container(&[], Labels::of([(key.as_str(), value)]).unwrap_or_default())
            }
        };
        vec![(selector.to_string(), imagined)]
    }

    /// Returns the selector that still matches a container's replacement: its Swarm, Compose or
    /// Weft service, or else its name. Returns `None` for an unidentified container.
    pub fn selector_of(&self, member: &Member) -> Option<Selector> {
        let Identity { names, labels } = member.identity.as_ref()?;
        if let Some(service) = service_of_job(&member.name, labels) {
            let (key, values) = (COMPOSE_SERVICE.to_owned(), [service.to_owned()].into());
            return Some(Selector::Label { key, values });
        }
        // No allow rule matches a host name, and an alias must not become a prefix.
        let names = names.iter().filter(|it| !labels.is_host_name(it) && !it.ends_with('*'));
        let names = Vec::from_iter(names.cloned());
        let mut all = names.iter().map(String::as_str);
        let swarm = all.clone().find_map(|name| name.strip_prefix(TASKS));
        let compose =
            || names.iter().map(String::as_str).find(|n| labels.has_trusted(COMPOSE_SERVICE, n));
        let service = swarm.or_else(compose).or_else(|| all.find(|n| self.services.contains(*n)));
        // Pods of different Kubernetes namespaces differ only in their qualified names.
        let is_qualified = |name: &&String| {
            name.strip_prefix(names[0].as_str()).is_some_and(|rest| rest.starts_with('.'))
        };
        let service = service.or_else(|| names.iter().find(is_qualified).map(String::as_str));
        let service = service.map(|name| Selector::Service(name.to_owned()));
        service.or_else(|| names.first().cloned().map(Selector::Name))
    }
}

/// Returns the Compose service of a container of `docker compose run`. That container lacks the
/// service's DNS name, and each run has another name: `PROJECT-SERVICE-run-ID`, with `_` in
/// Compose 1.
fn service_of_job<'a>(name: &'a str, labels: &Labels) -> Option<&'a str> {
    let (stem, _) = name.rsplit_once(['-', '_']).filter(|_| labels.has(COMPOSE_ONE_OFF, "True"))?;
    let stem = stem.strip_suffix("run")?.strip_suffix(['-', '_'])?;
    let mut suffixes = stem.match_indices(['-', '_']).map(|(at, _)| &stem[at + 1..]);
    suffixes.find(|service| labels.has_trusted(COMPOSE_SERVICE, service))
}
