//! What the core has committed, for the other tasks to read (ADR 104).

use std::net::SocketAddr;
use std::sync::Arc;

use weft_agent_client::encryption::is_encrypted_cluster;
use weft_api::ClusterId;
use weft_api::control::ClusterState;
use weft_collections::Shared;
use weft_node::encryption::CommandId;
use weft_node::{Node, State};

use super::cluster::{MembershipError, misses_peers};
use super::gossip::routes::Routes;
use super::gossip::streams::SharedSecrets;
use super::identity::Identity;
use super::{Core, Local, readmission};

/// A value that changes with the local endpoints, the tables, the members and the cluster-wide
/// records. It can lag behind a change until the core has committed that change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Revision([u64; 5]);

/// The work that the core has in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Activity {
    pub(crate) is_joining: bool,
    pub(crate) is_leaving: bool,
    /// Until when a host may redeem an invitation, in seconds since 1970.
    pub(crate) invited_until_s: u64,
    /// The running commands of `weft network encrypt`.
    pub(crate) encryptions: Vec<CommandId>,
    /// Whether the data path has a task in such a command of any node.
    pub(crate) has_encryption_task: bool,
}

/// The core's state after a commit.
#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    /// `None` outside a cluster, like the revision.
    pub(super) state: Option<Arc<State>>,
    revision: Option<Revision>,
    pub(crate) local: Shared<Local>,
    pub(crate) activity: Activity,
    /// A handle to the current routes to the peers.
    pub(crate) routes: Routes,
    /// A handle to the current credentials for streams.
    pub(crate) secrets: SharedSecrets,
}

impl Snapshot {
    pub(crate) fn state(&self) -> Option<&State> {
        self.state.as_deref()
    }

    pub(crate) const fn revision(&self) -> Option<Revision> {
        self.revision
    }

    /// Returns this node's identity, or `None` outside a cluster.
    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.local.identity.as_ref()
    }

    pub(crate) fn cluster_state(&self) -> ClusterState {
        match self.state() {
            None => ClusterState::None,
            Some(_) if self.activity.is_joining => ClusterState::Joining,
            Some(_) if self.activity.is_leaving => ClusterState::Leaving,
            Some(state) if state.is_ready() => ClusterState::Ready,
            Some(_) => ClusterState::Syncing,
        }
    }

    /// Returns whether a join or a leave is in progress.
    pub(crate) const fn is_in_transit(&self) -> bool {
        self.activity.is_joining || self.activity.is_leaving
    }

    /// Fails if this node is in a cluster, or is joining one.
    pub(crate) fn check_no_cluster(&self) -> Result<(), MembershipError> {
        match self.identity() {
            Some(_) if self.is_in_transit() => Err(MembershipError::Busy),
            Some(identity) => Err(MembershipError::Member(identity.cluster)),
            None => Ok(()),
        }
    }

    /// Returns whether this node has been admitted to `cluster`.
    pub(crate) fn is_member_of(&self, cluster: ClusterId) -> bool {
        self.identity().is_some_and(|own| own.joined && own.cluster == cluster)
    }

    /// Returns whether `weft join` should reconnect this node to the cluster that it is already in.
    /// That is useful if some peer is unreachable, or if none of the join addresses (`seeds`)
    /// belongs to a known member.
    pub(crate) fn can_rejoin(&self, cluster: ClusterId, seeds: &[SocketAddr]) -> bool {
        let is_useful = |state: &State| {
            misses_peers(state) || seeds.iter().all(|seed| state.is_unknown_address(*seed))
        };
        self.is_member_of(cluster) && !self.is_in_transit() && self.state().is_some_and(is_useful)
    }

    /// Returns whether `weft init` or `weft network encrypt --all` has made encryption the
    /// cluster's default.
    pub(crate) fn cluster_encrypts(&self) -> bool {
        self.identity().is_some_and(|own| is_encrypted_cluster(own.cluster))
            || self.state().is_some_and(weft_node::encryption::is_default)
    }

    /// Returns whether every member needs a WireGuard device, even without containers.
    pub(crate) fn uses_wireguard(&self) -> bool {
        self.cluster_encrypts() || self.state().is_some_and(weft_node::tunnel_ends::uses_wireguard)
    }
}

impl Core {
    /// Returns the current revision, or `None` outside a cluster.
    pub(crate) fn revision(&self) -> Option<Revision> {
        let node = self.node.as_ref()?;
        let catalog = self.catalog.as_ref().map_or(0, super::Publisher::revision);
        let (lamport, records) = (node.lamport(), node.records_received());
        Some(Revision([self.commits, self.batches, lamport, records, catalog]))
    }

    /// Takes a snapshot, which may have changes that are not committed yet.
    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot {
            state: self.state().cloned().map(Arc::new),
            revision: self.revision(),
            local: self.local.clone(),
            activity: self.activity(),
            routes: self.streams.routes.clone(),
            secrets: self.secrets.clone(),
        }
    }

    /// Publishes the state, which must be committed. During a readmission, readers wait instead.
    ///
    /// Most inputs of an idle node are gossip's probes. They change nothing, and wake no reader.
    pub(super) fn publish(&mut self) {
        if readmission::is_running(self) {
            self.snapshots.send_replace(None);
            return;
        }
        if self.snapshots.borrow().as_ref().is_some_and(|it| self.is_unchanged_since(it)) {
            return;
        }
        // Readers wait meanwhile, so neither the catalog nor the snapshot is ahead of the other.
        self.snapshots.clone().send_modify(|latest| {
            if let Some(catalog) = &mut self.catalog {
                catalog.publish(self.node.as_deref());
            }
            *latest = Some(self.snapshot());
        });
    }

    fn is_unchanged_since(&self, earlier: &Snapshot) -> bool {
        let is_same_state = match (self.state(), earlier.state()) {
            (Some(state), Some(earlier)) => state.is_unchanged_since(earlier),
            (state, earlier) => state.is_none() && earlier.is_none(),
        };
        is_same_state
            && self.revision() == earlier.revision
            && self.local.is_unchanged_since(&earlier.local)
            && self.activity() == earlier.activity
    }

    fn activity(&self) -> Activity {
        Activity {
            is_joining: self.joining.is_some(),
            is_leaving: self.leaving.is_some(),
            invited_until_s: self.invitations.open_until_s(),
            encryptions: self.node().map(Node::running_encryptions).unwrap_or_default(),
            has_encryption_task: self.node().is_some_and(Node::has_encryption_task),
        }
    }
}
