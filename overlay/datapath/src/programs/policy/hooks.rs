//! Attaches the policy filter to the links of a network's namespace.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, Link};
use crate::kernel::tc::{self, Qdisc, Slot};
use crate::programs::fast_path;
use crate::routing::egress;

/// A filter's class id is its hook times this, plus the number of its network.
pub(super) const NETWORKS: u16 = 1 << 12;

/// `enum hook` in `policy.c`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hook {
    BeforeBalancer,
    AfterBalancer,
    Tunnel,
    Gateway,
}

impl Hook {
    fn of(link: &Link) -> &'static [Self] {
        match link.kind.as_str() {
            "vxlan" => &[Self::Tunnel],
            "veth" if link.group == fast_path::GROUP => &[Self::Tunnel],
            "veth" if link.group == egress::GROUP => &[Self::Gateway],
            "veth" => &[Self::BeforeBalancer, Self::AfterBalancer],
            _ => &[],
        }
    }

    const fn slot(self) -> Slot {
        match self {
            Self::AfterBalancer => tc::POLICY_AFTER_BALANCER,
            Self::BeforeBalancer | Self::Tunnel | Self::Gateway => tc::POLICY,
        }
    }
}

/// The filters that the previous agent left.
#[derive(Debug, Default)]
pub(crate) struct Previous {
    pub(super) program: Option<u32>,
    /// Each network's number, by namespace name.
    pub(crate) numbers: BTreeMap<String, u16>,
}

impl Previous {
    /// Looks for filters in a network's namespace. A VXLAN device is the first link to get its
    /// filter and the last to lose it.
    pub(crate) async fn find(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
    ) -> Result<(), NetlinkError> {
        for tunnel in link::list(connection).await?.iter().filter(|link| link.kind == "vxlan") {
            if let Some(found) = tc::program_in(connection, tunnel.index, tc::POLICY).await? {
                self.numbers.insert(namespace.to_owned(), found.class % NETWORKS);
                self.program = Some(found.id);
            }
        }
        Ok(())
    }
}

/// The filter of one network. A new link must have it before it carries packets.
#[derive(Debug, Clone)]
pub(crate) struct LinkFilter {
    pub(super) program: Arc<OwnedFd>,
    pub(super) number: u16,
    /// The qdisc to add to a bridge port that has none.
    pub(super) port_qdisc: Qdisc,
}

impl LinkFilter {
    /// Attaches the filter to the link with this name.
    pub(crate) async fn attach_to(
        &self,
        connection: &mut Connection,
        name: &str,
    ) -> Result<(), NetlinkError> {
        let link = link::get(connection, name).await?;
        self.attach(connection, &link).await
    }

    /// Attaches the filter to a link, or replaces it there.
    pub(crate) async fn attach(
        &self,
        connection: &mut Connection,
        link: &Link,
    ) -> Result<(), NetlinkError> {
        let hooks = Hook::of(link);
        let qdisc =
            if hooks.contains(&Hook::AfterBalancer) { self.port_qdisc } else { Qdisc::Clsact };
        for hook in hooks {
            tc::ensure_qdisc(connection, link.index, qdisc).await?;
            let class = *hook as u16 * NETWORKS + self.number;
            let program = tc::Program { name: "policy", program: &self.program, class };
            tc::attach(connection, link.index, hook.slot(), &program).await?;
        }
        Ok(())
    }

    /// Attaches the filter to a link that should have it and does not.
    pub(crate) async fn restore(
        &self,
        connection: &mut Connection,
        link: &Link,
    ) -> Result<(), NetlinkError> {
        let filters = tc::filters(connection, link.index).await?;
        let is_attached = |hook: &Hook| filters.iter().any(|one| tc::is_in(one, hook.slot()));
        if Hook::of(link).iter().all(is_attached) {
            return Ok(());
        }
        tracing::warn!(link = link.name, "restoring the policy filter");
        self.attach(connection, link).await
    }
}

/// Removes the filters from all links of a network's namespace.
pub(crate) async fn detach(connection: &mut Connection) -> Result<(), NetlinkError> {
    let mut links = link::list(connection).await?;
    links.sort_by_key(|link| link.kind == "vxlan");
    for link in &links {
        for hook in Hook::of(link).iter().rev() {
            tc::detach(connection, link.index, hook.slot()).await?;
        }
    }
    Ok(())
}
