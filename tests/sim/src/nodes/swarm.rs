//! Simulates a Docker Swarm that allocates addresses with its own IPAM driver.

use ipnetwork::IpNetwork;
use weft_api::control::{NetworkCreate, SubnetRequest};
use weft_api::{EndpointId, NetworkId};
use weft_networkdb::SWARM_NETWORK_OPTION;
use weft_node::swarm::SWARM_IPAM_OPTION;

use super::Nodes;
use super::calls::{EndpointRequest, PendingCall};
use super::ledger::AllocationReason;

impl Nodes {
    /// Creates a network as a Swarm's leader does.
    pub fn create_for_swarm(&mut self, host: usize, name: &str, pool: IpNetwork) -> NetworkId {
        let id = NetworkId::from_bytes(rand::RngExt::random(&mut self.rng));
        let mut request = NetworkCreate::named(name);
        request.subnets.push(SubnetRequest::of(pool));
        request.options.insert(SWARM_NETWORK_OPTION.to_owned(), id.to_string());
        request.options.insert(SWARM_IPAM_OPTION.to_owned(), "true".to_owned());
        let (now, call) = (self.local(host), self.call(host, PendingCall::Create(id, name.into())));
        self.process_mut(host).node.define_network(id, request, Vec::new(), call, now);
        self.drain(host);
        id
    }

    /// Starts a task with an address that the Swarm has allocated.
    pub fn start_task(&mut self, host: usize, network: NetworkId, address: IpNetwork) {
        let mut id: [u8; 16] = rand::RngExt::random(&mut self.rng);
        // The id's second byte determines the simulated client. The value 2 selects Docker Engine.
        id[1] = 2;
        let id = EndpointId::from_bytes(id);
        self.note_on(host, format!("start task {} as {address}", id.short()));
        self.ledger.given.insert(id, AllocationReason::Requested);
        self.make(
            host,
            EndpointRequest { id, network, named: None, asked: self.elapsed() },
            address,
        );
        self.drain(host);
    }
}
