//! Writes a policy that allows exactly the observed flows.

use weft_collections::{SortedMap, SortedSet};

use crate::policy::{Isolation, Policy, Rule};
use crate::ports::{Port, Ports};
use crate::selector::Selector;
use crate::topology::{Topology, Zone};

/// Returns a policy, without its name and network, that isolates as given and allows the `flows`
/// that this isolation would deny. Each flow is a client, a server and a port.
///
/// Outside clients become `outside`, because their addresses vary. Outside servers keep their
/// addresses.
pub fn learn(
    isolate: Isolation,
    topology: &Topology,
    flows: impl IntoIterator<Item = (Selector, Selector, Port)>,
) -> Policy {
    let is_external = |selector: &Selector| {
        let Selector::Cidr(range) = selector else {
            return matches!(selector, Selector::Host | Selector::Outside);
        };
        topology.zone_of(*range) != Zone::Container
    };
    let mut ports: SortedMap<(Selector, Selector), SortedSet<Ports>> = SortedMap::new();
    for (from, to, port) in flows {
        if !is_external(&to) || !isolate.egress.is_empty() {
            let is_outside = from != Selector::Host && is_external(&from);
            let from = if is_outside { Selector::Outside } else { from };
            ports.entry((from, to)).or_default().insert(port.into());
        }
    }
    let rule = |((from, to), ports): (_, SortedSet<_>)| Rule {
        from: vec![from],
        to: vec![to],
        ports: ports.into_iter().collect(),
        ..Rule::default()
    };
    Policy { isolate, allow: ports.into_iter().map(rule).collect(), ..Policy::default() }
}
