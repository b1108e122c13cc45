//! Restores the endpoints of the previous run. All sandboxes are checked before any is rejoined.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weft_api::control::AgentError;
use weft_api::{EndpointId, NodeId};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::{self, Namespace};
use weft_networkdb::MemberState;
use weft_node::Node;
use weft_node::State;
use weft_node::endpoints::{Endpoint, PlacedBy, Reply, Sandbox};

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::drivers::third_party::ThirdParty;
use crate::endpoints::attachments::Attachments;
use crate::endpoints::{is_among, is_host};
use crate::host::{HostRouting, WireGuard};
use crate::networks::requests;
use crate::runtime::boot::is_of_earlier_boot;
use crate::runtime::errors::is_shortage;
use crate::runtime::settings::Settings;
use crate::runtime::supervisor::RequestTasks;

/// How long to wait for the networks' tables to sync, after the cluster-wide state has synced.
/// After this delay, entries that belong to no known endpoint count as orphans.
///
/// No message marks the end of that sync. Tables are compared with one peer at a time, and a peer
/// that has also just restarted lacks the same records.
const TABLE_SYNC_DELAY: Duration = Duration::from_secs(10);

/// The result of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RestoreOutcome {
    /// Number of restored endpoints, with or without a sandbox.
    pub endpoints: usize,
    /// Number of endpoints whose sandbox no longer exists.
    pub stale: usize,
}

/// Brings this node from its stored state to being in sync with its peers.
#[derive(Debug)]
pub(crate) struct Restorer {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) tasks: RequestTasks,
    pub(crate) third_party: Arc<ThirdParty>,
    pub(crate) routing: Arc<HostRouting>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) attachments: Arc<Attachments>,
}

impl Restorer {
    /// Restores the endpoints of the previous run, with their networks, addresses and sandboxes.
    /// Existing kernel state is adopted unchanged.
    ///
    /// # Errors
    /// The state file cannot be decoded, a sandbox cannot be checked, or the agent is stopping.
    pub(crate) async fn restore(&self) -> Answer<RestoreOutcome> {
        self.third_party.restore().await?;
        let endpoints: Vec<Endpoint> =
            self.core.read_endpoints(|all| all.all().cloned().collect()).await?;
        self.attachments.spool_earlier_boot(&endpoints).await;
        let lost = self.lost_sandboxes(&endpoints).await.map_err(|error| {
            AgentError::internal(format!("cannot check the containers' namespaces: {error}"))
        })?;
        let resumed =
            requests::submit(&self.core, move |node, call, now| node.resume(&lost, call, now))
                .await?;
        let Reply::Resumed(failed) = resumed else { return Ok(RestoreOutcome::default()) };
        for (network, endpoint, refusal) in failed {
            let (endpoint, error) =
                (endpoint.map(|id| id.short()), requests::explain(&self.core, refusal).await);
            tracing::warn!(%network, endpoint, %error, "restore failed");
        }
        self.exempt_unrestored().await?;
        for endpoint in &endpoints {
            self.overlay.note_connected(endpoint).await;
        }
        let stale =
            self.core.read_endpoints(|all| all.all().filter(|endpoint| endpoint.stale).count());
        Ok(RestoreOutcome { endpoints: endpoints.len(), stale: stale.await? })
    }

    /// Keeps the repair from deleting the devices of endpoints whose restore is being retried.
    async fn exempt_unrestored(&self) -> Answer<()> {
        let (core, overlay) = (self.core.clone(), self.overlay.clone());
        let mut exempt = core.read_endpoints(|all| Vec::from_iter(all.unrestored())).await?;
        overlay.set_unrestored(exempt.clone()).await;
        self.tasks.spawn(async move {
            while !exempt.is_empty() {
                let differs =
                    move |state: &State| state.endpoints().unrestored().ne(exempt.iter().copied());
                drop(core.wait_until(Duration::MAX, differs).await);
                let read = core.read_endpoints(|all| Vec::from_iter(all.unrestored()));
                let Ok(unrestored) = read.await else { return };
                exempt = unrestored;
                overlay.set_unrestored(exempt.clone()).await;
            }
        });
        Ok(())
    }

    /// Finds the endpoints whose sandbox is gone or was replaced.
    ///
    /// This runs before any endpoint rejoins its sandbox. A failed join would tear down the
    /// endpoint's network on this host, including the interfaces of other endpoints.
    async fn lost_sandboxes(
        &self,
        endpoints: &[Endpoint],
    ) -> Result<BTreeSet<EndpointId>, NetlinkError> {
        let surviving = namespace::list_pinned(self.settings.run_dir.join("netns"))?;
        let surviving = BTreeSet::from_iter(surviving);
        let mut lost = BTreeSet::new();
        for endpoint in endpoints {
            // Skip the endpoints of third-party plugins. They are checked when they rejoin their
            // sandbox, because the plugin must be notified if the sandbox is gone.
            if let Some(sandbox) = &endpoint.sandbox
                && !self.third_party.drives(endpoint.id)
                && is_lost(endpoint, sandbox, &surviving).await?
            {
                lost.insert(endpoint.id);
            }
        }
        Ok(lost)
    }

    /// Runs once the cluster-wide records are synced: publishes this host's routes, and schedules
    /// the removal of orphaned table entries and kernel state.
    pub(crate) async fn became_ready(self: &Arc<Self>) {
        self.routing.publish().await;
        self.wireguard.publish_tunnel_end().await;
        let Ok(id) = self.core.node_id().await else { return };
        let this = self.clone();
        self.tasks.spawn(async move { drop(this.delete_orphans(id).await) });
    }

