//! The steps that create an endpoint: name, addresses, driver and sandbox.

use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::driver::TableEntry;
use weft_api::{Definition, EndpointId, Mac, NetworkId};
use weft_ipam::{Granted, Purpose, Request, Space, Want};
use weft_networkdb::TableError;

use crate::endpoints::{
    AllocatedBy, Choice, CreateEndpoint, JoinTarget, Operation, Refusal, Sandbox, SetupMode, Stage,
    Step, User, Wait,
};
use crate::node::Node;
use crate::node::in_flight::{Due, Requester, Subject};
use crate::swarm::has_swarm_ipam;
use crate::{IPAM, NAMES_TABLE};

impl Node {
    /// Performs or starts the next setup step.
    pub(super) fn step_up(&mut self, id: EndpointId, now: Instant) -> Result<(), Refusal> {
        let Some(life) = self.state.endpoints.life(id) else { return Ok(()) };
        let (stage, network) = (life.stage, life.endpoint.network);
        // Ensure that the driver has created the network. Check at every stage up to `Addressed`,
        // not only the first: after an agent restart, restored endpoints start at `Addressed`,
        // while the driver has no networks yet.
        if stage <= Stage::Addressed && !self.knows_network(network, User::Endpoint(id), now)? {
            self.wait(id, Wait::NetworkOrAddress);
            return Ok(());
        }
        let definition = self.db.definition(network).ok_or(Refusal::NoNetwork(network))?;
        let definition = Box::new(definition.clone());
        match stage {
            Stage::Gone => self.claim_name(id, now)?,
            Stage::Named => self.ask_for_address(id, definition, now),
            Stage::Addressed => self.create_in_driver(id, definition, now)?,
            Stage::Made => self.join_sandbox(id, definition),
            Stage::Joined => {}
        }
        Ok(())
    }

    pub(super) fn wait(&mut self, id: EndpointId, wait: Wait) {
        if let Some(transition) =
            self.state.endpoints.life_mut(id).and_then(|life| life.transition.as_mut())
        {
            transition.wait = wait;
        }
    }

    pub(super) fn ask_driver(&mut self, id: EndpointId, step: Step, work: Operation) {
        self.wait(id, Wait::Driver(step));
        self.start_operation(Subject::Endpoint(id), work);
    }

    fn make_mut(&mut self, id: EndpointId) -> Option<&mut CreateEndpoint> {
        self.state.endpoints.life_mut(id)?.transition.as_mut()?.make.as_deref_mut()
    }

    /// Registers the endpoint's name in the network's replicated table of names. Only this node's
    /// copy of the table is checked for duplicates.
    fn claim_name(&mut self, id: EndpointId, now: Instant) -> Result<(), Refusal> {
        let Some(life) = self.state.endpoints.life_mut(id) else { return Ok(()) };
        let (network, name) = (life.endpoint.network, life.endpoint.name.clone());
        if !life.endpoint.is_known_outside() {
            let value = id.to_string().into_bytes();
            let existing = self.db.entry(network, NAMES_TABLE, &name);
            // An existing entry that a crash left without an endpoint does not block the name, and
            // is overwritten.
            let is_orphan = existing.is_some_and(|entry| self.is_orphan(&entry));
            let claimed = if is_orphan {
                self.db.update_entry(network, NAMES_TABLE, &name, value, now)
            } else {
                self.db.create_entry(network, NAMES_TABLE, &name, value, now)
            };
            if let Err(TableError::Exists { .. }) = claimed {
                let owner = self.db.entry(network, NAMES_TABLE, &name).map(|entry| entry.owner);
                return Err(Refusal::NameTaken(network, name, owner));
            }
            claimed.map_err(Refusal::Table)?;
        }
        if let Some(life) = self.state.endpoints.life_mut(id) {
            life.stage = Stage::Named;
        }
        Ok(())
    }

