//! Detects whether an endpoint on another node uses a new endpoint's MAC, or an address that a
//! Swarm's leader allocated to the new endpoint.
//!
//! A MAC conflict is rechecked briefly, because the other endpoint may be in the process of being
//! deleted.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use weft_api::control::MemberState;
use weft_api::{Definition, EndpointId, NetworkId};

use crate::endpoints::Refusal;
use crate::node::{Node, holders};

/// How long to wait for a network's tables to arrive, or for the entry of a just deleted remote
/// endpoint to disappear.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(1);
/// The additional wait for tables that may have been requested from a silent peer.
const REFETCH_TIMEOUT: Duration = Duration::from_secs(7);
/// The interval between checks for a conflict, until `CONFLICT_TIMEOUT` has passed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Node {
    /// Checks whether an endpoint on another node uses this endpoint's MAC or Swarm-allocated
    /// address. Returns the time to check again if the result may still change, and `None` if there
    /// is no conflict.
    ///
    /// # Errors
    /// Another endpoint uses the MAC or the address.
    pub(super) fn conflict(
        &mut self,
        id: EndpointId,
        definition: &Definition,
        now: Instant,
    ) -> Result<Option<Instant>, Refusal> {
        let Some(life) = self.state.endpoints.life_mut(id) else { return Ok(None) };
        let Some(transition) = &mut life.transition else { return Ok(None) };
        let Some(make) = &transition.make else { return Ok(None) };
        let mac = make.mac.filter(|_| Definition::is_built_in(&definition.driver));
        let engine = life.endpoint.engine.as_ref();
        let borrowed: Vec<IpAddr> = engine.map(|of| of.borrowed.clone()).unwrap_or_default();
        if mac.is_none() && borrowed.is_empty() {
            return Ok(None);
        }
        let until = *transition.conflict_deadline.get_or_insert(now + CONFLICT_TIMEOUT);
        let again = (now < until).then_some(now + POLL_INTERVAL);
        let addresses: Vec<IpNetwork> = life.endpoint.addresses().collect();
        let network = definition.id;
        // The checks need the other nodes' endpoint records. If these are still being fetched,
        // check again shortly. A MAC waits only for the first records, after this node's attach.
        let needs_records = !borrowed.is_empty() || !self.db.is_compared(network);
        if needs_records && self.db.is_fetching(network, now) && again.is_some() {
            return Ok(again);
        }
        if !borrowed.is_empty() && now < until + REFETCH_TIMEOUT && self.awaits_refetch(network) {
            return Ok(Some(now + POLL_INTERVAL));
        }
        for address in borrowed {
            if let Some(holder) = self.live_holder(network, address) {
                return Err(Refusal::Borrowed { network, address, holder });
            }
        }
        let Some(mac) = mac else { return Ok(None) };
        let holder = holders::mac_elsewhere(self, definition, mac, &addresses);
        match holder {
            None => Ok(None),
            Some(_) if again.is_some() => Ok(again),
            Some(holder) => Err(Refusal::Mac { network, mac, holder }),
        }
    }

    /// Whether a network's tables are missing while one of its peers is silent, and another peer
    /// can still send them.
    fn awaits_refetch(&self, network: NetworkId) -> bool {
        let peers = self.db.attached(network).into_iter().filter(|id| *id != self.id);
        let members = peers.filter_map(|id| self.db.member(id));
        let alive: Vec<bool> = members.map(|peer| peer.state == MemberState::Alive).collect();
        !self.db.is_compared(network) && alive.contains(&true) && alive.contains(&false)
    }
}
