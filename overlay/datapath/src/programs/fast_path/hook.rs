//! Attaches the fast path's programs to links.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::tc::{self, Program, Qdisc, Slot};

/// Whether a link carries traffic. Adding a qdisc pauses the link briefly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkUsage {
    /// The link is new or already broken, so the brief pause from adding a qdisc is harmless.
    Nothing,
    /// The link carries traffic, which adding a qdisc would briefly interrupt. So an eBPF program
    /// is attached only if the link already has a `clsact` qdisc.
    Packets,
}

/// Attaches a program to a link's `clsact` qdisc, which is added if the link is idle and has no
/// `ingress` qdisc. Returns whether the program was attached.
pub(super) async fn attach<F: AsFd>(
    connection: &mut Connection,
    (link, usage): (u32, LinkUsage),
    slot: Slot,
    program: &Program<'_, F>,
) -> Result<bool, NetlinkError> {
    let qdisc = match usage {
        LinkUsage::Nothing => Some(tc::ensure_qdisc(connection, link, Qdisc::Clsact).await?),
        LinkUsage::Packets => tc::qdisc(connection, link).await?,
    };
    if qdisc != Some(Qdisc::Clsact) {
        return Ok(false);
    }
    tc::attach(connection, link, slot, program).await?;
    Ok(true)
}

/// The load balancer's filter for replies from other hosts. A transit veth must have the filter
/// before it carries packets.
#[derive(Debug)]
pub(crate) struct TransitFilter {
    pub(crate) program: Arc<OwnedFd>,
    pub(crate) class: u16,
}

impl TransitFilter {
    pub(super) async fn attach(
        &self,
        connection: &mut Connection,
        link: u32,
    ) -> Result<(), NetlinkError> {
        let program = Program { name: "balance_tunnel", program: &self.program, class: self.class };
        tc::attach(connection, link, tc::BALANCER, &program).await
    }
}
