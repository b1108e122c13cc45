//! Decides which traffic between hosts may take the fast path.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_planner::mtu;

use super::host::{self, Uplink};
use super::maps::Settings;
use super::{FastPath, HostConditions, LinkUsage, hook, route_check};
use crate::kernel::connection::{Connection, Side};
use crate::kernel::error::NetlinkError;
use crate::kernel::peer_hosts::EndpointKey;
use crate::kernel::tc::{self, Program, Slot};

/// The positions of the fast path's two tc filters on the uplink.
const SLOTS: [Slot; 2] = [tc::FAST_PATH, tc::UPLINK];

impl FastPath {
    /// Checks again which link is the uplink, whether anything on the host prevents use of the fast
    /// path, and how other hosts are routed.
    pub(crate) async fn follow_host(
        &mut self,
        host: &mut Side<'_>,
        HostConditions { usage, watched, filters_output }: HostConditions,
    ) -> Result<(), NetlinkError> {
        let found = host::look(host, self.own.address).await?;
        let uplink = found.uplink.map(|uplink| uplink.index);
        if let Some(before) = self.uplink.filter(|before| Some(*before) != uplink) {
            for slot in SLOTS {
                tc::detach(host.connection, before, slot).await?;
            }
            (self.attached, self.uplink_changed) = (false, true);
        }
        self.obstacle = found.obstacle(watched);
        let settings = Settings {
            own: self.own.address,
            uplink: uplink.unwrap_or_default(),
            port: self.own.port,
            used: host::used(self.obstacle),
            has_rules: found.has_rules,
        };
        self.maps.set_host(&settings)?;
        let fits = found.uplink.map_or(u32::MAX, |uplink| uplink.mtu);
        self.mtu = fits.saturating_sub(mtu::overhead(self.own.address, false));
        self.uplink = uplink;
        self.receive_restriction = match found.uplink {
            Some(uplink) => self.receive_on(host.connection, uplink, usage).await?,
            None => None,
        };
        (self.filters_output, self.has_blocked_peers) = (filters_output, false);
        // Routes may have changed, so check all remote hosts again. The caller then updates the
        // eBPF map of endpoints.
        self.unverified.clear();
        self.verified = self.routed_via_uplink(host, self.remotes.hosts().collect()).await?;
        Ok(())
    }

    /// Attaches the eBPF program for incoming tunnel packets to the uplink, if that is safe.
    /// Returns the reason, if any, why incoming packets may not reach the program.
    async fn receive_on(
        &mut self,
        host: &mut Connection,
        uplink: Uplink,
        usage: LinkUsage,
    ) -> Result<Option<&'static str>, NetlinkError> {
        if uplink.bridged {
            return Ok(Some(
                "the fast path is not used for incoming packets, because the uplink is a bridge",
            ));
        }
        let filters = tc::filters(host, uplink.index).await?;
        let is_present = |slot| filters.iter().any(|filter| tc::is_in(filter, slot));
        if !self.attached || !SLOTS.into_iter().all(is_present) {
            // If the filters were attached before, another program deleted one. Count the
            // reattachment as a repair.
            self.repairs += u64::from(self.attached);
            // Adding a qdisc pauses the link briefly. That is acceptable after a change of uplink,
            // which has just interrupted the traffic anyway.
            let may_stall = self.attached || std::mem::take(&mut self.uplink_changed);
            let link = (uplink.index, if may_stall { LinkUsage::Nothing } else { usage });
            let receive =
                Program { name: "from_host", program: &self.programs.from_host, class: 0 };
            let enable = Program { name: "enable", program: &self.programs.enable, class: 0 };
            self.attached = hook::attach(host, link, tc::UPLINK, &receive).await?
                && hook::attach(host, link, tc::FAST_PATH, &enable).await?;
        }
        if !self.attached {
            return Ok(Some(
                "the fast path is not used for incoming packets, because the uplink has no clsact \
                 qdisc",
            ));
        }
        let shared = filters.iter().any(|filter| !SLOTS.iter().any(|s| tc::is_in(filter, *s)));
        Ok(shared.then_some(
            "other tc filters on the uplink can divert incoming packets from the fast path",
        ))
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
        let reached: Vec<EndpointKey> = reached.map(|(station, _)| station).collect();
        self.verified.extend(found);
        reached.into_iter().map(|station| self.copy(station)).fold(Ok(()), Result::and)
    }
}
