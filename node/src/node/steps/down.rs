//! Undoes an endpoint's steps: leaves the sandbox, deletes it in the driver, and releases its
//! addresses and name.

use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, NetworkId};
use weft_ipam::{Purpose, Space};

use crate::endpoints::{Operation, Stage, Step};
use crate::node::Node;
use crate::{IPAM, NAMES_TABLE};

impl Node {
    /// Performs or starts the next teardown step. Teardown continues after errors.
    pub(super) fn step_down(&mut self, id: EndpointId, now: Instant) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let network = life.endpoint.network;
        match life.stage {
            Stage::Joined => {
                let sandbox = life.endpoint.sandbox.take();
                let goal = life.transition.as_ref().map(|transition| transition.goal);
                let keep = goal == Some(Stage::Gone) && life.endpoint.container.is_some();
                // Delete the endpoint's replicated table entries first, so that peers stop sending
                // to the endpoint before its interface is removed.
                self.unpublish(network, sandbox.map(|s| s.entries).unwrap_or_default(), now);
                self.exchange(now);
                self.ask_driver(id, Step::Leave, Operation::Leave { network, endpoint: id, keep });
            }
            Stage::Addressed if !life.is_at_plugin => {
                life.stage = Stage::Named;
                let addresses: Vec<_> = life.endpoint.addresses().collect();
                for address in addresses {
                    self.release_address(id, address, now);
                }
            }
            Stage::Made | Stage::Addressed => {
                self.ask_driver(id, Step::End, Operation::EndEndpoint { network, endpoint: id });
            }
            Stage::Named => {
                life.stage = Stage::Gone;
                if !life.endpoint.is_known_outside() {
                    let name = life.endpoint.name.clone();
                    // Another node's entry for the same name may have replaced this node's entry.
                    self.unpublish(network, vec![(NAMES_TABLE.to_owned(), name)], now);
                }
            }
            Stage::Gone => {}
        }
    }

    /// Deletes an endpoint's table entries, which may already have been deleted with the network.
    pub(crate) fn unpublish(
        &mut self,
        network: NetworkId,
        entries: Vec<(String, String)>,
        now: Instant,
    ) {
        for (table, key) in entries {
            #[expect(clippy::disallowed_methods, reason = "it fails only if no entry is left")]
            drop(self.db.delete_entry(network, &table, &key, now));
        }
    }

    /// Releases an endpoint's address, with two exceptions. A container engine releases an address
    /// that it still has a reservation for, and a Swarm's leader releases the addresses that it
    /// allocated.
    pub(super) fn release_address(&mut self, id: EndpointId, address: IpNetwork, now: Instant) {
        let Some(life) = self.state.endpoints.life(id) else { return };
        let (network, ip) = (life.endpoint.network, address.ip());
        let is_borrowed =
            life.endpoint.engine.as_ref().is_some_and(|engine| engine.borrowed.contains(&ip));
        let booking = self.state.endpoints.booking(network, ip);
        if is_borrowed || booking.is_some_and(|booking| booking.endpoint == id) {
            return;
        }
        if let Some(space) = self.space_of(network, ip) {
            self.ipam.release(space, ip, &Purpose::Endpoint(id), now);
        }
    }

    /// Returns the subnet that contains `ip`, as the address allocator identifies it. Returns
    /// `None` if the network does not use the built-in IPAM driver.
    pub(crate) fn space_of(&self, network: NetworkId, ip: std::net::IpAddr) -> Option<Space> {
        let definition = self.db.definition(network).filter(|known| known.ipam == IPAM)?;
        let subnet = definition.subnets.iter().find(|subnet| subnet.pool.contains(ip))?;
        Some(Space::Subnet { network, pool: subnet.pool })
    }

    /// Records that an endpoint's sandbox no longer exists, and marks the endpoint as stale. The
    /// driver has already removed the endpoint from the sandbox.
    pub(super) fn lose_sandbox(&mut self, id: EndpointId, key: &str, now: Instant) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let Some(sandbox) = life.endpoint.sandbox.take_if(|sandbox| sandbox.key == key) else {
            return;
        };
        life.stage = life.stage.min(Stage::Made);
        life.endpoint.stale = true;
        let (network, write) = (life.endpoint.network, life.endpoint.to_write());
        self.unpublish(network, sandbox.entries, now);
        self.persist(write);
    }
}