    /// Requests the next address that the endpoint lacks.
    fn ask_for_address(&mut self, id: EndpointId, definition: Box<Definition>, now: Instant) {
        let network = definition.id;
        loop {
            let Some(make) = self.make_mut(id) else { return };
            if definition.ipam != IPAM {
                let (wanted, mac) = (Box::new(make.addresses.clone()), make.mac);
                if let Some(life) = self.state.endpoints.life_mut(id) {
                    life.is_at_plugin = true;
                }
                let work = Operation::Allocate { definition, endpoint: id, wanted, mac };
                return self.ask_driver(id, Step::Allocate, work);
            }
            let Some(ask) = make.addresses.next_ask() else {
                let had = make.addresses.had().to_vec();
                return self.set_addresses(id, &had);
            };
            let booking =
                ask.address.and_then(|address| self.state.endpoints.booking(network, address));
            let mut known = booking.filter(|one| one.endpoint == id).map(|one| one.address);
            if has_swarm_ipam(&definition) {
                match self.swarm_address(id, &definition, ask.pool, ask.address) {
                    Ok(address) => known = Some(address),
                    Err(refusal) => return self.roll_back(id, refusal),
                }
            }
            if let Some(address) = known {
                if let Some(make) = self.make_mut(id) {
                    make.addresses.take(address);
                }
                continue;
            }
            let request = Request {
                space: Space::Subnet { network, pool: ask.pool },
                want: ask.address.map_or(Want::First, Want::Exact),
                within: ask.within,
                purpose: Purpose::Endpoint(id),
            };
            let ticket = self.in_flight.next_ticket(Requester::Endpoint(id));
            self.wait(id, Wait::NetworkOrAddress);
            return self.ipam.request(ticket, request, now);
        }
    }

    /// Handles the address allocator's response to an endpoint's address request.
    ///
    /// If the segment (the subnets that share a VNI) is full, the next segment is tried. An
    /// explicitly requested address fits only one segment, so there is no next segment to try.
    pub(crate) fn address_granted(
        &mut self,
        id: EndpointId,
        result: Result<Granted, weft_ipam::Error>,
        now: Instant,
    ) {
        self.wake_endpoint(id);
        let Some(make) = self.make_mut(id) else { return };
        let network = make.network;
        let error = match result {
            Ok(Granted::Address(address)) => return make.addresses.take(address),
            Ok(Granted::Block(_)) => weft_ipam::Error::NoIpReturned,
            Err(error) => error,
        };
        let asked = make.addresses.next_ask().and_then(|ask| ask.address);
        let may_go_on = error.may_pass();
        let (had, is_another) = make.addresses.next_segment();
        for address in had {
            self.release_address(id, address, now);
        }
        if !may_go_on || !is_another {
            self.roll_back(id, Refusal::Address { network, asked, error });
        }
    }

    /// Stores an endpoint's addresses once all are allocated.
    pub(super) fn set_addresses(&mut self, id: EndpointId, addresses: &[IpNetwork]) {
        let Some(life) = self.state.endpoints.life(id) else { return };
        let network = life.endpoint.network;
        let is_swarms = self.db.definition(network).is_some_and(has_swarm_ipam);
        let bookings = addresses.iter().map(|address| {
            if is_swarms {
                return Some((AllocatedBy::SwarmLeader, Choice::Named));
            }
            let booking = self.state.endpoints.booking(network, address.ip());
            booking.filter(|booking| booking.endpoint == id).map(|one| (one.by, one.choice))
        });
        let bookings: Vec<_> = bookings.collect();
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let endpoint = &mut life.endpoint;
        endpoint.address = addresses.iter().copied().find(IpNetwork::is_ipv4);
        endpoint.address_ipv6 = addresses.iter().copied().find(IpNetwork::is_ipv6);
        life.stage = Stage::Addressed;
        let Some(engine) = &mut endpoint.engine else { return };
        for (address, booking) in addresses.iter().zip(bookings) {
            match booking {
                Some((AllocatedBy::SwarmLeader, _)) => engine.borrowed.push(address.ip()),
                Some((AllocatedBy::ThisNode, Choice::Any)) => {}
                Some((AllocatedBy::ThisNode, Choice::Named)) | None => {
                    engine.named.push(address.ip());
                }
            }
        }
    }

