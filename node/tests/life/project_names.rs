//! The records of the projects' names.

use weft_names::{Project, ProjectNames};
use weft_node::Effect;
use weft_node::projects::names::{self, Source};

use super::Host;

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
