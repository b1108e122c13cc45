//! Detects firewalld by its nftables table or, with `FirewallBackend=iptables`, by its chains.

use std::fmt::{self, Debug, Formatter};

use futures_util::FutureExt;
use netlink_proto::sys::{AsyncSocketExt, TokioSocket};
use nix::libc::NETLINK_NETFILTER;

use super::{Firewall, table_of};
use crate::kernel::error::NetlinkError;
use crate::kernel::message::{DRAIN_MAX, NFTABLES_GROUP};
use crate::kernel::message::{messages, subscribe};
use crate::kernel::namespace::Namespace;

const TABLE: &str = "firewalld";
/// A chain of the table `filter` that the iptables backend creates at each start and reload.
const IPTABLES_CHAIN: &str = "INPUT_direct";

/// A subscription to changes of firewalld's rules.
pub struct Watcher {
    host: Namespace,
    socket: TokioSocket,
}

impl Watcher {
    /// Subscribes in a namespace. Needs a tokio runtime.
    pub fn open(host: Namespace) -> Result<Self, NetlinkError> {
        Ok(Self { socket: subscribe(&host, NETLINK_NETFILTER, NFTABLES_GROUP)?, host })
    }

    /// Whether firewalld has rules now. Discards the changes up to now.
    pub async fn is_active(&self) -> Result<bool, NetlinkError> {
        let receive = || tokio::task::unconstrained(self.socket.recv_from_full()).now_or_never();
        std::iter::from_fn(receive).take(DRAIN_MAX).for_each(drop);
        let chains = Firewall::open(&self.host).await?.chains().await?;
        Ok(chains.iter().any(|chain| chain.id.table == TABLE || chain.id.chain == IPTABLES_CHAIN))
    }

    /// Waits for a change. Lost notifications count as a change.
    pub async fn changed(&self) {
        while let Ok((datagram, _)) = self.socket.recv_from_full().await {
            let name = IPTABLES_CHAIN.as_bytes();
            if messages(&datagram).any(|(.., body)| table_of(body) == Some(TABLE))
                || datagram.windows(name.len()).any(|window| window == name)
            {
                return;
            }
        }
    }
}

impl Debug for Watcher {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").finish_non_exhaustive()
    }
}
