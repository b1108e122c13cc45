//! Tests of `weft network encrypt --all` with many networks, on a single node.

use std::time::{Duration, Instant};

use weft_api::control::NetworkCreate;
use weft_api::{Boot, ClusterId, NetworkId, NodeId};
use weft_ipam::{BlockPool, ClusterPools};
use weft_networkdb::{Key, KeyRing};

use crate::encryption::{Failure, Obstacle, Outcome, Scope, Step};
use crate::endpoints::Call;
use crate::{Node, NodeConfig};

const NETWORKS: u8 = 50;
const TICK: Duration = Duration::from_millis(100);

struct Host {
    node: Node,
    now: Instant,
}

impl Host {
    fn new() -> Self {
        #[expect(clippy::disallowed_methods, reason = "virtual time has no other origin")]
        let now = Instant::now();
        let config = NodeConfig {
            cluster: ClusterId::from_bytes([1; 16]),
            node: NodeId::from_bytes([2; 16]),
            boot: Boot { counter: 1, nonce: 1 },
            name: "one".to_owned(),
            advertise: "192.0.2.1:7946".parse().unwrap(),
            keys: KeyRing::new(1, Key::from_bytes([3; 32])),
            seed: [4; 32],
            rest: Duration::ZERO,
        };
        let mut host = Self { node: Node::new(config, Vec::new(), now).unwrap(), now };
        let pools = ClusterPools {
            vnis: 1000..=1999,
            default4: BlockPool { pool: "10.128.0.0/16".parse().unwrap(), block_prefix: 24 },
            default6: BlockPool { pool: "fd00:1::/56".parse().unwrap(), block_prefix: 64 },
        };
        host.node.found_cluster(&pools, now);
        host.pass(20 * TICK);
        for number in 1..=NETWORKS {
            let id = NetworkId::from_bytes([number; 16]);
            let request = NetworkCreate::named(format!("net-{number}"));
            host.node.define_network(id, request, Vec::new(), Call(number.into()), host.now);
            host.pass(TICK);
        }
        assert_eq!(host.unencrypted(), usize::from(NETWORKS));
        host
    }

    fn unencrypted(&self) -> usize {
        self.node.db.definitions().filter(|it| !it.is_encrypted()).count()
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            self.node.handle_timeout(self.now);
            while self.node.poll_effect().is_some() {}
        }
    }

    /// Runs the command with a data path that needs `batch_time` to switch each batch.
    fn encrypt_all(&mut self, batch_time: Duration) -> Outcome {
        let id = self.node.start_encryption(Scope::All, self.now).unwrap();
        for _ in 0..1000 {
            self.pass(TICK);
            // A member receives repeated requests while it works. Only the last one is current.
            let inspection =
                self.node.poll_encryption_task(self.now).and_then(|mut it| it.inspections.pop());
            if let Some(inspection) = inspection {
                if inspection.step == Step::Switch {
                    self.pass(batch_time);
                }
                self.node.finish_inspection(&inspection, Vec::new(), self.now);
            }
            if let Some(outcome) = self.node.take_encryption_outcome(id) {
                return outcome;
            }
        }
        panic!("the command does not end");
    }
}

#[test]
fn the_time_limit_blames_no_member_and_a_repetition_continues() {
    let mut host = Host::new();
    assert_eq!(host.encrypt_all(Duration::from_secs(22)), Err(Failure::TimeLimit));
    let remaining = host.unencrypted();
    assert!((1..usize::from(NETWORKS)).contains(&remaining), "{remaining} networks remain");
    assert_eq!(host.encrypt_all(Duration::from_secs(22)).unwrap().len(), remaining);
}

#[test]
fn a_member_that_exceeds_the_limit_of_a_batch_is_named() {
    let mut host = Host::new();
    let obstacles = vec![(host.node.id, Obstacle::Silent)];
    let outcome = host.encrypt_all(Duration::from_secs(31));
    assert_eq!(outcome, Err(Failure::Members { is_committed: true, obstacles }));
}
