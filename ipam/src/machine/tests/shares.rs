//! How much of a pool each node owns, and how much stays usable when failed nodes are replaced but
//! never removed with `weft forget`.

use std::time::Duration;

use super::cluster::{Cluster, address, definition, endpoint, id, pools};
use super::swarm::swarm;
use crate::Error;
use crate::machine::range_requests::ACCEPT_DELAYED;
use crate::message::{AskWant, Message, TransferId, Urgency};
use crate::request::{BlockWant, Purpose, Request, Want};
use crate::space::Space;

const SECOND: Duration = Duration::from_secs(1);
const SLASH_16: &str = "10.0.0.0/16";

/// A cluster whose first node created the cluster and one network.
struct Fleet {
    cluster: Cluster,
    space: Space,
    /// The index of the node that currently fills each slot of the fleet. A replacement node takes
    /// the slot of the failed node.
    slots: Vec<usize>,
    endpoints: u64,
}

impl Fleet {
    fn new(nodes: usize, pool: &str) -> Self {
        let mut cluster = Cluster::new(nodes, 1);
        cluster.act(0, |ipam, now| ipam.found_cluster(&default_pools(), now));
        cluster.run(SECOND);
        let space = cluster.define(&definition(1, 0, pool));
        Self { cluster, space, slots: (0..nodes).collect(), endpoints: 0 }
    }

    /// Allocates up to `limit` addresses, one after the other. Returns how many succeeded.
    fn allocate(&mut self, node: usize, limit: usize) -> usize {
        for count in 0..limit {
            self.endpoints += 1;
            match self.cluster.any(node, self.space, self.endpoints) {
                Ok(_) => {}
                Err(Error::NoAvailableIps(_)) => return count,
                Err(other) => panic!("{other}"),
            }
        }
        limit
    }

    /// Adds a node that allocates `endpoints` addresses, slowly enough for its advance requests for
    /// more addresses to complete.
    fn join(&mut self, endpoints: usize) -> usize {
        let node = self.cluster.add();
        self.cluster.run(SECOND / 10);
        for _ in 0..endpoints {
            self.allocate(node, 1);
            self.cluster.run(SECOND / 100);
        }
        node
    }

    /// Replaces the nodes in these slots, one after the other. Each new node has one endpoint.
    fn replace(&mut self, slots: impl IntoIterator<Item = usize>) {
        for slot in slots {
            self.cluster.destroy(self.slots[slot]);
            self.slots[slot] = self.join(1);
        }
    }

    fn share(&self, node: usize) -> u128 {
        self.cluster.owners(node, self.space).get(&id(node)).copied().unwrap_or(0)
    }

    /// The number of values that the live nodes own.
    fn usable(&self, space: Space) -> u128 {
        let live = self.cluster.live();
        let owners = self.cluster.owners(live[0], space);
        live.iter().filter_map(|&node| owners.get(&id(node))).sum()
    }

    fn isolate(&mut self, node: usize) {
        self.cluster.isolated = Some([node].into());
        self.cluster.members_changed();
    }
}

/// The agent's default pools, which have room for only 256 IPv4 subnets.
fn default_pools() -> crate::ClusterPools {
    let mut pools = pools();
    pools.default4.pool = "10.64.0.0/12".parse().unwrap();
    pools
}

#[test]
fn three_quarters_of_each_pool_stay_usable_after_200_replacements() {
    let mut fleet = Fleet::new(3, SLASH_16);
    fleet.replace([2; 200]);
    let pools = default_pools();
    let spaces = [
        (fleet.space, 1 << 16),
        (Space::Vni, 1 << 23),
        (Space::Blocks(pools.default4), 256),
        (Space::Blocks(pools.default6), 1 << 16),
    ];
    for (usable, size) in spaces.map(|(space, size)| (fleet.usable(space), size)) {
        assert!(usable >= size / 4 * 3, "{usable} of {size}");
    }
    let newest = fleet.slots[2];
    for want in [BlockWant::Vni, BlockWant::Default4, BlockWant::Default6] {
        fleet.cluster.take(newest, want, &[]).unwrap();
    }
    assert_eq!(fleet.allocate(newest, 49_152), 49_152);
    fleet.cluster.assert_partition(fleet.space);
}

#[test]
fn three_quarters_stay_usable_if_only_the_creator_survives() {
    for (pool, size) in [(SLASH_16, 1 << 16), ("fd00::/64", 1 << 64)] {
        let mut fleet = Fleet::new(3, pool);
        fleet.replace([1, 2].repeat(100));
        let usable = fleet.usable(fleet.space);
        assert!(usable >= size / 4 * 3, "{pool}: {usable}");
    }
}

#[test]
fn reserves_outlive_the_creator_and_200_more_replacements() {
    let mut fleet = Fleet::new(3, SLASH_16);
    fleet.replace([0]);
    assert_eq!(fleet.usable(fleet.space), 2 * 4094);
    fleet.replace([0; 200]);
    assert_eq!(fleet.usable(fleet.space), 2 * 4094 - 200 * 16);
}

#[test]
fn rolling_replacement_of_every_node_keeps_a_reserve() {
    let orders = [[0, 1, 2], [1, 0, 2], [1, 2, 0]];
    let usable = orders.map(|order| {
        let mut fleet = Fleet::new(3, SLASH_16);
        [(); 2].map(|()| {
            fleet.replace(order);
            fleet.usable(fleet.space)
        })
    });
    assert!(usable.iter().all(|[once, twice]| *once >= 2000 && *twice >= 500), "{usable:?}");
}

