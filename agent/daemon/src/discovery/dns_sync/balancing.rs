//! Derives the backends of all services from the DNS records, for the eBPF load balancer.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::NetworkId;
use weft_names::{ContainerRecord, InNetwork, Update, Zone};
use weft_overlay::netlink::executor::DesiredServices;

use crate::overlay_driver::OverlayDriver;

/// The state of one synchronisation with the resolver.
#[derive(Debug, Default)]
pub(super) struct Balancing {
    /// The containers' records, without their names.
    zone: Zone,
    /// The networks that have had a backend.
    networks: BTreeSet<NetworkId>,
    /// The records of all live nodes have arrived.
    is_complete: bool,
    /// Until `is_complete`, the addresses whose records have arrived.
    recorded: BTreeSet<(NetworkId, IpAddr)>,
    /// The networks of the built-in driver that have a sandbox on this host.
    pub(super) built_in: BTreeSet<NetworkId>,
    /// The zone's change counter, the size of `recorded` and `is_complete` at the last update of
    /// the load balancer.
    applied: Option<(u64, usize, bool)>,
    /// The networks that the resolver knows to be balanced at the port.
    announced: Option<BTreeSet<NetworkId>>,
}

impl Balancing {
    pub(super) const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Notes that the records of all live nodes have arrived.
    pub(super) fn complete(&mut self) {
        (self.is_complete, self.recorded) = (true, BTreeSet::new());
    }

    /// Whether the resolver relies on the load balancer for some service.
    pub(super) fn is_relied_on(&self) -> bool {
        self.announced.as_ref().is_some_and(|at_port| !at_port.is_disjoint(&self.networks))
    }

    pub(super) fn note(&mut self, records: &[Update]) {
        for record in records {
            if let Update::Container { network, endpoint, record, is_unreachable } = record {
                let (addresses, serves) = (record.addresses.clone(), record.serves.clone());
                self.networks.extend((!serves.is_empty()).then_some(*network));
                if !self.is_complete {
                    self.recorded.extend(addresses.iter().map(|ip| (*network, *ip)));
                }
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

    /// Updates the load balancer. Call it before the resolver gets the noted records, so that a
    /// name never resolves to a virtual IP that does not work yet. Returns an update for the
    /// resolver if the networks in which it must write nftables rules have changed.
    pub(super) async fn apply(&mut self, driver: &OverlayDriver) -> Option<Update> {
        let state = (self.zone.shifts(), self.recorded.len(), self.is_complete);
        let has_changed = self.applied.replace(state) != Some(state);
        if has_changed {
            let backends = |&network: &NetworkId| {
                (network, self.zone.behind(&[InNetwork { network, name: String::new() }]))
            };
            let mut services = DesiredServices::default();
            services.backends = self.networks.iter().map(backends).collect();
            services.backends.retain(|_, services| !services.is_empty());
            (services.is_complete, services.recorded) = (self.is_complete, self.recorded.clone());
            driver.set_services(services).await;
        } else if self.announced.as_ref() == Some(&self.built_in) {
            return None;
        }
        self.announce(driver).await
    }

    /// Returns an update for the resolver if the load balancer has become unavailable, or if the
    /// networks have changed.
    pub(super) async fn announce(&mut self, driver: &OverlayDriver) -> Option<Update> {
        let is_available = driver.balancer_status().await?.unavailable.is_none();
        let at_port = if is_available { self.built_in.clone() } else { BTreeSet::new() };
        let is_new = self.announced.replace(at_port.clone()).as_ref() != Some(&at_port);
        is_new.then_some(Update::BalancedAtPort(at_port))
    }
}
