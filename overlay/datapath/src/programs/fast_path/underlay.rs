//! Decides which traffic between hosts may take the fast path.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_planner::mtu;

use super::host::{self, Uplink};
use super::maps::{Settings, address};
use super::{FastPath, HostConditions, Obstacle, route_check};
use crate::kernel::connection::{Connection, Side};
use crate::kernel::error::NetlinkError;
use crate::kernel::peer_hosts::EndpointKey;
use crate::kernel::tc::{self, Qdisc, Slot};

/// The positions of the fast path's two tc filters on the uplink.
const SLOTS: [Slot; 2] = [tc::FAST_PATH, tc::UPLINK];

impl FastPath {
    /// Checks again which link is the uplink, whether anything on the host prevents use of the fast
    /// path, and how other hosts are routed.
    pub(crate) async fn inspect_host(
        &mut self,
        host: &mut Side<'_>,
        HostConditions { is_busy, watched, filters_output }: HostConditions,
    ) -> Result<(), NetlinkError> {
        let found = host::inspect(host, self.own.address).await?;
        let uplink = found.uplink.map(|uplink| uplink.index);
        if self.uplink.is_some_and(|before| Some(before) != uplink) {
            (self.receiver, self.uplink_changed) = (None, true);
        }
        self.obstacle = found.obstacle.or(watched.then_some(Obstacle::Firewall));
        let settings = Settings {
            own: address(self.own.address),
            uplink: uplink.unwrap_or_default(),
            port: self.own.port.into(),
            used: host::used(self.obstacle) as u8,
            has_rules: found.has_rules.into(),
        };
        self.maps.host.insert(&0, &settings)?;
        let fits = found.uplink.map_or(u32::MAX, |uplink| uplink.mtu);
        self.mtu = fits.saturating_sub(mtu::overhead(self.own.address, false));
        self.uplink = uplink;
        self.receive_restriction = match found.uplink {
            Some(uplink) => self.receive_on(host.connection, uplink, !is_busy).await?,
            None => None,
        };
        (self.filters_output, self.has_blocked_peers) = (filters_output, false);
        // Routes may have changed, so check all remote hosts again. The caller then updates the
        // eBPF map of endpoints.
        self.unverified.clear();
        self.verified = self.routed_via_uplink(host, self.remotes.hosts().collect()).await?;
        Ok(())
    }

    /// Decides whether the uplink gets the program for incoming tunnel packets.
    /// Returns the reason, if any, why incoming packets may not reach the program.
    async fn receive_on(
        &mut self,
        host: &mut Connection,
        uplink: Uplink,
        may_pause: bool,
    ) -> Result<Option<&'static str>, NetlinkError> {
        if uplink.bridged {
            return Ok(Some(
                "the fast path is not used for incoming packets, because the uplink is a bridge",
            ));
        }
        // Adding a qdisc pauses the link briefly. That is acceptable after the loss of the qdisc or
        // a change of uplink, which have just interrupted the traffic anyway.
        let qdisc =
            if std::mem::take(&mut self.uplink_changed) || may_pause || self.receiver.is_some() {
                Some(tc::ensure_qdisc(host, uplink.index, Qdisc::Clsact).await?)
            } else {
                tc::qdisc(host, uplink.index).await?
            };
        self.receiver = (qdisc == Some(Qdisc::Clsact)).then_some(uplink.index);
        if self.receiver.is_none() {
            return Ok(Some(
                "the fast path is not used for incoming packets, because the uplink has no clsact \
                 qdisc",
            ));
        }
        let filters = tc::filters(host, uplink.index).await?;
        let shared = filters.iter().any(|filter| !SLOTS.iter().any(|s| tc::is_in(filter, *s)));
        Ok(shared.then_some(
            "other tc filters on the uplink can divert incoming packets from the fast path",
        ))
    }

    /// The link that needs the filters for incoming tunnel packets.
    pub(crate) const fn receiver(&self) -> Option<u32> {
        self.receiver
    }

    /// Why some packets between hosts cannot take the fast path. Reasons that affect all outgoing
    /// packets are reported separately, as an `Obstacle`.
    pub(crate) fn restriction(&self) -> Option<&'static str> {
        let blocked = "this host's firewall drops VXLAN packets to some peers";
        self.has_blocked_peers.then_some(blocked).or(self.receive_restriction)
    }

    /// Selects the hosts to which the fast path may send: those routed through the uplink.
    ///
    /// Hosts behind another link, such as a VPN, are excluded. So are hosts whose route has a
    /// smaller MTU, because only the regular kernel path fragments packets or notifies the sender.
    async fn routed_via_uplink(
        &mut self,
        host: &mut Side<'_>,
        members: BTreeSet<IpAddr>,
    ) -> Result<BTreeSet<IpAddr>, NetlinkError> {
        let mut found = BTreeSet::new();
        let full = self.mtu.saturating_add(mtu::overhead(self.own.address, false));
        for member in members {
            if self.uplink.is_some()
                && route_check::link_to(host.connection, (self.own, member), full).await?
                    == self.uplink
            {
                found.insert(member);
            }
        }
        if self.filters_output && self.obstacle.is_none() && !found.is_empty() {
            let blocked = route_check::blocked(host.namespace, self.own, &found)?;
            self.has_blocked_peers |= !blocked.is_empty();
            found.retain(|peer| !blocked.contains(peer));
        }
        Ok(found)
    }

    /// Looks up the route to each remote host that has not been checked yet, and enables the fast
    /// path to the hosts that are reachable through the uplink.
    pub(crate) async fn verify_routes(&mut self, host: &mut Side<'_>) -> Result<(), NetlinkError> {
        let unverified = std::mem::take(&mut self.unverified);
        let found = self.routed_via_uplink(host, unverified).await?;
        if found.is_empty() {
            return Ok(());
        }
        let reached = self.remotes.iter().filter(|(_, host)| found.contains(host));
        let reached: Vec<EndpointKey> = reached.map(|(endpoint, _)| endpoint).collect();
        self.verified.extend(found);
        reached.into_iter().map(|endpoint| self.write_location(endpoint)).fold(Ok(()), Result::and)
    }
}
