//! Creates and changes the services that follow container labels.

use std::net::IpAddr;
use std::sync::PoisonError;

use weft_api::control::{Check, ControlError};
use weft_api::{Definition, NetworkId};
use weft_ipam::Want;
use weft_node::access::declarations::{self, Settings};
use weft_node::services::{ServiceName, reservations};

use super::{Services, requests};
use crate::control::{Answer, NetworkRef};

impl Services {
    /// Creates a service, or changes its health check port and its fixed virtual IPs. Does nothing
    /// to a service that a command has created.
    pub(crate) async fn apply_labels(
        &self,
        network: &Definition,
        name: &str,
        port: Option<u16>,
        fixed: &[IpAddr],
    ) -> Answer<()> {
        let definition = network.clone();
        let mut held = self.core.with_node(move |node, _| reservations(node, &definition)).await?;
        held.retain(|service| service.name.name == name);
        let (is_new, wanted) = (held.is_empty(), Some(Settings { port, follows_labels: true }));
        let edit = move |old: Option<Settings>| {
            if is_new || old.is_some_and(|old| old.follows_labels) { wanted } else { old }
        };
        if self.edit_settings(network.id, name, edit).await? != wanted {
            return Ok(());
        }
        self.delete_unused_holders(network.id, name, fixed).await?;
        let named = |port| ServiceName { name: name.to_owned(), port };
        self.allocate(network, &named(port), fixed, &held).await?;
        for (subnet, want) in requests(network, fixed)? {
            let Want::Exact(new) = want else { continue };
            let is_old = move |ip: IpAddr| ip != new && ip.is_ipv4() == new.is_ipv4();
            let mut old = held.clone();
            old.retain(|one| one.addresses.iter().copied().any(is_old));
            if old.is_empty() {
                continue;
            }
            if !held.iter().any(|one| one.addresses.contains(&new)) {
                // The new address is reserved first, so that a failure leaves the old one. The
                // allocator gives each name one address, so the reservations differ in their port,
                // which the service's settings override.
                let mut ports = [port, None].into_iter().chain((1..=u16::MAX).map(Some));
                let unused = ports.find(|port| old.iter().all(|one| one.name.port != *port));
                let purpose = named(unused.flatten()).purpose();
                self.addresses.allocate_held(network.id, subnet.pool, want, None, purpose).await?;
                self.journal
                    .note_network(&network.name, &format!("moved service `{name}` to {new}"));
            }
            self.release(network, name, is_old).await?;
        }
        Ok(())
    }

    /// Deletes the other services that have one of these virtual IPs, if labels created them and
    /// they have no container. A renamed service thereby keeps its address.
    async fn delete_unused_holders(&self, id: NetworkId, name: &str, ips: &[IpAddr]) -> Answer<()> {
        let (own, ips) = (name.to_owned(), ips.to_vec());
        let unused = self.core.with_node(move |node, _| {
            let network = node.catalog().network(id);
            let all = network.services().iter();
            let holders = all.filter(|one| ips.iter().any(|ip| one.addresses.contains(ip)));
            let mut unused: Vec<String> = holders.map(|one| one.name.name.clone()).collect();
            unused.retain(|name| {
                let mut names = network.records().flat_map(|(_, one)| &one.names);
                *name != own
                    && declarations::settings(node, id, name).is_some_and(|it| it.follows_labels)
                    && !names.any(|other| other.eq_ignore_ascii_case(name))
            });
            unused
        });
        for name in unused.await? {
            self.delete_service(&NetworkRef::new(id.to_string()), &name).await?;
        }
        Ok(())
    }

    /// Changes a service's record of settings, and returns the new record.
    pub(super) async fn edit_settings(
        &self,
        network: NetworkId,
        name: &str,
        edit: impl FnOnce(Option<Settings>) -> Option<Settings> + Send + 'static,
    ) -> Answer<Option<Settings>> {
        let name = name.to_ascii_lowercase();
        let written = self.core.with_node(move |node, now| {
            let new = edit(declarations::settings(node, network, &name));
            declarations::set_settings(node, (network, &name), new, now).map(|()| new)
        });
        written.await?.map_err(|error| ControlError::invalid(error.to_string()))
    }

    pub(crate) fn label_checks(&self) -> Vec<Check> {
        self.label_checks.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_label_checks(&self, checks: Vec<Check>) {
        *self.label_checks.lock().unwrap_or_else(PoisonError::into_inner) = checks;
    }
}
