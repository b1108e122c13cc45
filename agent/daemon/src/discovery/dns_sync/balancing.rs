//! Derives the backends of all services from the DNS records, for the eBPF load balancer.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::NetworkId;
use weft_names::{ContainerRecord, InNetwork, Update, Zone};

use crate::overlay_driver::OverlayDriver;

/// The state of one synchronisation with the resolver.
#[derive(Debug, Default)]
pub(super) struct Balancing {
    /// The containers' records, without their names.
    zone: Zone,
    /// The networks that have had a backend.
    networks: BTreeSet<NetworkId>,
    /// The records of all live nodes have arrived.
    pub(super) is_complete: bool,
    /// The networks of the built-in driver that have a sandbox on this host.
    pub(super) built_in: BTreeSet<NetworkId>,
    /// The zone's change counter and `is_complete` at the last update of the load balancer.
    applied: Option<(u64, bool)>,
    /// The networks that the resolver knows to be balanced at the port.
    announced: Option<BTreeSet<NetworkId>>,
}

impl Balancing {
    pub(super) fn note(&mut self, records: &[Update]) {
        for record in records {
            if let Update::Container { network, endpoint, record, is_unreachable } = record {
                let (addresses, serves) = (record.addresses.clone(), record.serves.clone());
                self.networks.extend((!serves.is_empty()).then_some(*network));
                let nameless = ContainerRecord { names: Vec::new(), addresses, serves };
                self.zone.put(*network, *endpoint, nameless);
                self.zone.set_away(*network, *endpoint, *is_unreachable);
            } else if let &Update::Reachability { network, endpoint, is_unreachable } = record {
                self.zone.set_away(network, endpoint, is_unreachable);
            } else if let &Update::ContainerRemoved { network, endpoint } = record {
                self.zone.remove(network, endpoint);
            }
        }
    }

    /// Updates the load balancer. Call it before the resolver gets the noted records, so that a name
    /// never resolves to a virtual IP that does not work yet. Returns an update for the resolver if
    /// the networks in which it must write nftables rules have changed.
    pub(super) async fn apply(&mut self, driver: &OverlayDriver) -> Option<Update> {
        let state = (self.zone.shifts(), self.is_complete);
        let has_changed = self.applied.replace(state) != Some(state);
        if has_changed {
            let backends = |&network: &NetworkId| {
                (network, self.zone.behind(&[InNetwork { network, name: String::new() }]))
            };
            let mut all: BTreeMap<_, _> = self.networks.iter().map(backends).collect();
            all.retain(|_, services| !services.is_empty());
            driver.set_services(all, self.is_complete).await;
        } else if self.announced.as_ref() == Some(&self.built_in) {
            return None;
        }
        let is_available = driver.balancer_status().await?.unavailable.is_none();
        let at_port = if is_available { self.built_in.clone() } else { BTreeSet::new() };
        let is_new = self.announced.replace(at_port.clone()).as_ref() != Some(&at_port);
        is_new.then_some(Update::BalancedAtPort(at_port))
    }
}
