//! The fast path's links in the host's namespace: the uplink and the transit veths.

use std::any::Any;

use weft_planner::observed::Observed;
use weft_planner::op::Vxlan;

use super::{Filters, position};
use crate::bpf::attachments::{LinkRole, Placement, Target};
use crate::bpf::desired::{FastPathMode, LocalVtep};
use crate::bpf::lifecycle::HOST;
use crate::connections::{Connections, HostAndNetwork, ignore_missing_namespace};
use crate::kernel::connection::{Connection, Side};
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, PrepareLink};
use crate::kernel::tc;
use crate::programs::fast_path::{FastPath, HostConditions, SPEC, transit};

impl Filters {
    /// Removes the fast path of an earlier run, and starts a new one unless `own` is `None`.
    pub(crate) async fn start_fast_path(
        &mut self,
        sockets: &mut Connections,
        own: Option<LocalVtep>,
    ) -> Result<(), NetlinkError> {
        self.desired_mut().fast_path = FastPathMode::Removing(own);
        self.programs[position(&SPEC)].reset();
        let started = self.inspect_host(sockets).await;
        self.report_fast_path(sockets, &started);
        started
    }

    /// Sends all packets through the bridge path. Call it when the agent stops, because the next
    /// agent may be a release without the fast path.
    pub fn disable_fast_path(&mut self) {
        let disabled = self.program_mut().map_or(Ok(()), FastPath::disable);
        self.programs[position(&SPEC)].report(HOST, disabled);
    }

    /// Checks again which packets may take the fast path.
    pub(crate) async fn refresh_fast_path(&mut self, sockets: &mut Connections) {
        let inspected = self.inspect_host(sockets).await;
        self.report_fast_path(sockets, &inspected);
    }

    pub(super) async fn verify_fast_path(&mut self, sockets: &mut Connections, found: &Observed) {
        self.programs[position(&SPEC)].clear_error(HOST);
        self.refresh_fast_path(sockets).await;
        for (namespace, network) in &found.namespaces {
            for device in network.vxlans.values() {
                self.ensure_transit(sockets, namespace, &device.shape).await;
            }
        }
    }

    async fn inspect_host(&mut self, sockets: &mut Connections) -> Result<(), NetlinkError> {
        if let FastPathMode::Removing(own) = self.desired.fast_path {
            let inherited = self.inherit(sockets).await;
            inherited.and(self.remove_previous_fast_path(sockets).await)?;
            if self.lifecycle(&SPEC).error().is_some() {
                return Ok(());
            }
            self.desired_mut().fast_path = own.map_or(FastPathMode::Off, FastPathMode::On);
        }
        let FastPathMode::On(own) = self.desired.fast_path else { return Ok(()) };
        self.programs[position(&SPEC)].load(&self.desired).await?;
        let (namespace, is_busy) = (sockets.host.try_clone()?, sockets.has_networks()?);
        let (connection, firewall) = sockets.outside().await?;
        let conditions = HostConditions {
            is_busy,
            watched: firewall.watches_tunnels(own.port).await?,
            filters_output: firewall.filters_output(&namespace).await?,
        };
        let Some(fast_path) = self.program_mut::<FastPath>() else { return Ok(()) };
        let before = fast_path.receiver();
        let mut host = Side { connection, namespace: &namespace };
        let inspected = fast_path.inspect_host(&mut host, conditions).await;
        let now = fast_path.receiver();
        if let Some(link) = before.filter(|_| before != now) {
            self.place_on_host(connection, (link, LinkRole::Uplink), Placement::Remove).await?;
        }
        if let Some(link) = now {
            let link = (link, LinkRole::Uplink);
            let has_changed = self.place_on_host(connection, link, Placement::Attach(0)).await?;
            self.programs[position(&SPEC)].repairs += u64::from(has_changed && before == now);
        }
        let reconciled = self.programs[position(&SPEC)].run_blocking(|program| {
            (program as &mut dyn Any).downcast_mut().map_or(Ok(()), FastPath::reconcile_map)
        });
        inspected.and(reconciled.await)
    }

