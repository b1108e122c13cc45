//! `weft forget`: resolves the named members, proposes their removal to the cluster, and explains
//! refusals.

use std::collections::BTreeSet;

use weft_api::NodeId;
use weft_api::control::{ControlError, ForgetRequest, MemberResource, MemberState};
use weft_networkdb::{ClaimError, Member, Outcome};
use weft_node::Node;

use super::Cluster;
use super::keys::reach;
use crate::control::{Answer, ErrorKind, resolve};
use crate::core::quorum;
use crate::networks::requests;
use crate::runtime::errors::{Names, listed};

const FORCE: &str = "\
    or add --force if all named members are permanently stopped; addresses that an \
    unreachable member got from the named members may then be allocated twice";

impl Cluster {
    /// Permanently removes members from the cluster (`weft forget`), and returns them. It is not an
    /// error to name a member that has already left or been removed.
    pub(crate) async fn forget(&self, request: ForgetRequest) -> Answer<Vec<MemberResource>> {
        let members = self.members().await?;
        let victims = named(&request.nodes, &members)?;
        if !self.core.with_node(|node, _| node.ipam().knows_owners()).await? {
            return Err(ControlError::unavailable(
                "this node has not synced address ownership yet",
            )
            .with_hint("try again when `weft status` shows `ready`, or on another member"));
        }
        let reach = reach(request.force);
        let named: Vec<NodeId> = victims.iter().copied().collect();
        let forget = move |node: &mut Node, now| node.forget(named, reach, now);
        match requests::propose(&self.core, forget).await? {
            Ok(Outcome::Forgotten(nodes)) => {
                let named = members.iter().filter(|member| nodes.contains(&member.id));
                let names: Vec<&str> = named.map(|member| member.name.as_str()).collect();
                tracing::warn!(members = names.join(", "), "members forgotten");
            }
            Ok(_) | Err(ClaimError::AlreadyGone { .. }) => {}
            Err(error) => {
                let names = self.core.node_names().await;
                let explain = move |node: &mut Node, _| {
                    let by_voters = refused_by_voters(node, &victims, &error, &names);
                    by_voters.filter(|_| !request.force).unwrap_or_else(|| refused(&error, &names))
                };
                return Err(self.core.with_node(explain).await?);
            }
        }
        let members = self.members().await?;
        Ok(members.into_iter().filter(|member| victims.contains(&member.id)).collect())
    }
}

/// Finds the nodes that `weft forget` should remove. If several nodes share a name and exactly one
/// of them has failed, the name selects the failed node.
fn named(wanted: &[String], members: &[MemberResource]) -> Answer<BTreeSet<NodeId>> {
    if wanted.is_empty() {
        return Err(ControlError::invalid("no member was specified").with_hint("name at least one"));
    }
    let find = |text: &String| match only_named(text, members, |state| state == MemberState::Failed)
    {
        Some(failed) => Ok(failed.id),
        None => find_member(text, members),
    };
    wanted.iter().map(find).collect()
}

/// Returns the node with this name and a matching state, if there is exactly one.
pub(crate) fn only_named<'a>(
    name: &str,
    members: &'a [MemberResource],
    matches: fn(MemberState) -> bool,
) -> Option<&'a MemberResource> {
    let mut found = members.iter().filter(|member| member.name == name && matches(member.state));
    found.next().filter(|_| found.next().is_none())
}

/// Finds a member by name or id. Members that left or were removed with `weft forget` are searched
/// only if no current member matches.
pub(super) fn find_member(text: &str, members: &[MemberResource]) -> Answer<NodeId> {
    let gone = |member: &&MemberResource| {
        matches!(member.state, MemberState::Left | MemberState::Forgotten)
    };
    let describe = |member: &&MemberResource| (member.id.to_string(), member.name.clone());
    let present = members.iter().filter(|member| !gone(member));
    let found = match resolve("member", text, present, describe) {
        Err(error) if error.kind == ErrorKind::NotFound => {
            resolve("member", text, members, describe)
        }
        found => found,
    };
    let member = found.map_err(|error| {
        error.with_hint("`weft members` lists the members this node knows, with their ids")
    })?;
    if member.this {
        return Err(ControlError::invalid(format!("`{text}` is this node"))
            .with_hint("run `weft leave` to remove this node from the cluster"));
    }
    Ok(member.id)
}

