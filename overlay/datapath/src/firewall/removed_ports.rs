//! Ends the TCP connections that outlive their published port, if a policy may deny them (ADR 53).
//! A client's host checks only the current ports, so it would let such a connection pass.

use std::net::SocketAddr;

use weft_api::cidr::unspecified;
use weft_collections::SortedSet;
use weft_planner::Planner;
use weft_policy::Table;

use super::connections::{Flow, local_addresses};
use super::message::Family;
use super::{Firewall, NetlinkError};
use crate::kernel::connection::Connection;

#[derive(Debug, Default)]
pub(crate) struct RemovedPorts {
    /// [`Planner::checked_ports`] at the last update. `None` makes the next update read conntrack.
    pub(crate) last_checked: Option<SortedSet<(SocketAddr, SocketAddr)>>,
    /// The backends that accept every container, and have connections through removed ports.
    open_backends: SortedSet<SocketAddr>,
}

impl RemovedPorts {
    /// Call it only while the NAT rules are current, because old rules restore a deleted entry.
    pub(crate) async fn update(
        &mut self,
        (host, firewall): (&mut Connection, &mut Firewall),
        planner: &Planner,
        tables: &[&Table],
    ) -> Result<(), NetlinkError> {
        let before = std::mem::replace(&mut self.last_checked, planner.checked_ports());
        let Some(checked) = &self.last_checked else { return Ok(()) };
        let denying = |backend| tables.iter().find(|table| table.denies_a_container(backend));
        let is_unchanged = before.is_some_and(|before| before.is_subset(checked));
        if is_unchanged && self.open_backends.iter().all(|backend| denying(*backend).is_none()) {
            return Ok(());
        }
        self.open_backends.clear();
        let local = local_addresses(host).await?;
        let may_be_denied = |flow @ &Flow { to, backend, .. }: &Flow| {
            let any = (unspecified(to.ip()), to.port()).into();
            let is_checked = [to, any].iter().any(|at| checked.contains(&(*at, backend)));
            let is_exempt =
                flow.is_udp || !flow.is_to_service_port || local.contains(&flow.from.ip());
            if is_checked || is_exempt || self.open_backends.contains(&backend) {
                return false;
            }
            let table = denying(backend);
            if table.is_none() {
                self.open_backends.insert(backend);
            }
            // NAT gives each container a host's address. Other clients keep their own.
            table.is_some_and(|table| table.is_host(flow.source))
        };
        firewall.delete_flows(Family::Any, may_be_denied).await
    }
}
