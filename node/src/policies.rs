//! Network policies as cluster-wide records (ADR 43).
//!
//! A record has the kind [`FactKind::POLICY`]. Its key is the network's id and the policy's name. A
//! removed policy stays as an edit without a value until its network is deleted.

mod identity;
mod members;
mod record;

use std::collections::BTreeMap;
use std::time::Instant;

use weft_api::{Definition, NetworkId, NodeId, Stamp};
use weft_networkdb::{FactError, FactKind};
use weft_policy::Policy;

use self::record::Record;
use crate::Node;

pub(crate) use identity::labels_of;
pub use members::TopologySource;
pub(crate) use record::PolicyJoin;

/// The network option that stands for the policy [`Policy::without_icc`], with the value `false`.
pub const ICC_OPTION: &str = "weft.icc";

/// One policy's current version, without its rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Orders the policy's edits, and names the author of this one.
    pub stamp: Stamp,
    /// The authors of concurrent edits that lost against this one.
    pub overruled: Vec<NodeId>,
    /// A hash of the policy, or `None` if this edit removed it.
    pub digest: Option<u64>,
}

/// The versions of each network's policies, by name.
pub type Versions = BTreeMap<NetworkId, BTreeMap<String, Version>>;

fn subject(network: NetworkId, name: &str) -> Vec<u8> {
    [network.as_bytes(), name.as_bytes()].concat()
}

fn has_icc_policy(network: &Definition) -> bool {
    network.options.get(ICC_OPTION).is_some_and(|value| value == "false")
}

/// Lists the policies of all networks, including removed ones. It does not decode their rules.
pub fn versions(node: &Node) -> Versions {
    let stored = node.db().facts(FactKind::POLICY).filter_map(|(subject, state)| {
        let (network, name) = subject.split_first_chunk()?;
        let network = node.db().definition(NetworkId::from_bytes(*network))?;
        Some((network.id, std::str::from_utf8(name).ok()?, Record::decode(state).ok()?.version()))
    });
    let implied = node.db().definitions().filter(|one| has_icc_policy(one)).map(|network| {
        let version = Version { stamp: network.stamp, overruled: Vec::new(), digest: Some(0) };
        (network.id, Policy::ICC, version)
    });
    let mut all = Versions::new();
    for (network, name, version) in stored.chain(implied) {
        all.entry(network).or_default().insert(name.to_owned(), version);
    }
    all
}

/// Returns the version of one policy, which may be a removal.
pub fn version(node: &Node, network: NetworkId, name: &str) -> Option<Version> {
    versions(node).remove(&network)?.remove(name)
}

/// Describes the outcome of concurrent edits, as the rest of a sentence about the policy.
pub fn describe_conflict(node: &Node, version: &Version) -> String {
    let winner = node.member_name(version.stamp.node);
    let losers: Vec<_> = version.overruled.iter().map(|id| node.member_name(*id)).collect();
    let edit = if version.digest.is_some() { "version" } else { "removal" };
    let losers = losers.join("`, `");
    format!(
        "was changed concurrently on `{losers}` and `{winner}`; the {edit} from `{winner}` is in force"
    )
}

/// Returns a policy as JSON, or `None` if it does not exist.
pub fn read(node: &Node, network: NetworkId, name: &str) -> Option<Vec<u8>> {
    let definition = node.db().definition(network)?;
    if name == Policy::ICC && has_icc_policy(definition) {
        return Some(Policy::without_icc(&definition.name).to_json());
    }
    let record = Record::decode(node.db().fact(FactKind::POLICY, &subject(network, name))?).ok()?;
    record.value().map(<[u8]>::to_vec)
}

/// Replaces a policy, or removes it with `None`, and returns the edit's stamp. The edit supersedes
/// all edits that this node knows.
///
/// # Errors
/// The replicated database refused the record.
pub fn write(
    node: &mut Node,
    (network, name): (NetworkId, &str),
    policy: Option<&Policy>,
    now: Instant,
) -> Result<Stamp, FactError> {
    let (subject, json) = (subject(network, name), policy.map(Policy::to_json).unwrap_or_default());
    let current = node.db().fact(FactKind::POLICY, &subject).map(Record::decode).transpose()?;
    let earliest = Stamp { lamport: node.db().lamport(), node: node.id() };
    let edited = Record::after(current.as_ref(), earliest, &json);
    let (stamp, state) = (edited.version().stamp, edited.encode());
    node.with_db(now, |db| db.put_fact(FactKind::POLICY, &subject, &state, now)).map(|()| stamp)
}
