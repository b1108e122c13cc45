//! Released items that the agent no longer uses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use weft_api::NodeId;
use weft_node::reachability::Targets;

impl crate::tunnels::Tunnels {
    /// Answers probes from peers, and delivers replies to this node's own probes, until `stop`.
    /// `members` returns the nodes that may send probes, with their addresses.
    pub async fn run<F>(&self, members: impl Fn() -> F + Sync, stop: CancellationToken)
    where
        F: Future<Output = BTreeMap<NodeId, IpAddr>> + Send,
    {
        let follow_members = async {
            loop {
                let members = members().await.into_iter().map(|(id, ip)| (id, (ip, true)));
                self.set_targets(Targets { members: members.collect(), ..Targets::default() });
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        stop.run_until_cancelled(async { tokio::join!(follow_members, self.serve()) }).await;
    }
}
