//! Derives this host's forwarding state from the records of exposed networks and published
//! services, the cluster members and the service backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weft_api::access::{PortMapping, Publication};
use weft_api::cidr::unspecified;
use weft_api::mesh::is_mesh_address;
use weft_api::ranking::Ranking;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_names::TASKS;
use weft_planner::access::{Access, NetworkAccess, PublishedService};

use super::declarations::{self, Declarer};
use super::port_conflicts::remove_losers;
use super::requesters::{Origin, Requesters};
use super::{Published, Revision, exposures, lost_ports, published, revision, service_of};
use crate::catalog::{Catalog, Container, select_backends};
use crate::state::State;
use crate::{conflicts, mesh};

/// The state from which [`desired`] has derived its result.
#[derive(Debug)]
pub struct Source {
    /// The records, and the number of peers whose declarations have yet to arrive.
    revision: (Revision, usize),
    catalog: Catalog,
    attachments: Vec<NetworkId>,
}

impl Source {
    /// Takes a snapshot.
    pub fn of(state: &State) -> Self {
        let (catalog, attachments) = (state.catalog().clone(), state.own_attachments());
        Self { revision: (revision(state), state.tracker.restored_count()), catalog, attachments }
    }

    /// Returns a new snapshot, unless a change since this one may affect the result `derived`.
    pub fn advance(self, state: &State, derived: &Access) -> Option<Self> {
        let new = Self::of(state);
        let is_affected = |id: NetworkId| {
            let Some(access) = derived.networks.get(&id).filter(|it| it.forwards()) else {
                return false;
            };
            let (before, now) = (self.catalog.network(id), new.catalog.network(id));
            let published: SortedSet<_> =
                access.published.keys().map(|it| service_of(it)).collect();
            let changed = now.changed_since(&before).into_iter();
            let changed = changed.flat_map(|id| [before.record(id), now.record(id)]).flatten();
            let mut names = changed.flat_map(|it| &it.names).map(|it| it.to_ascii_lowercase());
            access.is_exposed
                || names.any(|it| published.contains(it.strip_prefix(TASKS).unwrap_or(&it)))
                || published
                    .iter()
                    .any(|name| before.services_named(name) != now.services_named(name))
        };
        let is_same = (self.revision, &self.attachments) == (new.revision, &new.attachments)
            && self.catalog.is_complete() == new.catalog.is_complete()
            && !super::waiting::follows_attachments(state)
            && !new.catalog.changed_networks(&self.catalog).into_iter().any(is_affected);
        is_same.then_some(new)
    }
}

/// Returns the forwarding state that the data path planner must set up on this host.
pub fn desired(state: &State) -> Access {
    let mut networks: BTreeMap<NetworkId, NetworkAccess> = BTreeMap::new();
    let peers = state.members().filter(|one| one.id != state.id() && !one.state.is_gone());
    let peers: BTreeMap<_, _> = peers.map(|member| (member.id, member.addr.ip())).collect();
    for ((network, host), exposure) in exposures(state) {
        let access = networks.entry(network).or_default();
        if let Some(address) = peers.get(&host) {
            access.hosts.insert(host, *address);
            access.kubernetes_nodes.extend(exposure.kubernetes.then_some(host));
        } else {
            (access.is_exposed, access.is_kubernetes) = (true, exposure.kubernetes);
        }
    }
    let mut services = published(state);
    let exposed = networks.iter().filter(|(_, access)| access.is_exposed).map(|(id, _)| *id);
    let wanted: SortedSet<_> = exposed.chain(services.keys().map(|(id, _)| *id)).collect();
    for network in &wanted {
        let definition = state.definition(*network);
        if !conflicts::can_forward(state, *network, |id| wanted.contains(&id))
            || definition.is_some_and(|it| mesh::is_unusable(state, it))
        {
            networks.remove(network);
            services.retain(|(id, _), _| id != network);
        }
    }
    remove_losers(&mut services);
    for (key, record) in &services {
        let access = networks.entry(key.0).or_default();
        access.hosts.clone_from(&peers);
        let closed = lost_ports::closed(state, key, record);
        let service = access.published.entry(key.1.clone()).or_default();
        service.publication.clone_from(&record.publication);
        service.publication.ports.retain(|port| !closed.contains(port));
    }
    for (id, access) in networks.iter_mut().filter(|(_, access)| access.forwards()) {
        if state.definition(*id).is_some_and(|it| !mesh::can_carry(it)) {
            access.hosts.retain(|_, address| !is_mesh_address(*address));
        }
        add_backends(state, *id, &services, access);
    }
    let mut access = Access::default();
    (access.node, access.networks) = (state.id(), networks);
    access
}

