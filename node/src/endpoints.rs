//! The state of this node's endpoints, and of the networks and addresses that container engines
//! such as Docker use on this node.
//!
//! An endpoint moves up from [`Stage`] to [`Stage`] when it is created, and down when it is deleted
//! or a step fails. The steps for endpoints are in `node/steps.rs`, and those for networks in
//! `node/usage.rs`.

mod addresses;
mod container;
mod engine;
mod lifecycle;
mod network;
mod operation;
mod record;

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::{EndpointId, Mac, NetworkId};
use weft_collections::{Shared, SortedMap, SortedSet};

pub use addresses::{AddressPlan, AddressRequest, FamilyPolicy};
pub use container::Container;
pub use engine::{
    AllocatedBy, AttachedFor, Choice, EgressProvider, EngineEndpoint, Hold, Reservation,
    ReservationState,
};
pub use lifecycle::{
    Answer, Call, CreateEndpoint, End, EndpointCommand, Leave, Place, Refusal, Reply, Stage,
};
pub use operation::{Done, Operation, OperationId, Outcome, SetupMode};
pub use record::{Endpoint, PlacedBy, Sandbox};

pub(crate) use lifecycle::{JoinTarget, Lifecycle, Step, Transition, Wait};
pub(crate) use network::{DriverState, Usage, User};

/// The key prefix of a network's [`UsedAddresses`].
pub(crate) const USED_ADDRESSES: &[u8] = b"used-addresses/";

/// The addresses that this node has assigned automatically to an engine, in the order of their
/// first use. Each has the name of its last container, if the engine sent one.
pub(crate) type UsedAddresses = Vec<(IpAddr, Option<String>)>;

/// This node's endpoints, the addresses and networks that container engines have reserved. A
/// clone is a snapshot.
#[derive(Debug, Clone, Default)]
pub struct Endpoints {
    by_id: Shared<SortedMap<EndpointId, Shared<Lifecycle>>>,
    /// The network and name of every endpoint.
    names: Shared<SortedSet<(NetworkId, String, EndpointId)>>,
    /// The cluster networks that local container engines use, keyed by the engine's own network id.
    holds: Shared<SortedMap<String, Hold>>,
    bookings: Shared<SortedMap<(NetworkId, IpAddr), Reservation>>,
    pub(crate) used_addresses: Shared<SortedMap<NetworkId, UsedAddresses>>,
    pub(crate) usages: Shared<SortedMap<NetworkId, Usage>>,
    /// The networks that this host forwards traffic into. The set is derived from the replicated
    /// records of exposed networks and published services.
    pub(crate) forwarded: Shared<BTreeSet<NetworkId>>,
    /// The highest revision of any endpoint so far.
    revision: u64,
    /// This node is leaving its cluster, so no endpoint can be created.
    pub(crate) is_closed: bool,
    /// State from a previous run has not been restored yet.
    pub(crate) is_from_before: bool,
}