    async fn delete_orphans(&self, id: NodeId) -> Answer<()> {
        // While this node can reach no peer, its state may only look unused because its disk lacks
        // data that peers have. The restore also needs some of the state from before the restart.
        let may_delete = |state: &State| !state.is_cut_off() && !state.endpoints().is_from_before();
        loop {
            tokio::time::sleep(TABLE_SYNC_DELAY).await;
            // A node that has rejoined with a new id does not know all its peers yet.
            if self.core.node_id().await? != id {
                return Ok(());
            }
            self.report_unreachable().await;
            self.overlay.set_synced(true).await;
            let delete =
                move |node: &mut Node, now| may_delete(node).then(|| node.delete_strays(now));
            if self.core.with_node(delete).await?.is_some() {
                return Ok(());
            }
            self.core.wait_until(Duration::MAX, may_delete).await?;
        }
    }

    /// Passes the members' reachability to the data path.
    pub(crate) async fn report_unreachable(&self) {
        let members = self.core.read(|state| {
            let (mut unreachable, mut alive) = (BTreeSet::new(), BTreeSet::new());
            for member in state.members().filter(|member| !member.state.is_gone()) {
                let is_alive = member.state == MemberState::Alive;
                if is_alive { &mut alive } else { &mut unreachable }.insert(member.addr.ip());
            }
            (unreachable, alive)
        });
        let (unreachable, alive) = members.await.unwrap_or_default();
        self.overlay.set_members(unreachable, alive).await;
    }
}

/// Returns whether an endpoint's sandbox is gone or was replaced.
///
/// Namespace paths, especially those with a PID, and inode numbers are reused quickly, so neither
/// identifies a sandbox. This function looks for the endpoint's interface instead. As long as
/// Weft's namespace for the network exists, the interface disappears only together with the
/// sandbox. A shortage of descriptors or memory is an error, because it proves nothing.
async fn is_lost(
    endpoint: &Endpoint,
    sandbox: &Sandbox,
    surviving: &BTreeSet<String>,
) -> Result<bool, NetlinkError> {
    if is_of_earlier_boot(sandbox) {
        return Ok(true);
    }
    if sandbox.placed_by == PlacedBy::Engine {
        // The engine manages the sandbox's path, so do not open it. The later rejoin checks that
        // the endpoint's bridge port still exists in the network's namespace.
        return Ok(!surviving.contains(&weft_planner::names::namespace(endpoint.network)));
    }
    let namespace = match Namespace::open(&sandbox.key) {
        Ok(namespace) => namespace,
        Err(error) if is_shortage(error.errno()) => return Err(error),
        Err(_) => return Ok(true),
    };
    if is_host(&namespace) {
        return Ok(true);
    }
    if !surviving.contains(&weft_planner::names::namespace(endpoint.network)) {
        return Ok(false);
    }
    let links = async { link::list(&mut Connection::open(&namespace).await?).await };
    Ok(links.await.is_ok_and(|links| !is_among(&links, endpoint, sandbox)))
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::runtime::boot::host_boot;

    fn endpoint() -> Endpoint {
        Endpoint {
            id: EndpointId::from_bytes([2; 16]),
            network: weft_api::NetworkId::from_bytes([1; 16]),
            network_name: "blue".to_owned(),
            name: "web".to_owned(),
            address: None,
            address_ipv6: None,
            mac: Some("02:42:0a:80:00:02".parse().unwrap()),
            stamp: weft_api::Stamp::default(),
            options: std::collections::BTreeMap::new(),
            sandbox: None,
            stale: false,
            engine: None,
            container: None,
            hostnames: Vec::new(),
        }
    }

    fn sandbox(key: &std::path::Path) -> Sandbox {
        Sandbox {
            id: "1".to_owned(),
            key: key.to_str().unwrap().to_owned(),
            ifname: "eth0".to_owned(),
            default_route: true,
            gateway: None,
            gateway_ipv6: None,
            mtu: None,
            routes: Vec::new(),
            entries: Vec::new(),
            boot: host_boot(),
            placed_by: PlacedBy::Driver,
            since_s: None,
            serves: Vec::new(),
        }
    }

    #[tokio::test]
    async fn sandbox_without_interface_is_lost_if_its_network_survived_as_root() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("web");
        let _pinned = namespace::make_pinned(&path).unwrap();
        let (endpoint, sandbox) = (endpoint(), sandbox(&path));
        let surviving = BTreeSet::from([weft_planner::names::namespace(endpoint.network)]);
        assert!(is_lost(&endpoint, &sandbox, &surviving).await.unwrap());
        // If the network's namespace did not survive, the interface was deleted with it. The
        // sandbox then does not count as lost, and the interface is recreated.
        assert!(!is_lost(&endpoint, &sandbox, &BTreeSet::new()).await.unwrap());
        let rebooted = Sandbox { boot: Some("another".to_owned()), ..sandbox };
        assert!(is_lost(&endpoint, &rebooted, &BTreeSet::new()).await.unwrap());
        namespace::unpin(&path).unwrap();
    }

    #[tokio::test]
    async fn host_namespace_is_not_a_sandbox() {
        let sandbox = sandbox(std::path::Path::new("/proc/self/ns/net"));
        assert!(is_lost(&endpoint(), &sandbox, &BTreeSet::new()).await.unwrap());
    }
}