fn add_backends(
    state: &State,
    id: NetworkId,
    records: &SortedMap<(NetworkId, String), Published>,
    access: &mut NetworkAccess,
) {
    let (network, declarers) = (state.catalog().network(id), declarations::of_network(state, id));
    let mut virtual_ips: SortedMap<String, BTreeSet<IpAddr>> = SortedMap::new();
    let published: SortedSet<_> = access.published.keys().map(|key| service_of(key)).collect();
    for service in published.into_iter().flat_map(|name| network.services_named(name)) {
        virtual_ips.entry(service.name.name.clone()).or_default().extend(&service.addresses);
    }
    let names = access.published.keys().map(|key| (service_of(key).to_owned(), Vec::new()));
    let mut named: SortedMap<String, Vec<(EndpointId, &Container, Origin)>> = names.collect();
    for (endpoint, container @ Container { names, .. }) in network.containers() {
        let mut is_forwarded = access.is_exposed;
        for name in names {
            let Some(all) = named.get_mut(&name.to_ascii_lowercase()) else { continue };
            all.push((endpoint, container, Origin::of(container, name)));
            is_forwarded = true;
        }
        if is_forwarded && container.keeps_udp_flows() {
            access.keeping_udp_flows.extend(&container.addresses);
        }
        if let Some(service) = names.iter().find_map(|name| name.strip_prefix(TASKS)) {
            virtual_ips
                .entry(service.to_ascii_lowercase())
                .or_default()
                .extend(container.virtual_ips());
        }
    }
    for (key, service) in &mut access.published {
        let (name, record) = (service_of(key), &records[&(id, key.clone())]);
        let requesters = Requesters::of(state, (id, name), record, &declarers);
        let mut allowed = Vec::new();
        for &(endpoint, container, origin) in named[name].iter().filter(|it| !it.1.is_standby()) {
            let is_allowed =
                requesters.as_ref().is_none_or(|it| it.contains(endpoint, container, &origin));
            if is_allowed {
                allowed.push(container);
            }
            if is_allowed || requesters.as_ref().is_some_and(|it| it.may_be_replaced(&origin)) {
                service.containers.extend(&container.addresses);
            }
        }
        let addresses = virtual_ips.get(name).into_iter().flatten();
        retain_best(&mut allowed, &addresses.clone().copied().collect());
        let backends = backends_by_virtual_ip(state.id(), allowed.into_iter());
        service.backends.extend(addresses.filter_map(|ip| backends.get(ip)).flatten());
        let own = Vec::from_iter(declarers.iter().filter(|one| one.declaration.service == name));
        let requested = own.iter().flat_map(|one| &one.declaration.publication);
        let ports = record.checked_ports(requested.flat_map(|it| &it.ports));
        for port in ports.iter().filter(|port| !port.is_udp) {
            let at = |ip| SocketAddr::new(port.address.unwrap_or(unspecified(ip)), port.port);
            let ips = named[name].iter().flat_map(|(_, container, _)| &container.addresses);
            service.checked_ports.extend(ips.map(|&ip| (at(ip), (ip, port.target).into())));
        }
        let labels = match_targets(state, id, &own, service);
        // A rollback can leave only backends with other targets. Policies check those too.
        use_common_targets(&mut service.publication, &requesters.and(labels).unwrap_or_default());
    }
    if access.is_exposed {
        let backends = backends_by_virtual_ip(state.id(), network.containers().map(|(_, one)| one));
        let addresses = |(ip, all): (_, BTreeMap<_, _>)| (ip, all.into_keys().collect());
        access.virtual_ips = backends.into_iter().map(addresses).collect();
    }
}

