//! Network policies as cluster-wide records (ADR 43).
//!
//! A record has the kind [`RecordKind::POLICY`]. Its key is the network's id and the policy's name.
//! A removed policy stays as an edit without a value until it is archived (ADR 74).

mod identity;
mod members;
pub mod perimeter;
mod record;
mod shared_addresses;
pub mod waiting;

use std::time::Instant;

use weft_api::{Definition, NetworkId, NodeId, Stamp};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::{MemberState, RecordError, RecordKind};
use weft_policy::Policy;

use self::record::Record;
use crate::access::BY_NAME;
use crate::{Node, limits};

pub use identity::{EngineLabels, is_reserved_option, unhashed_labels};
pub(crate) use identity::{labels_of, unhashed_labels_of};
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
pub type Versions = SortedMap<NetworkId, SortedMap<String, Version>>;

fn subject(network: NetworkId, name: &str) -> Vec<u8> {
    [network.as_bytes(), name.as_bytes()].concat()
}

/// Lists the keys of all records.
fn stored(node: &Node) -> impl Iterator<Item = (NetworkId, &str)> {
    node.db().records(RecordKind::POLICY).filter_map(|(subject, _)| {
        let (network, name) = subject.split_first_chunk()?;
        Some((NetworkId::from_bytes(*network), std::str::from_utf8(name).ok()?))
    })
}

fn stored_in<'a>(node: &'a Node, network: NetworkId, name: &str) -> Option<Record<'a>> {
    Record::decode(node.db().record(RecordKind::POLICY, &subject(network, name))?).ok()
}

/// Returns the earliest Lamport time of an edit that the archive does not override.
fn archived_until(node: &Node, network: NetworkId, name: &str) -> u64 {
    let removal =
        node.db().record_store().removed_version(RecordKind::POLICY, &subject(network, name));
    removal.unwrap_or_default()
}

fn has_icc_policy(network: &Definition) -> bool {
    network.options.get(ICC_OPTION).is_some_and(|value| value == "false")
}

/// Lists the policies of all networks, including removed ones. It does not decode their rules.
pub fn versions(node: &Node) -> Versions {
    let own = stored(node).filter(|(network, _)| node.db().definition(*network).is_some());
    let inherited = waiting::copies(node).flat_map(|(network, name, _)| {
        waiting::targets(node, network).map(move |one| (one.id, name))
    });
    let keys: SortedSet<_> = own.chain(inherited).collect();
    let stored = keys.into_iter().filter_map(|(network, name)| {
        Some((network, name, waiting::effective(node, network, name)?.version()))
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
    waiting::effective(node, network, name)?.value().map(<[u8]>::to_vec)
}

/// Returns whether this node may know a network but not yet the policies that waited for it: the
/// node has just started or reconnected, and is still fetching the cluster-wide records.
pub fn are_incomplete(node: &Node, network: NetworkId) -> bool {
    let db = node.db();
    let peers =
        || db.members().filter(|one| one.id != node.id() && one.state == MemberState::Alive);
    let creator = db.definition(network).map(|one| one.stamp.node);
    match peers().find(|one| Some(one.id) == creator) {
        Some(creator) => !db.records_synced(creator.id),
        None => peers().any(|one| !db.records_synced(one.id)),
    }
}

/// Replaces a policy, or removes it with `None`, and returns the edit's stamp. The edit supersedes
/// all edits that this node knows. A waiting policy is [`BY_NAME`] and its [`waiting::key`].
///
/// # Errors
/// The replicated database refused the record.
pub fn write(
    node: &mut Node,
    (network, name): (NetworkId, &str),
    policy: Option<&Policy>,
    now: Instant,
) -> Result<Stamp, RecordError> {
    let mut keys = vec![(network, name.to_owned())];
    if let Some(of) = waiting::name_of(node, network) {
        // Older releases ignore the copy, so each network of the name needs its own record.
        let all = waiting::targets(node, of).map(|one| one.id);
        let others = all.filter(|id| *id != network && !node.db().is_barred(*id));
        keys.extend(others.map(|id| (id, name.to_owned())));
        keys.push((BY_NAME, waiting::key(of, name)));
    }
    let exists = |(id, key): &(NetworkId, String)| {
        node.db().record_store().has_value(RecordKind::POLICY, &subject(*id, key))
    };
    if policy.is_some() && !keys.iter().any(exists) {
        limits::check_room(node)?;
    }
    let json = policy.map(Policy::to_record).unwrap_or_default();
    let current = keys.iter().filter_map(|(id, key)| stored_in(node, *id, key));
    let archived = keys.iter().map(|(id, key)| archived_until(node, *id, key).saturating_add(1));
    let earliest = Stamp { lamport: archived.fold(node.db().lamport(), u64::max), node: node.id() };
    let edited = Record::after(current.reduce(Record::merge).as_ref(), earliest, &json);
    let (stamp, state) = (edited.version().stamp, edited.encode());
    node.with_db(now, |db| {
        let mut subjects = keys.iter().map(|(id, key)| subject(*id, key));
        subjects.try_for_each(|subject| db.put_record(RecordKind::POLICY, &subject, &state, now))
    })?;
    Ok(stamp)
}