/// Explains the refusals whose meaning differs if the cluster has voters.
fn refused_by_voters(
    node: &Node,
    targets: &BTreeSet<NodeId>,
    error: &ClaimError,
    names: &Names,
) -> Option<ControlError> {
    let is_target = |member: &Member| targets.contains(&member.id);
    let voters = node.quorum_status().voters?;
    let refusal = if let ClaimError::Half { named, members } = error
        && (quorum::decides(node, is_target) || quorum::lacks_voters(node, is_target))
    {
        ControlError::forbidden(format!(
            "cannot forget {named} of {members} members: a removal needs three voters and must \
             leave a majority of them, but {} of {} would remain",
            voters.difference(targets).count(),
            voters.len()
        ))
    } else if let ClaimError::Unanswered { members } = error
        && quorum::decides(node, is_target)
    {
        ControlError::unavailable(format!(
            "the removal is not confirmed: no answer from {}, and a majority of the voters must \
             agree; it may still take effect",
            listed(members, names)
        ))
    } else {
        return None;
    };
    let remedy = if node.quorum_status().has_majority && matches!(error, ClaimError::Half { .. }) {
        "add nodes until three are running"
    } else {
        "start the unreachable voters (`weft quorum status`)"
    };
    Some(refusal.with_hint(format!("{remedy} and try again, {FORCE}")))
}

fn refused(error: &ClaimError, names: &Names) -> ControlError {
    match error {
        ClaimError::Answers { nodes } => {
            ControlError::conflict(format!("member {} is still reachable", listed(nodes, names)))
                .with_hint("run `weft leave` there, or stop its agent and wait a few seconds")
        }
        ClaimError::Unanswered { members } => ControlError::new(
            ErrorKind::Unavailable,
            format!(
                "cannot forget: no answer from {}; all remaining members must confirm the removal",
                listed(members, names)
            ),
        )
        .with_hint(format!(
            "start the unreachable node and try again; if it is permanently gone, remove it too \
             (`weft forget --failed --dry-run` shows how); {FORCE}"
        )),
        ClaimError::Half { named, members } => ControlError::forbidden(format!(
            "cannot forget {named} of {members} members: if the network is only partitioned, \
             those members could also remove the remaining nodes"
        ))
        .with_hint(format!("start some of the unreachable members and try again, {FORCE}")),
        ClaimError::Contended { node, .. } => ControlError::conflict(format!(
            "{} is already running `weft forget` for one of these members",
            listed(&[*node], names)
        ))
        .with_hint("try again in a few seconds"),
        ClaimError::NoSuchMember(_) => ControlError::not_found(error.to_string())
            .with_hint("`weft members` lists the members this node knows"),
        ClaimError::Named { .. } => ControlError::invalid(error.to_string()),
        ClaimError::NameTaken { .. }
        | ClaimError::PoolOverlap { .. }
        | ClaimError::VniTaken { .. }
        | ClaimError::NoSuchNetwork(_)
        | ClaimError::InUse { .. }
        | ClaimError::IdUsed(_)
        | ClaimError::Invalid { .. }
        | ClaimError::AlreadyGone { .. }
        | ClaimError::Rotated
        | ClaimError::Rotating
        | ClaimError::Full
        | ClaimError::Leaving => {
            ControlError::conflict(error.to_string()).with_hint("try again in a few seconds")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(n: u8, name: &str, state: MemberState) -> MemberResource {
        MemberResource {
            id: NodeId::from_bytes([n; 16]),
            name: name.to_owned(),
            address: ([192, 0, 2, n], 7950).into(),
            state,
            boot: 1,
            this: n == 1,
            encrypted: None,
        }
    }

    fn members() -> Vec<MemberResource> {
        vec![
            member(1, "a", MemberState::Alive),
            member(2, "b", MemberState::Forgotten),
            member(3, "b", MemberState::Failed),
            member(4, "c", MemberState::Left),
        ]
    }

    #[test]
    fn name_prefers_current_member_and_id_selects_any() {
        let ids = |wanted: &[&str]| {
            let wanted: Vec<String> = wanted.iter().map(|text| (*text).to_owned()).collect();
            let found = named(&wanted, &members()).map_err(|error| error.kind)?;
            Ok(found.into_iter().map(|id| id.as_bytes()[0]).collect::<Vec<_>>())
        };
        assert_eq!(ids(&["b"]), Ok(vec![3]));
        assert_eq!(ids(&["0202", "c"]), Ok(vec![2, 4]));
        assert_eq!(ids(&["0303", "b"]), Ok(vec![3]));
        assert_eq!(ids(&["x"]), Err(ErrorKind::NotFound));
        assert_eq!(ids(&["a"]), Err(ErrorKind::InvalidParameter));
        assert_eq!(ids(&[]), Err(ErrorKind::InvalidParameter));
    }

    #[test]
    fn refusal_names_unreachable_members_and_suggests_force() {
        let unreachable = vec![NodeId::from_bytes([3; 16])];
        let names = members().into_iter().map(|member| (member.id, member.name)).collect();
        let error = refused(&ClaimError::Unanswered { members: unreachable }, &names);
        assert!(error.error.contains("no answer from `b`"), "{error:?}");
        let hint = |error: ControlError| error.hint.unwrap();
        assert!(hint(error).contains("--force"));
        let half = ClaimError::Half { named: 1, members: 2 };
        assert!(hint(refused(&half, &names)).contains("--force"));
    }
}
