//! Network policies as cluster-wide records (ADR 43).
//!
//! A removed policy stays as an edit without a value until it is archived (ADR 74).

mod members;
pub mod perimeter;
mod shared_addresses;
pub mod waiting;

use weft_api::{Definition, NetworkId, Stamp};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::MemberState;
use weft_policy::Policy;

pub use self::members::TopologySource;
pub use crate::records::Version;
use crate::records::{BY_NAME, PolicyRecord, Writes};
use crate::state::State;

/// The network option that stands for the policy [`Policy::without_icc`], with the value `false`.
pub const ICC_OPTION: &str = "weft.icc";

/// The versions of each network's policies, by name.
pub type Versions = SortedMap<NetworkId, SortedMap<String, Version>>;

/// Lists all records, with their networks and names.
fn stored(state: &State) -> impl Iterator<Item = (NetworkId, &str, &PolicyRecord)> {
    state.records.policies.iter().map(|((network, name), record)| (*network, &**name, record))
}

fn stored_in<'a>(state: &'a State, network: NetworkId, name: &str) -> Option<&'a PolicyRecord> {
    state.records.policies.get(&(network, name.to_owned()))
}

fn has_icc_policy(network: &Definition) -> bool {
    network.options.get(ICC_OPTION).is_some_and(|value| value == "false")
}

/// Lists the policies of all networks, including removed ones. It does not decode their rules.
pub fn versions(state: &State) -> Versions {
    let own = stored(state).map(|(network, name, _)| (network, name));
    let own = own.filter(|(network, _)| state.definition(*network).is_some());
    let inherited = waiting::copies(state).flat_map(|(network, name, _)| {
        waiting::targets(state, network).map(move |one| (one.id, name))
    });
    let keys: SortedSet<_> = own.chain(inherited).collect();
    let stored = keys.into_iter().filter_map(|(network, name)| {
        Some((network, name, waiting::effective(state, network, name)?.version()))
    });
    let implied = state.definitions().filter(|one| has_icc_policy(one)).map(|network| {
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
pub fn version(state: &State, network: NetworkId, name: &str) -> Option<Version> {
    versions(state).remove(&network)?.remove(name)
}

/// Describes the outcome of concurrent edits, as the rest of a sentence about the policy.
pub fn describe_conflict(state: &State, version: &Version) -> String {
    let winner = state.member_name(version.stamp.node);
    let losers: Vec<_> = version.overruled.iter().map(|id| state.member_name(*id)).collect();
    let edit = if version.digest.is_some() { "version" } else { "removal" };
    let losers = losers.join("`, `");
    format!(
        "was changed concurrently on `{losers}` and `{winner}`; the {edit} from `{winner}` is in force"
    )
}

/// Returns a policy as JSON, or `None` if it does not exist.
pub fn read(state: &State, network: NetworkId, name: &str) -> Option<Vec<u8>> {
    let definition = state.definition(network)?;
    if name == Policy::ICC && has_icc_policy(definition) {
        return Some(Policy::without_icc(&definition.name).to_json());
    }
    waiting::effective(state, network, name)?.value().map(<[u8]>::to_vec)
}

/// Returns whether this node may know a network but not yet the policies that waited for it: the
/// node has just started or reconnected, and is still fetching the cluster-wide records.
pub fn are_incomplete(state: &State, network: NetworkId) -> bool {
    let peers =
        || state.members().filter(|one| one.id != state.id() && one.state == MemberState::Alive);
    let creator = state.definition(network).map(|one| one.stamp.node);
    match peers().find(|one| Some(one.id) == creator) {
        Some(creator) => !state.records_synced(creator.id),
        None => peers().any(|one| !state.records_synced(one.id)),
    }
}

/// Replaces a policy, or removes it with `None`. Returns the edit's stamp and its writes. The edit
/// supersedes all edits that this node knows. A waiting policy is [`BY_NAME`] and its
/// [`waiting::key`].
pub fn edit(
    state: &State,
    (network, name): (NetworkId, &str),
    policy: Option<&Policy>,
) -> (Stamp, Writes) {
    let mut keys = vec![(network, name.to_owned())];
    if let Some(of) = waiting::name_of(state, network) {
        // After a partition, each network of the name has its own record.
        let all = waiting::targets(state, of).map(|one| one.id);
        let others = all.filter(|id| *id != network && !state.is_barred(*id));
        keys.extend(others.map(|id| (id, name.to_owned())));
        keys.push((BY_NAME, waiting::key(of, name)));
    }
    let current = Vec::from_iter(keys.iter().filter_map(|key| state.records.policies.get(key)));
    let is_new = policy.is_some() && current.iter().all(|it| it.value().is_none());
    let archived = keys.iter().map(|(id, key)| PolicyRecord::archived_until(state, *id, key));
    let lamport = archived.map(|it| it.saturating_add(1)).fold(state.lamport(), u64::max);
    let edited = PolicyRecord::after(
        current.into_iter().cloned().reduce(PolicyRecord::merge).as_ref(),
        Stamp { lamport, node: state.id() },
        &policy.map(Policy::to_record).unwrap_or_default(),
    );
    let mut writes = Writes::new();
    for (id, key) in &keys {
        let write = edited.write(*id, key);
        writes.push(if is_new && writes.is_empty() { write.limited() } else { write });
        if *id == BY_NAME && policy.is_none() {
            writes.extend(waiting::unmark_name(state, key));
        }
    }
    (edited.version().stamp, writes)
}
