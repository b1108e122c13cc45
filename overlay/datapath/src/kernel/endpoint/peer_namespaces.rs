//! Finds the namespace into which a container engine has moved a port's veth peer.

use std::fs;
use std::path::PathBuf;

use weft_collections::SortedMap;

use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, Link};
use crate::kernel::namespace::Namespace;

/// The mount points of the containers' namespaces, by their IDs in one network's namespace. One
/// search serves all ports, so the cost of changing a network's MTU stays linear.
#[derive(Debug, Default)]
pub(crate) struct PeerNamespaces {
    /// Can be outdated, because engines reuse paths and the kernel reuses IDs.
    mounts: SortedMap<i32, PathBuf>,
}

impl PeerNamespaces {
    /// Searches the host's namespace and all bind-mounted namespaces, because container engines
    /// mount every container's namespace.
    pub(super) async fn find(
        &mut self,
        network: &mut Connection,
        host: &Namespace,
        port: &Link,
    ) -> Result<Namespace, NetlinkError> {
        if link::number_of(network, host).await? == port.peer_namespace {
            return host.try_clone();
        }
        let known = port.peer_namespace.and_then(|id| self.mounts.get(&id));
        if let Some(namespace) = known.and_then(|path| Namespace::open(path).ok())
            && link::number_of(network, &namespace).await? == port.peer_namespace
        {
            return Ok(namespace);
        }

        let failed = |error| NetlinkError::io("find the container's network namespace", error);
        let mounts = fs::read("/proc/thread-self/mountinfo").map_err(failed)?;
        let mut found = None;
        self.mounts.clear();
        for line in String::from_utf8_lossy(&mounts).lines() {
            let Some(namespace) = open_mounted(line) else { continue };
            let Some(id) = link::number_of(network, &namespace).await? else { continue };
            self.mounts.insert(id, namespace.path().to_owned());
            if Some(id) == port.peer_namespace {
                found = Some(namespace);
            }
        }
        let reason = "the agent sees no matching mount in /run/docker/netns";
        found.ok_or_else(|| failed(std::io::Error::other(reason)))
    }
}

/// Opens the network namespace that a line of `mountinfo` describes, if any.
fn open_mounted(line: &str) -> Option<Namespace> {
    let mut fields = line.split(' ');
    fields.nth(3).filter(|root| root.starts_with("net:["))?;
    Namespace::open(fields.next()?.replace("\\040", " ")).ok()
}