    /// Creates the endpoint in the driver.
    fn create_in_driver(
        &mut self,
        id: EndpointId,
        definition: Box<Definition>,
        now: Instant,
    ) -> Result<(), Refusal> {
        if let Some(retry_at) = self.conflict(id, &definition, now)? {
            self.wait(id, Wait::Until(retry_at));
            self.in_flight.due.insert((retry_at, Due::Endpoint(id)));
            return Ok(());
        }
        let transition = self.state.endpoints.life(id).and_then(|life| life.transition.as_ref());
        let taken = transition.map_or(SetupMode::First, |transition| transition.taken);
        if taken == SetupMode::First {
            self.stamp_endpoint(id);
        }
        let is_built_in = Definition::is_built_in(&definition.driver);
        let Some(life) = self.state.endpoints.life_mut(id) else { return Ok(()) };
        let endpoint = &mut life.endpoint;
        life.is_at_plugin = !is_built_in || definition.ipam != IPAM;
        if is_built_in {
            let own = endpoint.addresses().next().map(derived);
            endpoint.mac = endpoint.mac.or(own);
        }
        let endpoint = Box::new(endpoint.clone());
        self.ask_driver(id, Step::Make, Operation::MakeEndpoint { definition, endpoint, taken });
        Ok(())
    }

    /// Asks the network driver to put the endpoint's interface into its sandbox.
    fn join_sandbox(&mut self, id: EndpointId, definition: Box<Definition>) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let Some(transition) = &mut life.transition else { return };
        let (taken, entry) = (transition.taken, transition.entry.take());
        let (sandbox, is_named) = match entry {
            None => return,
            Some(JoinTarget::Again(sandbox)) => (sandbox, true),
            Some(JoinTarget::New(place)) => {
                let is_plugins = |network| {
                    let known = self.db.definition(network);
                    known.is_some_and(|known| !Definition::is_built_in(&known.driver))
                };
                let (shared, default_route) = self.state.endpoints.place(&place, is_plugins);
                let sandbox = Sandbox {
                    id: shared.unwrap_or(place.id),
                    key: place.key,
                    ifname: place.ifname,
                    default_route: default_route && place.default_route,
                    gateway: None,
                    gateway_ipv6: None,
                    mtu: None,
                    routes: Vec::new(),
                    entries: Vec::new(),
                    boot: place.boot,
                    placed_by: place.placed_by,
                    since_s: None,
                    serves: Vec::new(),
                };
                (Box::new(sandbox), place.is_named)
            }
        };
        let Some(life) = self.state.endpoints.life(id) else { return };
        let endpoint = Box::new(life.endpoint.clone());
        let work = Operation::Join { definition, endpoint, sandbox, is_named, taken };
        self.ask_driver(id, Step::Join, work);
    }

    /// Announces an endpoint that has joined its sandbox to the other nodes.
    pub(super) fn joined(
        &mut self,
        id: EndpointId,
        mut sandbox: Sandbox,
        entries: Vec<TableEntry>,
        now: Instant,
    ) {
        let Some(life) = self.state.endpoints.life(id) else { return };
        let network = life.endpoint.network;
        let report = self.published_report(&life.endpoint);
        let hostnames = self.hostnames_entry(&life.endpoint, &sandbox, report);
        self.note_rejoined(network, id);
        let mut failure = None;
        for entry in entries.into_iter().chain(hostnames) {
            if let Err(error) = self.publish(network, &mut sandbox, entry, now) {
                failure = Some(Refusal::Table(error));
            }
        }
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        life.endpoint.sandbox = Some(sandbox);
        life.endpoint.stale = false;
        life.stage = Stage::Joined;
        if let Some(refusal) = failure {
            self.roll_back(id, refusal);
        }
    }

    /// Publishes a table entry for as long as the endpoint is in its sandbox. An identical entry
    /// from a previous run is kept.
    pub(crate) fn publish(
        &mut self,
        network: NetworkId,
        sandbox: &mut Sandbox,
        entry: TableEntry,
        now: Instant,
    ) -> Result<(), TableError> {
        let TableEntry { table, key, value } = entry;
        let existing = self.db.entry(network, &table, &key);
        match existing.filter(|entry| entry.owner == self.id) {
            Some(existing) if *existing.value == *value => {}
            Some(_) => self.db.update_entry(network, &table, &key, value, now)?,
            None => self.db.create_entry(network, &table, &key, value, now)?,
        }
        let entry = (table, key);
        if !sandbox.entries.contains(&entry) {
            sandbox.entries.push(entry);
        }
        Ok(())
    }
}

/// The MAC derived from an IP address.
fn derived(address: IpNetwork) -> Mac {
    match address {
        IpNetwork::V4(v4) => Mac::from_ipv4(v4.ip()),
        IpNetwork::V6(v6) => Mac::from_ipv6(v6.ip()),
    }
}
