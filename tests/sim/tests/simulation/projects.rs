//! The modes of networks' names, and the records of projects' names.

use std::time::Duration;

use weft_api::{Definition, NetworkId};
use weft_ipam::{Request, Space, Want};
use weft_names::{NameMode, Project, ProjectNames};
use weft_node::projects::names::Source;
use weft_node::projects::{mode, names};
use weft_node::services::ServiceName;
use weft_node::services::scoped::{self, Scope};
use weft_sim::nodes::{Crash, Nodes};

const SEEDS: u64 = 5;
const SETTLE: Duration = Duration::from_secs(60);

fn create(nodes: &mut Nodes, host: usize, name: &str) -> Definition {
    nodes.create(host, name, None);
    nodes.run(SETTLE);
    nodes.node(host).db().definition_by_name(name).expect("a new network").clone()
}

/// Returns the mode, on which the running nodes must agree.
fn mode_of(nodes: &Nodes, network: NetworkId) -> NameMode {
    let running = nodes.members().filter(|host| nodes.runs(*host));
    let all = Vec::from_iter(running.map(|it| nodes.node(it).catalog().has_project_names(network)));
    assert!(all.iter().all(|it| *it == all[0]), "{all:?}");
    if all[0] { NameMode::Project } else { NameMode::Shared }
}

fn switch(nodes: &mut Nodes, network: &Definition, new: NameMode) {
    nodes
        .with_node(0, |node, now| node.write(mode::set(node, network, new), now))
        .expect("a small record");
    nodes.quiet(SETTLE);
}

#[test]
fn a_name_keeps_its_mode_through_restarts_and_redeployments() {
    for seed in 0..SEEDS {
        let mut nodes = Nodes::formed(seed, 3);
        let early = create(&mut nodes, 0, "early");
        nodes.crash(2, Crash::Now);
        nodes.run(SETTLE);
        let late = create(&mut nodes, 1, "late");
        nodes.restart(2);
        nodes.quiet(SETTLE);
        let modes = [early.id, late.id].map(|id| mode_of(&nodes, id));
        assert_eq!(modes, [NameMode::Project; 2], "seed {seed}");

        switch(&mut nodes, &late, NameMode::Shared);
        for (old, mode) in [(early, NameMode::Project), (late, NameMode::Shared)] {
            nodes.delete(0, old.id);
            nodes.quiet(SETTLE);
            let new = create(&mut nodes, 1, &old.name);
            assert_eq!(mode_of(&nodes, new.id), mode, "seed {seed}, `{}`", old.name);
        }
    }
}

#[test]
fn a_project_keeps_its_names_while_their_host_is_down_and_until_it_is_removed() {
    for seed in 0..SEEDS {
        let mut nodes = Nodes::formed(seed, 3);
        let blog: Project = "blog".parse().unwrap();
        let db = ProjectNames { all: ["db".to_owned()].into(), ..ProjectNames::default() };
        let written = nodes.with_node(2, |node, now| {
            node.write(
                names::set(node, &(Source::Engine(node.id()), blog.clone()), db.clone(), &mut 0),
                now,
            )
        });
        written.unwrap();
        nodes.quiet(SETTLE);
        nodes.crash(2, Crash::Now);
        nodes.crash(0, Crash::Now);
        nodes.reboot(0);
        nodes.run(SETTLE);
        let known = |nodes: &Nodes| {
            Vec::from_iter(nodes.node(0).catalog().project_names().map(|it| it.1.clone()))
        };
        assert_eq!(known(&nodes), [db], "seed {seed}");
        nodes.forget_without_waiting(1, 2);
        nodes.run(SETTLE);
        assert_eq!(known(&nodes), [], "seed {seed}");
    }
}

#[test]
fn one_project_takes_a_shared_service_and_a_switch_back_keeps_all_addresses() {
    let mut nodes = Nodes::formed(0, 2);
    let network = create(&mut nodes, 0, "apps");
    let declare = |nodes: &mut Nodes, scope: &Scope, port| {
        let held = nodes.with_node(0, |node, now| {
            let followed = scoped::follow_labels(node, (network.id, "web"), scope, port);
            let (held, writes) = followed.expect("labels own the name");
            node.write(writes, now).map(|()| held)
        });
        if held.unwrap().is_empty() {
            let space = Space::Subnet { network: network.id, pool: network.subnets[0].pool };
            let purpose = scope.purpose(&ServiceName { name: "web".to_owned(), port });
            nodes.reserve(0, Request { space, want: Want::First, within: None, purpose });
        }
        nodes.quiet(SETTLE);
    };
    let services = |nodes: &Nodes| nodes.node(1).catalog().network(network.id).services().to_vec();
    switch(&mut nodes, &network, NameMode::Shared);
    declare(&mut nodes, &Scope::Network, Some(80));
    let shared = services(&nodes)[0].addresses.clone();

    switch(&mut nodes, &network, NameMode::Project);
    assert_eq!(services(&nodes)[0].scope, Scope::Unassigned);
    for (project, port) in [("blog", Some(80)), ("wiki", None)] {
        declare(&mut nodes, &Scope::Project(project.parse().ok()), port);
    }
    let all = services(&nodes);
    let listed = Vec::from_iter(all.iter().map(|it| (it.display_name(), it.name.port)));
    assert_eq!(listed, [("blog_web".to_owned(), Some(80)), ("wiki_web".to_owned(), None)]);
    assert!(all[0].addresses == shared && all[1].addresses != shared);

    switch(&mut nodes, &network, NameMode::Shared);
    let [merged] = &services(&nodes)[..] else { panic!("the services were not merged") };
    assert_eq!((&merged.scope, merged.addresses.len()), (&Scope::Network, 2));
}
