//! Services: a virtual IP in a network that balances connections across all containers of one name.
//!
//! The virtual IP is reserved like a libnetwork auxiliary address, under a name that describes the
//! service. The reservation is therefore known to all members, and survives when any member leaves.
//! If two nodes create the same service concurrently, each may reserve an address, and both
//! addresses work.

pub mod scoped;
pub mod single;

use weft_api::Definition;

pub use crate::service::{Service, ServiceName};
use crate::state::State;

/// Returns the services of all networks that this node is attached to.
pub fn here(state: &State) -> Vec<Service> {
    let attached = state.own_attachments().into_iter();
    let definitions = attached.filter_map(|network| state.definition(network));
    definitions.flat_map(|definition| of_network(state, definition)).collect()
}

/// Returns the services of a network. If a service was created more than once, or by several
/// projects, it has all of the virtual IPs, and the highest of the health check ports.
pub fn of_network(state: &State, definition: &Definition) -> Vec<Service> {
    let all = scoped::of_network(state, definition).into_iter();
    let mut services: Vec<_> = all.map(|it| it.service).collect();
    services.dedup_by(|next, kept| {
        let is_same = next.name.name == kept.name.name;
        if is_same {
            kept.name.port = next.name.port.max(kept.name.port);
            kept.addresses.append(&mut next.addresses);
        }
        is_same
    });
    services
}
