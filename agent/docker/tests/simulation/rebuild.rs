//! Hosts leave the model Swarm, whose only manager is host 0.

use serde_json::{Value, json};
use weft_agent_docker::swarm::{Remnants, is_abandoned};
use weft_networkdb::Reach;
use weft_sim::nodes::Crash;

use crate::world::World;

const FORGET: &str = "run `weft forget`";
/// Covers the interval between an agent's regular readings of its engine's membership.
const READING_MS: u64 = 35_000;

/// Why an engine no longer reports its place in the model Swarm.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Absence {
    Left,
    /// The engine manages another Swarm. The model answers none of a manager's requests for it.
    Moved,
    /// The manager has restarted with autolock.
    Locked,
}

impl Absence {
    /// The field `Swarm` of `GET /info`.
    pub(crate) fn membership(self, host: usize) -> Value {
        match self {
            Self::Left => json!({"NodeID": "", "LocalNodeState": "inactive"}),
            Self::Locked => json!({"NodeID": "", "LocalNodeState": "locked"}),
            Self::Moved => json!({
                "NodeID": format!("moved{host}"), "LocalNodeState": "active",
                "ControlAvailable": true, "Cluster": {"ID": "swarm2"},
            }),
        }
    }
}

impl World {
    pub(crate) fn with_workers(seed: u64) -> Self {
        let mut world = Self::new(seed, 3);
        (1..3).for_each(|host| world.nodes.join(host, &[0]));
        world.run(1000);
        world.create_swarm(1);
        (0..3).for_each(|host| world.start_agent(host));
        let delay_ms = world.pick(0..30_000);
        world.run(READING_MS + delay_ms);
        world
    }

    fn lose_manager(&mut self) {
        self.agents[0] = None;
        self.nodes.crash(0, Crash::Now);
    }

    /// Host 1 creates a Swarm, whose leader calls the plugin.
    fn create_second_swarm(&mut self) {
        self.engines[1].absence = Some(Absence::Moved);
        self.note_activity(1);
    }

    /// Checks whether host 1 reports `mesh`, and whether it may replace it or which hint it gives.
    #[track_caller]
    fn expect(&self, is_reported: bool, expected: Result<bool, &str>) {
        assert_eq!(self.violation, None);
        let node = self.nodes.node(1);
        let mesh = node.definition_by_name("mesh").expect("the network");
        assert_eq!(is_abandoned(node, mesh), is_reported);
        match (Remnants::of(node, mesh, &[]).may_replace("mesh", FORGET), expected) {
            (Ok(found), Ok(expected)) if found == expected => {}
            (Err(error), Err(hint)) if error.hint.as_ref().is_some_and(|it| it.contains(hint)) => {}
            (found, _) => panic!("{found:?}, not {expected:?}"),
        }
    }
}

fn for_seeds(scenario: fn(&mut World)) {
    for seed in 0..4 {
        eprintln!("seed {seed}");
        scenario(&mut World::with_workers(seed));
    }
}

#[test]
fn a_rebuilt_swarm_gets_the_network_when_the_last_worker_has_left() {
    for_seeds(|world| {
        // The new Swarm may exist before the manager counts as failed.
        world.lose_manager();
        world.create_second_swarm();
        world.run(90_000);
        world.expect(true, Err("`docker swarm leave --force` on `"));
        world.engines[2].absence = Some(Absence::Left);
        world.run(5000);
        world.expect(true, Ok(true));
        world.restart_agent(1);
        world.run(READING_MS);
        world.expect(true, Ok(true));
    });
}

#[test]
fn a_swarm_that_survived_a_departure_keeps_its_network_until_its_manager_is_forgotten() {
    for_seeds(|world| {
        world.engines[2].absence = Some(Absence::Left);
        world.create_second_swarm();
        world.run(10_000);
        world.expect(false, Err("`docker swarm leave --force` on `"));
        world.run(60_000);
        world.expect(false, Ok(false));
        world.lose_manager();
        world.run(90_000);
        world.expect(false, Err(FORGET));
        world.nodes.forget(1, &[0], Reach::Present);
        world.run(10_000);
        world.expect(true, Ok(true));
    });
}

#[test]
fn a_swarm_that_all_hosts_have_left_is_gone_but_a_locked_one_is_not() {
    for_seeds(|world| {
        for (manager, is_gone) in [(Absence::Locked, false), (Absence::Left, true)] {
            for (engine, absence) in
                world.engines.iter_mut().zip([manager, Absence::Left, Absence::Left])
            {
                engine.absence = Some(absence);
            }
            world.run(READING_MS);
            world.expect(is_gone, Ok(is_gone));
        }
    });
}
