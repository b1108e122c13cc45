//! Endpoints of an earlier start, taken up again: what of them this host still has is looked for
//! before anything is joined.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weft_api::EndpointId;
use weft_node::endpoints::{Endpoint, PlacedBy, Reply, Sandbox};
use weft_overlay::netlink::connection::Connection;
use weft_overlay::netlink::{Namespace, link, namespace};

use super::Controller;
use super::sandboxes::{is_among, is_host};
use crate::boot::is_of_earlier_boot;
use crate::control::Answer;

/// After facts are in step the tables of the networks follow; entries that nobody has named by
/// then are strays.
const TABLES_SETTLE: Duration = Duration::from_secs(10);

/// What a restore found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RestoreOutcome {
    /// Endpoints taken up again, in their sandboxes or not.
    pub endpoints: usize,
    /// Endpoints whose sandbox was gone.
    pub stale: usize,
}

impl Controller {
    /// Takes up the endpoints of an earlier start: their networks, addresses and sandboxes. What
    /// the kernel still holds is adopted as it is.
    ///
    /// # Errors
    /// The state file does not decode, or the agent is stopping.
    pub async fn restore(&self) -> Answer<RestoreOutcome> {
        self.third_party.restore().await?;
        let endpoints: Vec<Endpoint> = self.endpoints(|all| all.all().cloned().collect()).await?;
        self.note_earlier_boot(&endpoints).await;
        let lost = self.lost_sandboxes(&endpoints).await;
        let resumed = self.ask(move |node, call, now| node.resume(&lost, call, now)).await?;
        let Reply::Resumed(failed) = resumed else { return Ok(RestoreOutcome::default()) };
        for (network, endpoint, refusal) in failed {
            let (endpoint, error) = (endpoint.map(|id| id.short()), self.refused(refusal).await);
            tracing::warn!(%network, endpoint, %error, "not taken up as it was");
        }
        let stale = self.endpoints(|all| all.all().filter(|endpoint| endpoint.stale).count());
        Ok(RestoreOutcome { endpoints: endpoints.len(), stale: stale.await? })
    }

    /// Lets the data path be compared with the plan: what was to be restored is.
    pub async fn begin_reconciling(&self) {
        self.overlay.set_restored().await;
    }

    /// Finds the endpoints whose sandbox is gone or another's. All are looked at before any is
    /// joined: a join that failed would take its network down, and others' interfaces with it.
    async fn lost_sandboxes(&self, endpoints: &[Endpoint]) -> BTreeSet<EndpointId> {
        let standing = self.standing_networks();
        let mut lost = BTreeSet::new();
        for endpoint in endpoints {
            // A plugin is told itself that its endpoint has left.
            if let Some(sandbox) = &endpoint.sandbox
                && !self.third_party.drives(endpoint.id)
                && is_lost(endpoint, sandbox, &standing).await
            {
                lost.insert(endpoint.id);
            }
        }
        lost
    }

    /// Names the namespaces of networks that outlived the last stop.
    fn standing_networks(&self) -> BTreeSet<String> {
        match namespace::list_pinned(self.settings.run_dir.join("netns")) {
            Ok(names) => names.into_iter().collect(),
            Err(error) => {
                tracing::warn!(%error, "namespaces of networks were not listed");
                BTreeSet::new()
            }
        }
    }

    /// Facts are in step: this host's routes are told, and soon strays may be removed.
    pub(super) async fn became_ready(self: &Arc<Self>) {
        self.publish_host_routes().await;
        self.publish_tunnel_end().await;
        let (controller, core) = (self.clone(), self.core.clone());
        let Ok(ready) = core.call(|core, _| core.identity().map(|identity| identity.node)).await
        else {
            return;
        };
        self.tasks.spawn(async move {
            tokio::time::sleep(TABLES_SETTLE).await;
            // A node that left meanwhile, or is another one, has not heard of its peers yet.
            let is_still = || async {
                let now = core.call(|core, _| core.identity().map(|identity| identity.node)).await;
                now.is_ok_and(|now| now.is_some() && now == ready)
            };
            if !is_still().await {
                return;
            }
            controller.overlay.set_synced(true).await;
            controller.dns.whole.send_replace(true);
            // Nobody can have told this node what its disk lacks while nobody answers.
            // What an earlier start left is taken up first: some of it is needed.
            let waits = |node: &mut weft_node::Node, _| {
                node.is_cut_off() || node.endpoints().is_from_before()
            };
            while controller.node(waits).await.unwrap_or(true) {
                tokio::time::sleep(TABLES_SETTLE).await;
                if !is_still().await {
                    return;
                }
            }
            drop(controller.node(weft_node::Node::delete_strays).await);
        });
    }

    /// Tells the cluster which routes and name servers this host has, so that default pools do
    /// not overlap them.
    pub(crate) async fn publish_host_routes(&self) {
        let routes = crate::host_routes::read().await;
        let published =
            self.node(move |node, now| crate::host_routes::publish(node, &routes, now)).await;
        if let Ok(Err(error)) = published {
            tracing::warn!(%error, "host routes were not told");
        }
    }
}

/// Tells whether an endpoint's sandbox is gone, or another stands in its place. A path is soon
/// somebody else's, one with a process's number in it most of all, and so is an inode's number.
/// What tells is the interface: while its network's namespace stands, it goes only with the
/// sandbox.
async fn is_lost(endpoint: &Endpoint, sandbox: &Sandbox, standing: &BTreeSet<String>) -> bool {
    if is_of_earlier_boot(sandbox) {
        return true;
    }
    if sandbox.placed_by == PlacedBy::Engine {
        // Its path is the engine's affair; what is left of the interface is its port in the
        // network's namespace, which the join looks for.
        return !standing.contains(&weft_overlay::names::namespace(endpoint.network));
    }
    let Ok(namespace) = Namespace::open(&sandbox.key) else { return true };
    if is_host(&namespace) {
        return true;
    }
    if !standing.contains(&weft_overlay::names::namespace(endpoint.network)) {
        return false;
    }
    let links = async { link::list(&mut Connection::open(&namespace).await?).await };
    links.await.is_ok_and(|links| !is_among(&links, endpoint, sandbox))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boot::host_boot;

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
    async fn a_namespace_without_the_interface_is_another_while_its_network_stands() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("web");
        let _pinned = namespace::make_pinned(&path).unwrap();
        let (endpoint, sandbox) = (endpoint(), sandbox(&path));
        let standing = BTreeSet::from([weft_overlay::names::namespace(endpoint.network)]);
        assert!(is_lost(&endpoint, &sandbox, &standing).await);
        // The network went as well, and the interface with it: it is made anew.
        assert!(!is_lost(&endpoint, &sandbox, &BTreeSet::new()).await);
        let rebooted = Sandbox { boot: Some("another".to_owned()), ..sandbox };
        assert!(is_lost(&endpoint, &rebooted, &BTreeSet::new()).await);
        namespace::unpin(&path).unwrap();
    }

    #[tokio::test]
    async fn the_hosts_own_namespace_is_no_sandbox() {
        let sandbox = sandbox(std::path::Path::new("/proc/self/ns/net"));
        assert!(is_lost(&endpoint(), &sandbox, &BTreeSet::new()).await);
    }
}
