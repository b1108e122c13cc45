//! Waits for a cluster's voters, and for the removal of its dead nodes.

use std::time::Duration;

use weft_api::NodeId;

use super::{Host, Testbed, eventually};

/// How often tests replace all hosts: `WEFT_ROUNDS`, or once.
///
/// # Panics
/// The variable is not a number.
pub fn replacement_rounds() -> usize {
    std::env::var("WEFT_ROUNDS").map_or(1, |text| text.parse().expect("a number of rounds"))
}

impl Testbed {
    /// Waits until every running agent knows `count` voters, and all of them are reachable.
    pub async fn has_voters(&self, count: usize) {
        for host in self.hosts.iter().filter(|host| host.runs()) {
            eventually(&format!("{} reaches all of {count} voters", host.name), async || {
                let status = host.client.quorum_status().await.ok()?;
                (status.voters == count && status.reachable_voters == count).then_some(())
            })
            .await;
        }
    }

    /// Waits until, for every running agent, live nodes own all addresses, subnets and VNIs.
    pub async fn has_all_capacity(&self) {
        for host in self.hosts.iter().filter(|host| host.runs()) {
            eventually(&format!("{} lists only live owners", host.name), async || {
                let mut live = host.client.members().await.ok()?;
                live.retain(|member| member.state.is_live());
                let pools = host.client.ipam().await.ok()?;
                let mut shares = pools.iter().flat_map(|pool| &pool.shares);
                shares.all(|share| live.iter().any(|one| one.id == share.node)).then_some(())
            })
            .await;
        }
    }
}

impl Host {
    /// Waits for the event that a node was removed, with `evidence` in its text.
    pub async fn reports_removal(&self, node: NodeId, evidence: &str) {
        let removal = format!("({}) was removed", node.short());
        eventually(&format!("{} reports that {removal}: {evidence}", self.name), async || {
            tokio::time::sleep(Duration::from_millis(250)).await;
            let events = self.client.events(&Default::default()).await.ok()?;
            events
                .into_iter()
                .find(|one| one.text.contains(&removal) && one.text.contains(evidence))
        })
        .await;
    }
}
