//! Lists, rotates and retires cluster keys.

use weft_api::control::{AgentError, KeyQuery, KeyResource, KeyRole, RotateRequest};
use weft_networkdb::{Key, KeyStatus, Outcome, ProposalError, Reach, RetireError};
use weft_node::Node;

use super::Cluster;
use crate::control::{Answer, ErrorKind, resolve};
use crate::core::identity::random_id;
use crate::networks::requests;
use crate::runtime::errors::{Names, listed, name};

impl Cluster {
    pub(crate) async fn list_keys(&self) -> Answer<Vec<KeyResource>> {
        let names = self.core.node_names().await;
        let keys = self.core.keys().await?;
        Ok(keys.into_iter().map(|key| resource(key, &names)).collect())
    }

    pub(crate) async fn rotate_key(&self, request: RotateRequest) -> Answer<Vec<KeyResource>> {
        let key = random_id()?;
        let reach = reach(request.force);
        let rotate = move |node: &mut Node, now| {
            node.with_db(now, |db| db.rotate_key(Key::from_bytes(key), reach, now))
        };
        match requests::propose(&self.core, rotate).await? {
            Ok(Outcome::Rotated(key)) => tracing::warn!(%key, "the cluster's key was rotated"),
            Ok(_) => {}
            Err(error) => return Err(refused(&error, &self.core.node_names().await)),
        }
        self.list_keys().await
    }

    pub(crate) async fn retire_key(&self, wanted: String, query: KeyQuery) -> Answer<()> {
        let keys = self.core.keys().await?;
        let describe = |key: &KeyStatus| (key.id.to_string(), key.id.to_string());
        let key = resolve("key", &wanted, keys, describe)?.id;
        let reach = reach(query.force);
        let retire =
            move |node: &mut Node, now| node.with_db(now, |db| db.retire_key(key, reach, now));
        if let Err(error) = self.core.with_node(retire).await? {
            return Err(not_retired(&error, &self.core.node_names().await));
        }
        tracing::warn!(%key, "key retired");
        Ok(())
    }
}

pub(super) const fn reach(force: bool) -> Reach {
    if force { Reach::Present } else { Reach::Everyone }
}

fn resource(key: KeyStatus, names: &Names) -> KeyResource {
    KeyResource {
        id: key.id.to_string(),
        role: match key.role {
            weft_networkdb::KeyRole::Primary => KeyRole::Primary,
            weft_networkdb::KeyRole::Accepted => KeyRole::Accepted,
            weft_networkdb::KeyRole::Pending => KeyRole::Pending,
        },
        rotation: key.rotation,
        claimant: key.proposer.map(|node| name(node, names)),
        missing: key.missing.into_iter().map(|node| name(node, names)).collect(),
    }
}

fn refused(error: &ProposalError, names: &Names) -> AgentError {
    match error {
        ProposalError::Unanswered { members } => AgentError::new(
            ErrorKind::Unavailable,
            format!("cannot rotate the key: no answer from {}", listed(members, names)),
        )
        .with_hint(
            "start the unreachable node and try again, remove it with `weft forget` if it is \
             permanently gone, or run `weft key rotate --force`; after --force, a node must \
             rejoin with a new token if it stays unreachable during another rotation or the \
             removal of the old key",
        ),
        ProposalError::Contended { node, .. } => {
            AgentError::conflict(format!("{} is also rotating the key", listed(&[*node], names)))
                .with_hint(
                    "`weft key ls` shows that rotation; if that node is unreachable, the rotation \
                     ends when the node returns or is removed with `weft forget`",
                )
        }
        ProposalError::Rotated => AgentError::conflict(
            "another node rotated the key at the same time, so this rotation was not applied",
        )
        .with_hint("`weft key ls` shows the new key; rotate again if necessary"),
        ProposalError::Rotating => AgentError::conflict(error.to_string())
            .with_hint("wait for the rotation to finish; `weft key ls` shows the pending nodes"),
        ProposalError::NameTaken { .. }
        | ProposalError::PoolOverlap { .. }
        | ProposalError::VniTaken { .. }
        | ProposalError::NoSuchNetwork(_)
        | ProposalError::InUse { .. }
        | ProposalError::IdUsed(_)
        | ProposalError::Invalid { .. }
        | ProposalError::ClusterFull { .. }
        | ProposalError::Answers { .. }
        | ProposalError::Half { .. }
        | ProposalError::NoSuchMember(_)
        | ProposalError::AlreadyGone { .. }
        | ProposalError::Named { .. }
        | ProposalError::Full
        | ProposalError::Leaving => {
            AgentError::unavailable(error.to_string()).with_hint("try again in a few seconds")
        }
    }
}

fn not_retired(error: &RetireError, names: &Names) -> AgentError {
    match error {
        RetireError::Unknown(_) => AgentError::not_found(error.to_string())
            .with_hint("`weft key ls` lists the keys this node knows"),
        RetireError::Primary(key) => {
            AgentError::forbidden(format!("key `{key}` is the cluster's primary key"))
                .with_hint("run `weft key rotate` first, then remove the key")
        }
        RetireError::Pending(key) => AgentError::conflict(format!(
            "key `{key}` is still being distributed"
        ))
        .with_hint("wait for the rotation to finish; `weft key ls` shows which node started it"),
        RetireError::Unconfirmed(nodes) => AgentError::forbidden(format!(
            "{} would be cut off from the cluster: receipt of a newer key is not confirmed",
            listed(nodes, names)
        ))
        .with_hint(
            "start the node and wait until `weft key ls` shows no pending nodes, remove it with \
             `weft forget` if it is permanently gone, or repeat this command with --force; after \
             --force, the node must rejoin with a new token",
        ),
    }
}

#[cfg(test)]
mod tests {

    use weft_api::NodeId;
    use weft_collections::SortedMap;

    use super::*;

    fn names() -> Names {
        SortedMap::from([(NodeId::from_bytes([3; 16]), "b".to_owned())])
    }

    #[test]
    fn refusals_name_pending_members_and_suggest_force() {
        let unreachable = vec![NodeId::from_bytes([3; 16])];
        let error = refused(&ProposalError::Unanswered { members: unreachable.clone() }, &names());
        assert!(error.message.contains("no answer from `b`"), "{error:?}");
        assert!(error.hint.unwrap().contains("--force"));
        let error = not_retired(&RetireError::Unconfirmed(unreachable), &names());
        assert!(error.message.contains("`b` would be cut off"), "{error:?}");
        assert!(error.hint.unwrap().contains("--force"));
    }

    #[test]
    fn key_resource_exposes_only_the_fingerprint() {
        let key = Key::from_bytes([0xab; 32]);
        let status = KeyStatus {
            id: key.fingerprint(),
            role: weft_networkdb::KeyRole::Pending,
            rotation: 2,
            proposer: Some(NodeId::from_bytes([3; 16])),
            missing: vec![NodeId::from_bytes([4; 16])],
        };
        let shown = resource(status, &names());
        assert_eq!(shown.id, key.fingerprint().to_string());
        assert_eq!(shown.claimant.as_deref(), Some("b"));
        assert_eq!(shown.missing, [NodeId::from_bytes([4; 16]).short()]);
    }
}
