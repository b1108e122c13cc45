//! Attaches the fast path's programs to links.

use std::os::fd::AsFd;

use crate::netlink::connection::Connection;
use crate::netlink::error::NetlinkError;
use crate::netlink::tc::{self, Program, Qdisc, Slot};

/// Whether a link may be stopped for the time that it takes to add a qdisc.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Carries {
    /// It is new, or broken anyway.
    Nothing,
    /// It is in use: a program is attached only if `clsact` is there already.
    Packets,
}

/// Attaches a program, except to a link with an `ingress` qdisc. Returns whether it did.
pub(super) async fn attach<F: AsFd>(
    connection: &mut Connection,
    (link, carries): (u32, Carries),
    slot: Slot,
    program: &Program<'_, F>,
) -> Result<bool, NetlinkError> {
    let qdisc = match carries {
        Carries::Nothing => Some(tc::ensure_qdisc(connection, link, Qdisc::Clsact).await?),
        Carries::Packets => tc::qdisc(connection, link).await?,
    };
    if qdisc != Some(Qdisc::Clsact) {
        return Ok(false);
    }
    tc::attach(connection, link, slot, program).await?;
    Ok(true)
}