impl Endpoints {
    pub(crate) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        let Self {
            by_id,
            names,
            holds,
            bookings,
            used_addresses,
            usages,
            forwarded,
            revision,
            is_closed,
            is_from_before,
        } = earlier;
        (self.revision, self.is_closed) == (*revision, *is_closed)
            && self.is_from_before == *is_from_before
            && self.by_id.is_unchanged_since(by_id)
            && self.names.is_unchanged_since(names)
            && self.holds.is_unchanged_since(holds)
            && self.bookings.is_unchanged_since(bookings)
            && self.used_addresses.is_unchanged_since(used_addresses)
            && self.usages.is_unchanged_since(usages)
            && self.forwarded.is_unchanged_since(forwarded)
    }

    /// Loads the records of a previous run. The drivers do not know of them yet.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub fn restore<'r>(
        records: impl IntoIterator<Item = (&'r [u8], &'r [u8])>,
    ) -> Result<Self, serde_json::Error> {
        let mut endpoints = Self::default();
        for (key, value) in records {
            if Endpoint::is_key(key) {
                let mut life = Lifecycle::new(serde_json::from_slice(value)?);
                life.stage = Stage::Addressed;
                life.is_persisted = true;
                // Assume that a third-party plugin holds resources for the endpoint, until a driver
                // operation shows otherwise.
                life.is_at_plugin = true;
                endpoints.insert(life);
            } else if key.starts_with(engine::HOLD) {
                endpoints.put_hold(serde_json::from_slice(value)?);
            } else if Reservation::is_key(key) {
                endpoints.put_reservation(serde_json::from_slice(value)?);
            } else if key.starts_with(USED_ADDRESSES) {
                let (network, used) = serde_json::from_slice(value)?;
                endpoints.used_addresses.insert(network, used);
            }
        }
        endpoints.is_from_before = !endpoints.by_id.is_empty() || !endpoints.holds.is_empty();
        Ok(endpoints)
    }

    /// Whether state from a previous run has yet to be restored.
    pub const fn is_from_before(&self) -> bool {
        self.is_from_before
    }

    /// Lists the endpoints that are being restored, or wait for a retry. The driver may not know
    /// them yet, so a repair would delete their devices.
    pub fn unrestored(&self) -> impl Iterator<Item = (NetworkId, EndpointId)> {
        let unrestored = self.by_id.values().filter(|life| {
            (life.stage < Stage::Made && life.endpoint.sandbox.is_some())
                || life.transition.as_ref().is_some_and(|it| it.taken == SetupMode::Again)
        });
        unrestored.map(|life| (life.endpoint.network, life.endpoint.id))
    }

    /// Whether no endpoint exists or is being created.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns an endpoint.
    pub fn get(&self, id: EndpointId) -> Option<&Endpoint> {
        self.by_id.get(&id).filter(|life| life.is_persisted).map(|life| &life.endpoint)
    }

    /// Returns all endpoints.
    pub fn all(&self) -> impl Iterator<Item = &Endpoint> {
        self.by_id.values().filter(|life| life.is_persisted).map(|life| &life.endpoint)
    }

    /// Returns all endpoints, each with a number that increases whenever the endpoint may have
    /// changed. The numbers are not stored, so they are comparable only within one `Endpoints`.
    pub fn revisions(&self) -> impl Iterator<Item = (&Endpoint, u64)> {
        let persisted = self.by_id.values().filter(|life| life.is_persisted);
        persisted.map(|life| (&life.endpoint, life.revision))
    }

    /// Returns the endpoints of a network.
    pub fn of(&self, network: NetworkId) -> impl Iterator<Item = &Endpoint> {
        self.of_network(network).filter_map(|id| self.get(id))
    }

    /// Returns the endpoints of CNI containers, each with its container.
    pub fn of_containers(&self) -> impl Iterator<Item = (&Endpoint, &Container)> {
        self.all().filter_map(|endpoint| Some((endpoint, endpoint.container.as_ref()?)))
    }

    /// Returns the endpoint with this engine endpoint id.
    pub fn of_engine(&self, engine_endpoint: &str) -> Option<&Endpoint> {
        self.all().find(|endpoint| is_engines(endpoint, engine_endpoint))
    }

    /// Returns the endpoints joined to a sandbox.
    pub fn in_sandbox(&self, key: &str) -> impl Iterator<Item = (&Endpoint, &Sandbox)> {
        self.all()
            .filter_map(|endpoint| Some((endpoint, endpoint.sandbox.as_ref()?)))
            .filter(move |(_, sandbox)| sandbox.key == key)
    }

    /// Whether the endpoint exists or is being created, and no deletion of it is in progress.
    pub fn is_wanted(&self, id: EndpointId) -> bool {
        let ends = |transition: &Transition| transition.goal == Stage::Gone;
        self.by_id.get(&id).is_some_and(|life| !life.transition.as_ref().is_some_and(ends))
    }

    /// Whether this node needs the network.
    ///
    /// That is the case if the network has a local endpoint (even one being created), a container
    /// engine keeps the node attached, or this host forwards traffic into the network.
    pub fn in_use(&self, network: NetworkId) -> bool {
        self.of_network(network).next().is_some()
            || self.is_held(network)
            || self.forwarded.contains(&network)
    }

    /// Whether some network is still being set up by the driver so that this host can forward
    /// traffic into it.
    pub fn awaits_driver(&self) -> bool {
        let mut usages = self.forwarded.iter().filter_map(|network| self.usages.get(network));
        usages.any(|usage| usage.known != DriverState::Created)
    }

    /// The networks that this host should forward traffic into, but that the driver has refused.
    pub fn refused_by_driver(&self) -> impl Iterator<Item = NetworkId> {
        self.forwarded.iter().copied().filter(|network| !self.usages.contains_key(network))
    }

    /// Whether this node must stay attached to the network, even without local endpoints, because a
    /// container engine uses the network.
    pub fn is_held(&self, network: NetworkId) -> bool {
        let keeps = |hold: &Hold| match hold.attached_for {
            AttachedFor::TheNetwork => hold.network == network,
            AttachedFor::Endpoints => false,
        };
        self.holds.values().any(keeps)
    }

    /// Whether an address is reserved by a container engine or used by an endpoint, including one
    /// being created.
    pub fn has_address(&self, network: NetworkId, address: IpAddr) -> bool {
        let has = |life: &Lifecycle| {
            let make = life.transition.as_ref().and_then(|transition| transition.make.as_ref());
            let had = make.into_iter().flat_map(|make| make.addresses.had());
            life.endpoint.has(address) || had.into_iter().any(|one| one.ip() == address)
        };
        self.booking(network, address).is_some()
            || self.of_network(network).any(|id| self.by_id.get(&id).is_some_and(|life| has(life)))
    }

    /// Whether this node is leaving its cluster, so that no endpoint can be created.
    pub const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Whether all endpoints and networks have reached their target state, with nothing in
    /// progress.
    pub(crate) fn is_at_rest(&self) -> bool {
        let is_idle = |life: &Lifecycle| life.transition.is_none() && life.next.is_empty();
        self.by_id.values().all(|life| is_idle(life))
            && self.usages.values().all(|usage| usage.known == DriverState::Created)
    }

    /// Looks up a container engine's own network id, and returns the record of which cluster
    /// network the engine uses under that id.
    pub fn hold(&self, engine_network: &str) -> Option<&Hold> {
        self.holds.get(engine_network)
    }

    /// Returns the records of all networks that container engines use on this node.
    pub fn holds(&self) -> impl Iterator<Item = &Hold> {
        self.holds.values()
    }

    /// Returns the reservation of an address.
    pub fn booking(&self, network: NetworkId, address: IpAddr) -> Option<&Reservation> {
        self.bookings.get(&(network, address))
    }

    /// Returns all reservations.
    pub fn bookings(&self) -> impl Iterator<Item = &Reservation> {
        self.bookings.values()
    }

    // The remaining methods are used only by this crate's state machine.

    pub(crate) fn life(&self, id: EndpointId) -> Option<&Lifecycle> {
        self.by_id.get(&id).map(|life| &**life)
    }

    pub(crate) fn life_mut(&mut self, id: EndpointId) -> Option<&mut Lifecycle> {
        let life = self.by_id.get_mut(&id)?;
        self.revision += 1;
        life.revision = self.revision;
        Some(life)
    }

    pub(crate) fn ids(&self) -> Vec<EndpointId> {
        self.by_id.keys().copied().collect()
    }

    pub(crate) fn insert(&mut self, mut life: Lifecycle) {
        self.revision += 1;
        life.revision = self.revision;
        let Endpoint { network, name, id, .. } = &life.endpoint;
        self.names.insert((*network, name.clone(), *id));
        self.by_id.insert(*id, life.into());
    }

    pub(crate) fn remove(&mut self, id: EndpointId) -> Option<Shared<Lifecycle>> {
        let life = self.by_id.remove(&id)?;
        self.names.remove(&(life.endpoint.network, life.endpoint.name.clone(), id));
        Some(life)
    }

    /// The endpoints of a network, including those being created.
    pub(crate) fn of_network(&self, network: NetworkId) -> impl Iterator<Item = EndpointId> {
        let from = (network, String::new(), EndpointId::default());
        let all = self.names.range(from..).take_while(move |(of, ..)| *of == network);
        all.map(|(.., id)| *id)
    }

    /// Whether a local endpoint, including one being created, has the name.
    pub(crate) fn has_name(&self, network: NetworkId, name: &str) -> bool {
        let from = (network, name.to_owned(), EndpointId::default());
        self.names.range(from..).next().is_some_and(|(of, its, _)| *of == network && its == name)
    }

    /// The endpoint with this engine endpoint id, even while it is being created.
    pub(crate) fn known_by(&self, engine_endpoint: &str) -> Option<EndpointId> {
        let mut all = self.by_id.values().map(|life| &life.endpoint);
        all.find(|endpoint| is_engines(endpoint, engine_endpoint)).map(|endpoint| endpoint.id)
    }

    pub(crate) fn put_hold(&mut self, hold: Hold) {
        self.holds.insert(hold.engine_network.clone(), hold);
    }

    pub(crate) fn remove_hold(&mut self, engine_network: &str) -> Option<Hold> {
        self.holds.remove(engine_network)
    }

    pub(crate) fn put_reservation(&mut self, booking: Reservation) {
        self.bookings.insert((booking.network, booking.address.ip()), booking);
    }

    pub(crate) fn remove_reservation(
        &mut self,
        network: NetworkId,
        address: IpAddr,
    ) -> Option<Reservation> {
        self.bookings.remove(&(network, address))
    }

    /// Looks at the endpoints that are already in a sandbox (network namespace). Returns the
    /// sandbox's id if there are any, and whether the sandbox still lacks default routes.
    ///
    /// An endpoint whose interface the built-in driver moved counts only if that interface is
    /// present. Otherwise, the endpoint may belong to an earlier namespace at the same path.
    pub(crate) fn place(
        &self,
        place: &Place,
        is_plugins: impl Fn(NetworkId) -> bool,
    ) -> (Option<String>, bool) {
        let mut id = None;
        let mut default_route = true;
        for (endpoint, sandbox) in self.in_sandbox(&place.key) {
            let is_there = |(name, mac): &(String, Option<Mac>)| {
                *name == sandbox.ifname || *mac == endpoint.mac
            };
            if sandbox.placed_by == PlacedBy::Engine
                || is_plugins(endpoint.network)
                || place.there.iter().any(is_there)
            {
                id = Some(sandbox.id.clone());
                let has_gateway = sandbox.gateway.or(sandbox.gateway_ipv6).is_some();
                default_route &= !sandbox.default_route && !has_gateway;
            }
        }
        (id, default_route)
    }
}

fn is_engines(endpoint: &Endpoint, engine_endpoint: &str) -> bool {
    endpoint.engine.as_ref().is_some_and(|of| of.engine_endpoint == engine_endpoint)
}
