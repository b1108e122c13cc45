//! Values that do not fit into their record or entry.

use weft_api::EndpointId;
use weft_names::{Project, ProjectNames};
use weft_node::endpoints::EndpointCommand;
use weft_node::projects::names::{self, Source};
use weft_node::{Effect, SERVES_MAX};

use super::{Host, make};

#[test]
fn names_that_do_not_fit_into_their_record_are_reported() {
    let mut host = Host::new();
    let key = (Source::Engine(host.node.id()), "shop".parse::<Project>().unwrap());
    let mut omitted = 0;
    let mut set = |count: usize| {
        let long = (0..count).map(|number| format!("{number:050}"));
        let all = long.chain(["db".to_owned()]).collect();
        let names = ProjectNames { all, ..ProjectNames::default() };
        let writes = names::set(&host.node, &key, names, &mut omitted);
        let has_writes = !writes.is_empty();
        host.node.write(writes, host.now).unwrap();
        let effects = Vec::from_iter(std::iter::from_fn(|| host.node.poll_effect()));
        let stored = &names::all(&host.node)[&key].all;
        assert!(stored.contains("db"), "the shortest names stay");
        let is_reported = effects.contains(&Effect::Overflow("ProjectNames".to_owned()));
        (has_writes, stored.len() == count + 1, is_reported)
    };
    assert_eq!(set(100), (true, true, false));
    assert_eq!(set(100), (false, true, false));
    assert_eq!(set(1000), (true, false, true));
    assert_eq!(set(1001), (true, false, true), "the further name changes no stored name");
    assert_eq!(set(1001), (false, false, false));
}

#[test]
fn virtual_ips_that_do_not_fit_into_a_containers_entry_are_reported() {
    let mut host = Host::new();
    let (blue, id) = (host.network(), EndpointId::from_bytes([1; 16]));
    host.ask(|node, call, now| node.make_endpoint(make(&blue, 1), call, now));
    let mut serve = |count: usize| {
        let addresses = Vec::from_iter((0..count).map(|last| [10, 1, 1, last as u8].into()));
        host.node.order(id, EndpointCommand::Serve(addresses), None, host.now);
        let effects = Vec::from_iter(std::iter::from_fn(|| host.node.poll_effect()));
        // The health checks compare their results with the stored list.
        let stored = host.node.endpoints().get(id).unwrap().sandbox.as_ref().unwrap().serves.len();
        let published = host.node.catalog().container(blue.id, id).unwrap().serves.len();
        (stored, published, effects.contains(&Effect::Overflow("VirtualIps".to_owned())))
    };
    assert_eq!(serve(SERVES_MAX), (SERVES_MAX, SERVES_MAX, false));
    assert_eq!(serve(SERVES_MAX + 1), (SERVES_MAX + 1, SERVES_MAX, true));
}
