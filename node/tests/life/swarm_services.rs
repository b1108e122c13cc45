//! The records of a Swarm's services.

use weft_node::Effect;
use weft_node::access::swarm_services::{self, SwarmService};
use weft_policy::Labels;

use super::Host;

/// A manager asks its engine again for each service whose record differs from what it would write.
#[test]
fn swarm_services_are_read_as_they_were_written() {
    let mut host = Host::new();
    let network = host.network().id;
    let labels = [Labels::of([("team", "shop")]), Labels::of([]), Some(Labels::incomplete())];
    let written = Vec::from_iter(labels.into_iter().enumerate().map(|(number, label_digests)| {
        SwarmService { name: format!("s{number}"), label_digests, ..SwarmService::default() }
    }));
    host.node
        .write(swarm_services::replace(&host.node, network, written.clone()), host.now)
        .unwrap();
    assert_eq!(Vec::from_iter(swarm_services::all(&host.node).into_values()), written);
}

#[test]
fn a_swarm_service_that_is_too_large_ends_its_record_and_then_writes_nothing() {
    let mut host = Host::new();
    let network = host.network().id;
    let mut replace = |aliases: usize| {
        let aliases = vec!["a".repeat(60); aliases];
        let service = SwarmService { name: "web".to_owned(), aliases, ..SwarmService::default() };
        let writes = swarm_services::replace(&host.node, network, vec![service]);
        let is_stored = host.node.write(writes, host.now).is_ok();
        let effects = Vec::from_iter(std::iter::from_fn(|| host.node.poll_effect()));
        let has_written = effects.iter().any(|it| matches!(it, Effect::Persist(_)));
        (is_stored, has_written, swarm_services::all(&host.node).len())
    };
    assert_eq!(replace(1), (true, true, 1));
    assert_eq!(replace(1000), (false, true, 0));
    assert_eq!(replace(1000), (false, false, 0));
}
