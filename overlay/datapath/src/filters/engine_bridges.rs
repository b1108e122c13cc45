//! Finds the veths that connect containers to Docker's own bridges.

use std::path::{Path, PathBuf};
use std::{fs, io};

use weft_collections::SortedMap;
use weft_policy::Via;

use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
pub use crate::kernel::identifiers::GATEWAY_BRIDGE;
use crate::kernel::link::{self, Link};
use crate::kernel::namespace::Namespace;
use crate::programs::policy::EngineBridge;

/// The bridge in the namespace of each of Docker's overlay networks.
const OVERLAY_BRIDGE: &str = "br0";
/// The subdirectory that has the namespaces of overlay networks from Engine 29.10 on.
const OVERLAY_DIRECTORY: &str = "overlay";
/// The namespace of the routing mesh's load balancer.
const MESH_SANDBOX: &str = "ingress_sbox";

/// A bridge's veths whose peers are in other namespaces.
#[derive(Debug)]
pub(super) struct Ports(pub(super) Vec<Link>);

impl Ports {
    pub(super) async fn list(
        connection: &mut Connection,
        bridge: EngineBridge,
    ) -> Result<Self, NetlinkError> {
        let name = match bridge {
            EngineBridge::Gateway => GATEWAY_BRIDGE,
            EngineBridge::Mesh => OVERLAY_BRIDGE,
        };
        let Some(bridge) = link::find(connection, name).await? else { return Ok(Self(Vec::new())) };
        let mut links = link::list(connection).await?;
        links.retain(|it| {
            it.master == Some(bridge.index) && it.kind == "veth" && it.peer_namespace.is_some()
        });
        Ok(Self(links))
    }

    /// Returns the ports that lead into a sandbox.
    pub(super) async fn to(
        &self,
        connection: &mut Connection,
        sandbox: &Namespace,
    ) -> Result<Vec<&Link>, NetlinkError> {
        let id = link::number_of(connection, sandbox).await?;
        Ok(self.0.iter().filter(|port| port.peer_namespace == id).collect())
    }
}

/// The namespace of Swarm's ingress network: the overlay that has the mesh's load balancer.
#[expect(clippy::large_enum_variant, reason = "callers unpack the value at once")]
pub(super) enum Ingress {
    /// The host has no routing mesh.
    Absent,
    /// The load balancer is connected to a namespace that is not in Docker's directory.
    Hidden(NetlinkError),
    Found(PathBuf, Connection),
}

impl Ingress {
    /// `directory` has Docker's namespaces, and `known` is the result of an earlier call.
    pub(super) async fn open(directory: &Path, known: Option<&Path>) -> Result<Self, NetlinkError> {
        let Some(balancer) = open(&directory.join(MESH_SANDBOX))? else { return Ok(Self::Absent) };
        if let Some(namespace) = known.map(open).transpose()?.flatten() {
            let connection = Connection::open(&namespace).await?;
            return Ok(Self::Found(namespace.path().to_owned(), connection));
        }
        // Docker may be creating or removing the network, so compare the state before and after.
        let was_connected = is_connected(&balancer).await?;
        let overlays = list_overlays(directory)
            .map_err(|error| NetlinkError::io("list Docker's network namespaces", error))?;
        for path in overlays {
            let Some(namespace) = open(&path)? else { continue };
            let mut connection = Connection::open(&namespace).await?;
            let ports = Ports::list(&mut connection, EngineBridge::Mesh).await?;
            if !ports.to(&mut connection, &balancer).await?.is_empty() {
                return Ok(Self::Found(path, connection));
            }
        }
        if !was_connected || !is_connected(&balancer).await? {
            return Ok(Self::Absent);
        }
        let action = format!("find Swarm's ingress network in `{}`", directory.display());
        Ok(Self::Hidden(NetlinkError::io(action, io::ErrorKind::NotFound)))
    }
}

/// Whether the load balancer has a veth besides the one on `docker_gwbridge`.
async fn is_connected(balancer: &Namespace) -> Result<bool, NetlinkError> {
    let links = link::list(&mut Connection::open(balancer).await?).await?;
    Ok(links.iter().filter(|link| link.kind == "veth").count() > 1)
}

/// Lists the namespaces of Docker's overlay networks. Their names are `NUMBER-ID`, while a
/// container's namespace only has an id.
fn list_overlays(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for directory in [directory, &directory.join(OVERLAY_DIRECTORY)] {
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let overlays = entries.iter().filter(|it| it.file_name().to_string_lossy().contains('-'));
        paths.extend(overlays.map(fs::DirEntry::path));
    }
    Ok(paths)
}

fn open(path: &Path) -> Result<Option<Namespace>, NetlinkError> {
    match Namespace::open(path) {
        Ok(namespace) => Ok(Some(namespace)),
        Err(error) => crate::connections::ignore_missing_namespace(error).map(|()| None),
    }
}

/// Connects to the namespace of a bridge on which Docker can put these sandboxes.
async fn open_bridge(
    bridge: EngineBridge,
    sandboxes: &[&Namespace],
) -> Result<Option<Connection>, NetlinkError> {
    let Some(directory) = sandboxes.first().and_then(|it| it.path().parent()) else {
        return Ok(None);
    };
    match bridge {
        EngineBridge::Gateway => Connection::open(&Namespace::current()?).await.map(Some),
        EngineBridge::Mesh => match Ingress::open(directory, None).await? {
            Ingress::Found(_, connection) => Ok(Some(connection)),
            Ingress::Absent => Ok(None),
            Ingress::Hidden(error) => Err(error),
        },
    }
}

/// Sets down the bridge's end of each veth that connects these sandboxes to Docker's bridges, and
/// returns the inodes of the sandboxes that have one. A container cannot undo that, and the engine
/// deletes those veths as usual.
///
/// # Errors
/// The kernel refuses a request, or Swarm's ingress network cannot be found.
pub async fn set_engine_links_down(sandboxes: &[&Namespace]) -> Result<Vec<u64>, NetlinkError> {
    let mut closed = Vec::new();
    for bridge in [EngineBridge::Gateway, EngineBridge::Mesh] {
        let Some(mut connection) = open_bridge(bridge, sandboxes).await? else { continue };
        let ports = Ports::list(&mut connection, bridge).await?;
        for sandbox in sandboxes {
            for port in ports.to(&mut connection, sandbox).await? {
                link::set_down(&mut connection, &port.name).await?;
                closed.push(sandbox.inode());
            }
        }
    }
    Ok(closed)
}

/// Lists the interfaces of Docker's sandboxes that are on Docker's bridges. The key is the inode of
/// the sandbox, and the interface's index in it.
///
/// # Errors
/// The kernel refuses a request, or Swarm's ingress network cannot be found.
pub async fn engine_interfaces(
    sandboxes: &[&Namespace],
) -> Result<SortedMap<(u64, u32), Via>, NetlinkError> {
    let mut found = SortedMap::new();
    for (bridge, via) in [(EngineBridge::Gateway, Via::Bridge), (EngineBridge::Mesh, Via::Mesh)] {
        let Some(mut connection) = open_bridge(bridge, sandboxes).await? else { continue };
        let ports = Ports::list(&mut connection, bridge).await?;
        for sandbox in sandboxes {
            for port in ports.to(&mut connection, sandbox).await? {
                found.extend(port.peer.map(|index| ((sandbox.inode(), index), via)));
            }
        }
    }
    Ok(found)
}
