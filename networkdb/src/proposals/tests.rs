use std::time::Duration;

use weft_api::{Boot, Definition, NetworkId, Stamp, Subnet, Vni};

use super::{MemberChange, Origin, Outcome, ProposalBody, ProposalId};
use cluster::Cluster;

mod cluster;
mod crashes;
mod definitions;
mod deletes;
mod forgets;
mod mesh;
mod messages;
mod partitions;
mod property;
mod rotations;
mod view;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// The node returned or restarted.
const UP: MemberChange = MemberChange::Up { boot: Boot { counter: 1, nonce: 1 } };

fn network(n: u8) -> NetworkId {
    NetworkId::from_bytes([n; 16])
}

fn definition(n: u8, name: &str, pool: &str) -> Definition {
    let subnet = Subnet {
        pool: pool.parse().unwrap(),
        gateway: None,
        range: None,
        auxiliary: [].into(),
        vni: Vni::new(8_388_608 + u32::from(n)).unwrap(),
    };
    Definition {
        id: network(n),
        name: name.to_owned(),
        driver: "overlay".to_owned(),
        ipam: "weft".to_owned(),
        subnets: vec![subnet],
        options: [].into(),
        mtu: None,
        internal: false,
        stamp: Stamp::default(),
    }
}

/// A proposal to create a network with a pool that the user specified.
fn asked(n: u8, name: &str, pool: &str) -> ProposalBody {
    ProposalBody::Define { definition: definition(n, name, pool), origins: vec![Origin::Asked] }
}

/// A proposal to create a network for which the user gave only a name. The proposing node chose the
/// pool `10.128.n.0/24`.
fn by_name(n: u8, name: &str) -> ProposalBody {
    let definition = definition(n, name, &format!("10.128.{n}.0/24"));
    ProposalBody::Define { definition, origins: vec![Origin::Default] }
}

fn outcome(cluster: &Cluster, n: u8, proposal: ProposalId) -> &Outcome {
    cluster.node(n).decided.get(&proposal).expect("the proposal is decided")
}

/// Returns the network that a proposal to create a network resulted in.
fn got(cluster: &Cluster, n: u8, proposal: ProposalId) -> NetworkId {
    match outcome(cluster, n, proposal) {
        Outcome::Defined(definition) | Outcome::Joined(definition) => definition.id,
        other @ (Outcome::Deleted(_)
        | Outcome::Forgotten(_)
        | Outcome::Rotated(_)
        | Outcome::Refused(_)) => {
            panic!("{other:?}")
        }
    }
}

/// Defines a network and waits until all nodes know it.
fn given(cluster: &mut Cluster, n: u8, body: ProposalBody) -> NetworkId {
    let proposal = cluster.submit(n, body);
    cluster.run_for(SECOND);
    got(cluster, n, proposal)
}

fn has(cluster: &Cluster, n: u8, network: NetworkId) -> bool {
    cluster.node(n).view.definitions.get(network).is_some()
}
