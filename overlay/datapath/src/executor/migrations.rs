//! Removes the kernel objects that earlier releases created and this one does not use. No other
//! module looks for them.

use super::Executor;
use crate::firewall::gateway::Gateway;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::{link, tc};
use crate::routing::egress::rules;

impl Executor {
    /// Removes the leftovers of earlier releases. Call it once after startup, when the networks are
    /// restored, so that the current rules and filters already carry the traffic.
    ///
    /// # Errors
    /// The first failure. The networks are migrated even if the host is not.
    pub async fn migrate(&mut self) -> Result<(), NetlinkError> {
        let outcome = self.migrate_host().await.and(self.migrate_networks().await);
        outcome.inspect_err(|error| self.connections.reset_after(error))
    }

    async fn migrate_host(&mut self) -> Result<(), NetlinkError> {
        let (host, firewall) = self.connections.outside().await?;
        let accepts = firewall.remove_docker_user_rules().await;
        let masquerades = Gateway::masquerades(firewall).await?;
        let pools = Vec::from_iter(masquerades.into_iter().map(|(_, pool)| pool));
        accepts.and(rules::remove_outdated(host, &pools).await)
    }

    async fn migrate_networks(&mut self) -> Result<(), NetlinkError> {
        let mut outcome = Ok(());
        for name in self.connections.network_names()? {
            let migrated = async {
                remove_old_limits(&mut self.connections.network(&name).await?.connection).await
            };
            outcome = outcome.and(migrated.await);
        }
        outcome
    }
}

/// Removes the bandwidth-limiting filters in their former slot, where they have a successor.
async fn remove_old_limits(network: &mut Connection) -> Result<(), NetlinkError> {
    let links = link::list(network).await?;
    if !links.iter().any(|link| link.kind == "ifb") {
        return Ok(());
    }
    for port in links.iter().filter(|link| link.kind == "veth") {
        let filters = tc::filters(network, port.index).await?;
        let is_used = |slot| filters.iter().any(|filter| tc::is_in(filter, slot));
        if is_used(tc::OLD_LIMIT) && is_used(tc::LIMIT) {
            tc::detach(network, port.index, tc::OLD_LIMIT).await?;
        }
    }
    Ok(())
}
