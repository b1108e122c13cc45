//! Compares the containers and networks of standalone engines for `weft doctor`.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use weft_agent_client::docker_names::is_engine_local;
use weft_agent_diagnostics::doctor::compose::{self, NetworksByName};
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::control::{Check, ContainerQuery, MemberResource, MemberState, NetworkResource};

use super::Doctor;
use crate::control::Answer;
use crate::core::containers::list_containers;
use crate::peer_calls::Timeouts;

const TIMEOUTS: Timeouts = Timeouts::from_millis(1000, 1500);

impl Doctor {
    pub(super) async fn compose_checks(
        &self,
        members: &[MemberResource],
        networks: &[NetworkResource],
    ) -> Answer<Vec<Check>> {
        let alive = || members.iter().filter(|member| member.state == MemberState::Alive);
        let mut containers =
            list_containers(&self.core, &self.definitions, ContainerQuery::default()).await?;
        containers.retain(|container| alive().any(|member| member.id == container.node));
        let mut checks = compose::projects(&containers);
        // Compare across hosts only the networks that Weft named after Docker's network id. If the
        // user selected a Weft network with the option `network`, any difference between hosts is
        // intentional.
        let mut own = self.networks_by_name().await?;
        own.retain(|_, id| networks.iter().any(|one| one.id == *id && is_engine_local(&one.name)));
        if !own.is_empty() {
            let peers = alive().filter(|member| !member.this).map(|member| async move {
                let theirs = self.peers.call(member.id, TIMEOUTS, Call::EngineNetworks).await;
                (member.name.clone(), theirs.unwrap_or_default())
            });
            let peers: Vec<_> = peers.collect();
            checks.extend(compose::unconnected(&own, &join_all(peers).await));
        }
        Ok(checks)
    }

    /// Lists the Weft networks in which this host's engine runs containers.
    pub(crate) async fn networks_by_name(&self) -> Answer<NetworksByName> {
        let names: BTreeMap<String, String> = {
            let containers = self.engine.containers();
            containers.all().map(|one| (one.network.clone(), one.network_name.clone())).collect()
        };
        let networks = self.core.with_endpoints(move |all| {
            let named = names.into_iter().map(|(id, name)| Some((name, all.hold(&id)?.network)));
            named.flatten().collect()
        });
        networks.await
    }
}
