//! Detects conflicts between a new endpoint and remote ones, over a MAC or an address that a
//! Swarm's leader allocated. It waits briefly for a remote endpoint that is being deleted.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use weft_api::{Definition, EndpointId};

use crate::endpoints::Refusal;
use crate::holders;
use crate::node::Node;

/// How long to wait for a network's tables to arrive, or for the entry of a just deleted remote
/// endpoint to disappear.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(1);
/// The polling interval during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Node {
    /// Returns the time to check again, if the result may still change.
    ///
    /// # Errors
    /// Another endpoint uses the MAC or the address.
    pub(super) fn conflict(
        &mut self,
        id: EndpointId,
        definition: &Definition,
        now: Instant,
    ) -> Result<Option<Instant>, Refusal> {
        let Some(life) = self.endpoints.life_mut(id) else { return Ok(None) };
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
        // This node is attached to the network by now, so its tables will arrive soon.
        if !borrowed.is_empty() && self.db.is_fetching(network, now) && again.is_some() {
            return Ok(again);
        }
        for address in borrowed {
            if let Some(holder) = holders::live_holder(self, network, address) {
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
}