    /// Continues after a failure, because each remaining filter forwards by outdated maps. The
    /// transit veths keep their filters to the end, for the packets in flight.
    async fn remove_previous_fast_path(
        &mut self,
        sockets: &mut Connections,
    ) -> Result<(), NetlinkError> {
        let host = sockets.host().await?;
        let (veths, mut outcome) = (transit::list(host).await?, Ok(()));
        for link in tc::hooked(host).await? {
            if veths.iter().all(|veth| veth.index != link) {
                let removed = self.place_on_host(host, (link, LinkRole::Uplink), Placement::Remove);
                outcome = outcome.and(removed.await.map(drop));
            }
        }
        for namespace in sockets.network_names()? {
            self.networks.entry(namespace.clone()).or_default();
            let removed = async {
                let connection = &mut sockets.network(&namespace).await?.connection;
                let mut links = Target::list(connection).await?;
                links.retain(|link| matches!(link.role, LinkRole::Port | LinkRole::Gateway));
                self.attach((&namespace, connection), &links).await.map(drop)
            };
            outcome = outcome.and(removed.await.or_else(ignore_missing_namespace));
        }
        outcome.and(transit::remove_all(sockets.host().await?).await)
    }

    /// Returns whether a filter had to change.
    async fn place_on_host(
        &mut self,
        host: &mut Connection,
        (index, role): (u32, LinkRole),
        placement: Placement<u16>,
    ) -> Result<bool, NetlinkError> {
        let link = Target { index, name: String::new(), role };
        Ok(!self.place((HOST, host), vec![(position(&SPEC), &link, placement)]).await?.is_empty())
    }

    /// Creates or repairs a segment's transit veth. Without one, packets take the bridge path.
    pub(super) async fn ensure_transit(
        &mut self,
        sockets: &mut Connections,
        namespace: &str,
        vxlan: &Vxlan,
    ) {
        let network = self.lifecycle(&SPEC).number(namespace);
        let fast_path = self.program::<FastPath>().filter(|it| it.has_segment(network, vxlan));
        let Some(own) = fast_path.map(FastPath::address) else { return };
        let ensured = async {
            let HostAndNetwork { mut host, mut network, .. } = sockets.both(namespace).await?;
            let (outer, inner) = transit::ensure(&mut host, &mut network, own, vxlan).await?;
            let link = (outer.index, LinkRole::HostTransit);
            self.place_on_host(host.connection, link, Placement::Attach(0)).await?;
            if tc::programs_in(host.connection, &[(outer.index, tc::FAST_PATH)]).await? == [None] {
                let doing = format!("filter `{}`", outer.name);
                return Err(NetlinkError::io(doing, nix::errno::Errno::ENOENT));
            }
            if !inner.up || !outer.up {
                self.for_link(namespace).prepare(network.connection, &inner.name).await?;
                link::set_up(host.connection, &outer.name).await?;
                link::set_up(network.connection, &inner.name).await?;
            }
            self.admit(namespace, LinkRole::Transit)?;
            Ok((outer.index, inner.index))
        };
        let ensured = ensured.await;
        let Some(fast_path) = self.program_mut::<FastPath>() else { return };
        let written = fast_path.set_transit(&sockets.host, vxlan, ensured.as_ref().ok().copied());
        self.report_fast_path(sockets, &ensured.and(written));
    }

    /// Removes the transit veth from the time before a segment was encrypted.
    pub(super) async fn remove_transit(
        &mut self,
        sockets: &mut Connections,
        namespace: &str,
        vxlan: &Vxlan,
    ) {
        let removed =
            async { transit::remove(&mut sockets.both(namespace).await?.network, vxlan).await };
        let removed = removed.await;
        self.report_fast_path(sockets, &removed);
    }

    /// Enables the fast path to new hosts whose route allows it.
    pub(super) async fn verify_routes(&mut self, sockets: &mut Connections) {
        let fast_path = self.program_mut::<FastPath>().filter(|it| it.has_unverified());
        let Some(fast_path) = fast_path else { return };
        let verified = async {
            let namespace = sockets.host.try_clone()?;
            let connection = sockets.host().await?;
            fast_path.verify_routes(&mut Side { connection, namespace: &namespace }).await
        };
        let verified = verified.await;
        self.report_fast_path(sockets, &verified);
    }

    fn report_fast_path(&mut self, sockets: &mut Connections, outcome: &Result<(), NetlinkError>) {
        if outcome.as_ref().is_err_and(NetlinkError::lost_responses) {
            sockets.reset();
        }
        self.programs[position(&SPEC)].report(HOST, outcome.as_ref().copied());
    }
}