#[test]
fn node_that_joins_during_a_takeover_gets_default_pools_after_the_reuse_delay() {
    let mut fleet = Fleet::new(1, SLASH_16);
    let successor = fleet.join(0);
    let space = Space::Blocks(default_pools().default4);
    // Leave the successor no pools to spare, apart from those that it takes over.
    for _ in 0..8 {
        fleet.cluster.take(successor, BlockWant::Default4, &[]).unwrap();
    }
    fleet.cluster.destroy(0);
    fleet.cluster.act(successor, |ipam, now| ipam.inherit(&[id(0)], &[], now));
    let node = fleet.join(0);
    fleet.cluster.run(SECOND);
    assert_eq!(fleet.cluster.owners(node, space).get(&id(node)), None);
    fleet.cluster.run(90 * SECOND);
    assert_eq!(fleet.cluster.owners(node, space).get(&id(node)), Some(&16), "a reserve");
}

#[test]
fn last_reserve_is_split_only_once() {
    let mut fleet = Fleet::new(2, SLASH_16);
    fleet.replace([0; 20]);
    assert!(fleet.share(1) >= 2047 - 20 * 16, "{}", fleet.share(1));
}

#[test]
fn partitioned_node_allocates_the_free_part_of_its_share() {
    for (pool, endpoints, left) in [
        (SLASH_16, 0, 0),
        (SLASH_16, 1, 15),
        (SLASH_16, 8, 8),
        (SLASH_16, 9, 23),
        (SLASH_16, 100, 28),
        ("fd00::/64", 1, 15),
        ("10.0.0.0/24", 1, 7),
        ("10.0.0.0/24", 8, 0),
    ] {
        let mut fleet = Fleet::new(3, pool);
        let node = fleet.join(endpoints);
        fleet.isolate(node);
        assert_eq!(fleet.allocate(node, 1000), left, "{pool} with {endpoints} endpoints");
    }
}

#[test]
fn partitioned_node_allocates_its_reserve() {
    for (pool, reserve) in [(SLASH_16, 4094), ("10.0.0.0/20", 254), ("10.0.0.0/24", 63)] {
        let mut fleet = Fleet::new(3, pool);
        fleet.isolate(1);
        assert_eq!(fleet.allocate(1, 5000), reserve, "{pool}");
    }
}

#[test]
fn share_doubles_with_demand_up_to_a_limit() {
    let mut fleet = Fleet::new(3, SLASH_16);
    let node = fleet.join(0);
    let mut shares = Vec::new();
    for _ in 0..400 {
        fleet.allocate(node, 8);
        fleet.cluster.run(SECOND / 100);
        shares.push(fleet.share(node));
    }
    shares.dedup();
    assert_eq!(shares, [16, 32, 64, 128, 256, 512, 1024, 2048, 3072, 4096]);
}

#[test]
fn burst_of_1000_requests_needs_two_grants() {
    let mut fleet = Fleet::new(3, SLASH_16);
    let (node, space) = (fleet.join(0), fleet.space);
    let grants = |fleet: &Fleet| {
        let donations = fleet.cluster.nodes[0].ipam.as_ref().unwrap().donations[&id(node)].values();
        donations.filter(|donation| donation.subject == space.subject()).count()
    };
    let request = |e| {
        let purpose = Purpose::Endpoint(endpoint(e));
        Request { space, want: Want::Serial, within: None, purpose }
    };
    let tickets: Vec<_> = (0..1000).map(|e| fleet.cluster.submit(node, request(e))).collect();
    for ticket in tickets {
        fleet.cluster.answer(ticket).unwrap();
    }
    assert_eq!(grants(&fleet), 2);
}

#[test]
fn replaced_swarm_leaders_lose_shares_in_proportion_to_their_tasks() {
    let mut fleet = Fleet::new(3, SLASH_16);
    for _ in 0..20 {
        let leader = fleet.join(0);
        for _ in 0..100 {
            address(&fleet.cluster.ask(leader, swarm(fleet.space, Want::Serial)));
            fleet.cluster.run(SECOND / 100);
        }
        fleet.cluster.destroy(leader);
    }
    assert_eq!(fleet.usable(fleet.space), (1 << 16) - 20 * 128);
}

#[test]
fn ask_without_a_size_gets_a_first_grant() {
    // Weft 0.2.0 requests its first range with the size field `last` set to zero.
    for last in [0, ACCEPT_DELAYED] {
        let mut fleet = Fleet::new(3, SLASH_16);
        let (node, space) = (fleet.join(0), fleet.space);
        let ranges = vec![space.usable()];
        let want = AskWant::Block { ranges, need: 1, last, urgency: Urgency::Waiting };
        let ask_id = TransferId { boot: 77, serial: 1 };
        let ask = Message::Ask { id: ask_id, subject: space.subject(), want };
        let bytes = crate::codec::encode(&ask);
        fleet.cluster.act(0, |ipam, now| ipam.handle_message(id(node), &bytes, now));
        assert_eq!(fleet.cluster.owners(0, space)[&id(node)], 16);
    }
}

#[test]
fn a_node_that_joins_later_can_allocate_while_the_only_other_node_is_down() {
    for pool in [SLASH_16, "10.0.0.0/24"] {
        let mut fleet = Fleet::new(1, pool);
        let Space::Subnet { network, .. } = fleet.space else { unreachable!() };
        let [second, third] = [0, 0].map(|endpoints| fleet.join(endpoints));
        fleet.cluster.define(&definition(1, 0, pool));
        for node in [second, third] {
            fleet.cluster.act(node, |ipam, now| ipam.request_reserve(network, now));
            fleet.cluster.run(SECOND);
        }
        assert_eq!(fleet.share(third), 0, "{pool}: one reserve is enough");
        fleet.cluster.kill(0);
        assert_eq!(fleet.allocate(second, 20), 20, "{pool}");
    }
}
