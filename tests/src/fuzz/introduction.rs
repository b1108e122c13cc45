//! Fuzzes the introductions of mesh nodes, and the fields that they add to the tunnel record.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::mesh::{Family, mesh_address};
use weft_api::{Boot, ClusterId, NodeId};
use weft_networkdb::{Key, KeyRing, RecordKind};
use weft_node::Observation;
use weft_node::mesh;
use weft_node::mesh::endpoints::{self, Destination};
use weft_node::mesh::introduction::{self, LIFETIME, Reply, Request, STRANGERS_MAX};
use weft_node::{Node, NodeConfig};

const OWN: NodeId = NodeId::from_bytes([1; 16]);
const OWN_KEY: [u8; 32] = [1; 32];

/// Passes each line to a mesh node and to a direct node: as a request, as a reply, and as the end
/// of the node's tunnel record.
pub fn introduction(bytes: &[u8]) {
    for address in [mesh_address(OWN, Family::V4), [198, 51, 100, 1].into()] {
        let (key, now) = (Key::from_bytes([3; 32]), Instant::now());
        let config = NodeConfig {
            cluster: ClusterId::from_bytes([2; 16]),
            node: OWN,
            boot: Boot { counter: 1, nonce: 1 },
            name: "own".to_owned(),
            advertise: (address, 7950).into(),
            keys: KeyRing::new(1, key.clone()),
            seed: [4; 32],
            rest: Duration::ZERO,
        };
        let mut node = Node::new(config, Vec::new(), now).expect("an empty state");
        node.publish_tunnel(4789, (OWN_KEY, 51820), now).expect("a valid record");
        for line in bytes.split(|byte| *byte == b'\n') {
            receive(&mut node, line, &key, now);
            check(&node);
        }
        node.handle_timeout(now + LIFETIME);
        assert_eq!(mesh::peers(&node), [], "an introduced peer has not expired");
    }
}

fn receive(node: &mut Node, line: &[u8], key: &Key, now: Instant) {
    let key = key.fingerprint();
    if let Some(request) = introduction::decode::<Request>(line) {
        let before = mesh::peers(node);
        let Some(reply) = node.handle_introduction(&request, key, now) else { return };
        assert_eq!(introduction::decode(&introduction::encode(&reply)).as_ref(), Some(&reply));
        if reply.verdict.is_err() || request.sender.is_none() {
            assert_eq!(mesh::peers(node), before, "{reply:?}");
        }
    } else if let Some(reply) = introduction::decode::<Reply>(line) {
        let dialled = Destination { address: ([192, 0, 2, 1], 7950).into(), name: None };
        if let Some(request) = node.introduction(dialled, key)
            && node.handle_introduction_reply(&request, &reply, key, now).is_ok()
        {
            node.observe(Observation::TunnelReady(reply.responder.clone()), now);
        }
    } else {
        let record = node.db().record(RecordKind::TUNNEL_END, OWN.as_bytes()).expect("its record");
        let start = record.iter().position(|byte| *byte == b'{').unwrap_or(record.len());
        let mut changed = [&record[..start], line].concat();
        changed[0] = changed[0].saturating_add(1).min(100);
        // A record that is too long is refused.
        let _ = node.with_db(now, |db| {
            db.put_record(RecordKind::TUNNEL_END, OWN.as_bytes(), &changed, now)
        });
    }
}

fn check(node: &Node) {
    assert_eq!(node.db().members().count(), 1, "an introduction has added a member");
    let all = Vec::from_iter(mesh::peers(node).into_iter().chain(mesh::own(node)));
    assert!(all.len() <= STRANGERS_MAX + 1);
    assert_eq!(BTreeSet::from_iter(all.iter().map(|it| it.address)).len(), all.len());
    assert_eq!(BTreeSet::from_iter(all.iter().map(|it| it.key)).len(), all.len());
    assert!(endpoints::destinations(node).len() < all.len().max(1));
}