/// Keeps the best backends of all `virtual_ips` together. Projects that share a port have separate
/// virtual IPs, and one project's last resort must get no connections while another project works.
fn retain_best(containers: &mut Vec<&Container>, virtual_ips: &BTreeSet<IpAddr>) {
    let serves = |one: &Container| one.virtual_ips().any(|ip| virtual_ips.contains(&ip));
    let backends = containers.iter().filter(|one| serves(one));
    let ranking = Ranking::of(&mut backends.map(|one| (one.node, one.state())));
    containers.retain(|one| !serves(one) || ranking.selects(one.state()));
}

/// Holds back, as replacements, the backends whose labels name none of the published target ports,
/// unless no backend would remain. Returns the remaining backends' labels, if each has one.
fn match_targets<'d>(
    state: &State,
    network: NetworkId,
    declarers: &[&'d Declarer],
    PublishedService { publication, backends, awaits_replacement, .. }: &mut PublishedService,
) -> Option<Vec<&'d Publication>> {
    let mut labels = BTreeMap::new();
    for one in declarers.iter().rev() {
        let container = state.catalog().container(network, one.endpoint);
        let ips = container.into_iter().flat_map(|it| &it.addresses);
        labels.extend(ips.filter_map(|ip| Some(*ip).zip(one.declaration.publication.as_ref())));
    }
    let is_target = |own: &PortMapping| publication.ports.iter().any(|it| it.target == own.target);
    let listens = |ip: &IpAddr| labels.get(ip).is_none_or(|own| own.ports.iter().any(is_target));
    *awaits_replacement = backends.keys().any(listens) && !backends.keys().all(listens);
    backends.retain(|ip, _| !*awaits_replacement || listens(ip));
    backends.keys().map(|ip| labels.get(ip).copied()).collect()
}

/// Gives each port the target that all `labels` request for the same clients and host address.
fn use_common_targets(Publication { ports, from, .. }: &mut Publication, labels: &[&Publication]) {
    for new in labels.first().into_iter().flat_map(|first| &first.ports) {
        let is_common = labels.iter().all(|one| one.from == *from && one.ports.contains(new));
        let same = ports.iter_mut().filter(|it| it.overlaps(new) && it.address == new.address);
        same.filter(|_| is_common).for_each(|port| *port = *new);
    }
}

/// Returns the backends of each virtual IP, each with whether it runs on this host.
fn backends_by_virtual_ip<'c>(
    own: NodeId,
    containers: impl Iterator<Item = &'c Container> + Clone,
) -> SortedMap<IpAddr, BTreeMap<IpAddr, bool>> {
    let addresses = |(virtual_ip, all): (IpAddr, Vec<&Container>)| {
        let backends = all.into_iter().filter_map(|one| {
            let address = one.addresses.iter().find(|ip| ip.is_ipv4() == virtual_ip.is_ipv4())?;
            Some((*address, one.node == own))
        });
        (virtual_ip, backends.collect())
    };
    select_backends(containers).into_iter().map(addresses).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publication(port: &str, from: &str) -> Publication {
        let mut publication = Publication::default();
        publication.ports.push(port.parse().expect("a port mapping"));
        publication.from.push(from.parse().expect("a prefix"));
        publication
    }

    #[test]
    fn a_rollback_opens_only_a_target_that_every_remaining_label_requests() {
        const CLIENTS: &str = "10.0.0.0/8";
        let old = publication("8080:80", CLIENTS);
        let fewer_clients = publication("8080:80", "10.1.0.0/16");
        let one_address = publication("127.0.0.1:8080:80", CLIENTS);
        let other_target = publication("8080:82", CLIENTS);
        let other_protocol = publication("8080:80/udp", CLIENTS);
        let published_with = |labels: &[&Publication]| {
            let mut published = publication("8080:81", CLIENTS);
            use_common_targets(&mut published, labels);
            published
        };

        assert_eq!(published_with(&[&old, &old]), old);
        for other in [&fewer_clients, &one_address, &other_target, &other_protocol] {
            assert_eq!(published_with(&[&old, other]), publication("8080:81", CLIENTS));
            assert_eq!(published_with(&[other, &old]), publication("8080:81", CLIENTS));
        }
        for other in [&fewer_clients, &one_address, &other_protocol] {
            assert_eq!(published_with(&[other]), publication("8080:81", CLIENTS));
        }
    }
}
