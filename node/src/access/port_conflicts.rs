//! Selects one service for a port that both sides of a partition have published.

use weft_api::NetworkId;
use weft_api::access::PortMapping;
use weft_collections::SortedMap;

use super::Published;

/// A service's network and name.
type ServiceKey = (NetworkId, String);

/// A port that stays closed for one service.
#[derive(Debug)]
pub struct LostPort {
    /// The loser's mapping.
    pub port: PortMapping,
    /// The service that does not get the port.
    pub loser: ServiceKey,
    /// The service that keeps it.
    pub winner: ServiceKey,
}

/// Removes and returns each port that overlaps a port of an earlier service.
pub fn remove_losers(published: &mut SortedMap<ServiceKey, Published>) -> Vec<LostPort> {
    let mut holders = SortedMap::<u16, Vec<(PortMapping, &ServiceKey)>>::new();
    let mut lost = Vec::new();
    for (service, record) in published {
        record.publication.ports.retain(|port| {
            let holders = holders.entry(port.port).or_default();
            let holder = holders.iter().find(|(taken, _)| port.overlaps(taken)).copied();
            match holder {
                Some((_, winner)) => lost.push(LostPort {
                    port: *port,
                    loser: service.clone(),
                    winner: winner.clone(),
                }),
                None => holders.push((*port, service)),
            }
            holder.is_none()
        });
    }
    lost
}
