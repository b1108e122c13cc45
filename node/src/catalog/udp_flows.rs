//! Decides for how long existing UDP flows stay with a backend that gets no new ones (ADR 88).

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_api::ranking::{BackendState, Rank};
use weft_api::{EndpointId, NetworkId};
use weft_collections::{SortedMap, SortedSet};

use super::{Catalog, Container, Network};

/// How long the flows stay.
const DELAY: Duration = Duration::from_secs(3);
/// The steps in which that time is extended while the backend's path recovers.
const EXTENSION: Duration = Duration::from_millis(500);

/// Maintains [`Container::keeps_udp_flows`].
#[derive(Debug, Clone, Default)]
pub(super) struct UdpFlowDelays {
    deadlines: SortedSet<(Instant, NetworkId, EndpointId)>,
    /// The networks with unchecked backends: their last snapshot, and the unchecked backends that
    /// were selected in it. Such a backend loses its rank when other backends recover.
    unchecked: SortedMap<NetworkId, (Arc<Network>, SortedSet<EndpointId>)>,
}

impl UdpFlowDelays {
    /// Handles a record that is about to replace `old`. A stopping backend is about to close its
    /// socket, so its flows move at once.
    pub(super) fn handle_change(
        &mut self,
        (network, id): (NetworkId, EndpointId),
        old: Option<&Container>,
        new: &mut Container,
        now: Instant,
    ) {
        let state = new.state();
        if matches!(state, BackendState::Healthy | BackendState::Stopping)
            || new.virtual_ips().next().is_none()
        {
            new.udp_flows_until = None;
            return;
        }
        if is_unchecked(new) {
            self.unchecked.entry(network).or_default();
        }
        if old.map(Container::state).is_some_and(|old| old.probably_works() && old < state) {
            new.udp_flows_until = Some(now + DELAY);
            self.deadlines.insert((now + DELAY, network, id));
        }
    }

    /// Starts the delays that other backends' changes cause, and ends those that have expired.
    /// `is_recovering` tests whether a container's path has just resumed.
    pub(super) fn advance(
        &mut self,
        catalog: &mut Catalog,
        is_recovering: &dyn Fn(NetworkId, &Container) -> bool,
        now: Instant,
    ) {
        for (network, id) in self.find_outranked(catalog) {
            self.set(catalog, (network, id), Some(now + DELAY));
        }
        while self.poll_timeout().is_some_and(|due| due <= now) {
            let Some((due, network, id)) = self.deadlines.pop_first() else { return };
            let container = catalog.container(network, id);
            if let Some(container) = container.filter(|one| one.udp_flows_until == Some(due)) {
                let until = is_recovering(network, container).then_some(now + EXTENSION);
                self.set(catalog, (network, id), until);
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.first().map(|(due, ..)| *due)
    }

    /// Lists the unchecked backends that were selected at the last call, and no longer are.
    fn find_outranked(&mut self, catalog: &Catalog) -> Vec<(NetworkId, EndpointId)> {
        let mut outranked = Vec::new();
        self.unchecked.retain(|&id, (seen, selected)| {
            let network = catalog.network(id);
            if Arc::ptr_eq(seen, &network) {
                return true;
            }
            let backends = network.backends();
            let is_selected = |one: &Container| {
                let mut all = one.virtual_ips().filter_map(|ip| backends.get(&ip));
                all.all(|all| all.iter().any(|other| std::ptr::eq(*other, one)))
            };
            let (earlier, mut is_any_unchecked) = (std::mem::take(selected), false);
            for (endpoint, container) in network.containers().filter(|(_, one)| is_unchecked(one)) {
                is_any_unchecked = true;
                if is_selected(container) {
                    selected.insert(endpoint);
                } else if earlier.contains(&endpoint) {
                    outranked.push((id, endpoint));
                }
            }
            *seen = network.clone();
            is_any_unchecked
        });
        outranked
    }

    fn set(
        &mut self,
        catalog: &mut Catalog,
        (network, id): (NetworkId, EndpointId),
        until: Option<Instant>,
    ) {
        let Some(container) = catalog.container(network, id).cloned() else { return };
        catalog.set(network, id, Some(Container { udp_flows_until: until, ..container }));
        if let Some(until) = until {
            self.deadlines.insert((until, network, id));
        }
    }
}

fn is_unchecked(container: &Container) -> bool {
    container.state().rank() == Some(Rank::Unchecked) && container.virtual_ips().next().is_some()
}
