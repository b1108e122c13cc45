//! The model Swarm, whose only manager is host 0, marks a worker as down.

use crate::world::World;

impl World {
    fn set_down(&mut self, host: usize, is_down: bool) {
        self.swarm().down.clear();
        self.swarm().down.extend(is_down.then_some(host));
        self.swarm_event("node", "update", &format!("node{host}"));
    }

    /// Returns the workers that host 1 knows to be down.
    fn known_down(&self) -> Vec<usize> {
        assert_eq!(self.violation, None);
        let is_down = |host: &usize| {
            let peer = self.nodes.node(1).peers().get(self.nodes.node(*host).id());
            peer.is_some_and(|peer| peer.is_swarm_node_down())
        };
        (1..3).filter(is_down).collect()
    }
}

#[test]
fn a_node_is_down_from_the_swarms_verdict_until_shortly_after_its_return() {
    for seed in 0..10 {
        let mut world = World::with_workers(seed);
        world.set_down(2, true);
        world.run(5000);
        assert_eq!(world.known_down(), [2], "seed {seed}");
        world.restart_agent(0);
        world.change_leader();
        for _ in 0..200 {
            world.run(200);
            assert_eq!(world.known_down(), [2], "seed {seed}");
        }
        world.set_down(2, false);
        world.run(2000);
        assert_eq!(world.known_down(), [2], "seed {seed}");
        world.run(6000);
        assert!(world.known_down().is_empty(), "seed {seed}");
    }
}

#[test]
fn a_swarm_without_a_quorum_withdraws_nothing() {
    let mut world = World::with_workers(1);
    world.set_down(2, true);
    world.run(5000);
    assert_eq!(world.known_down(), [2]);
    world.swarm().leader = None;
    world.run(70_000);
    assert!(world.known_down().is_empty());
}
