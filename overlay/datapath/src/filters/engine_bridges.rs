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

/// Opens the namespace of Swarm's ingress network: the overlay that has the mesh's load balancer.
/// `directory` has Docker's namespaces, and `known` is the result of an earlier call.
pub(super) async fn open_mesh(
    directory: &Path,
    known: Option<&Path>,
) -> Result<Option<(PathBuf, Connection)>, NetlinkError> {
    let Some(balancer) = open(&directory.join(MESH_SANDBOX))? else { return Ok(None) };
    if let Some(namespace) = known.map(open).transpose()?.flatten() {
        return Ok(Some((namespace.path().to_owned(), Connection::open(&namespace).await?)));
    }
    let entries = fs::read_dir(directory)
        .and_then(Iterator::collect::<io::Result<Vec<_>>>)
        .map_err(|error| NetlinkError::io("list Docker's network namespaces", error))?;
    // An overlay's namespace is named `EPOCH-ID`, and a container's only has an id.
    for entry in entries.iter().filter(|it| it.file_name().to_string_lossy().contains('-')) {
        let Some(namespace) = open(&entry.path())? else { continue };
        let mut connection = Connection::open(&namespace).await?;
        let ports = Ports::list(&mut connection, EngineBridge::Mesh).await?;
        if !ports.to(&mut connection, &balancer).await?.is_empty() {
            return Ok(Some((entry.path(), connection)));
        }
    }
    Ok(None)
}

fn open(path: &Path) -> Result<Option<Namespace>, NetlinkError> {
    match Namespace::open(path) {
        Ok(namespace) => Ok(Some(namespace)),
        Err(error) => crate::connections::ignore_missing_namespace(error).map(|()| None),
    }
}

/// Connects to the namespaces of the bridges on which Docker can put these sandboxes.
async fn open_bridges(
    sandboxes: &[&Namespace],
) -> Result<Vec<(EngineBridge, Via, Connection)>, NetlinkError> {
    let Some(directory) = sandboxes.first().and_then(|it| it.path().parent()) else {
        return Ok(Vec::new());
    };
    let host =
        (EngineBridge::Gateway, Via::Bridge, Connection::open(&Namespace::current()?).await?);
    let mesh = open_mesh(directory, None).await?.map(|it| (EngineBridge::Mesh, Via::Mesh, it.1));
    Ok(mesh.into_iter().chain([host]).collect())
}

/// Sets down the bridge's end of each veth that connects these sandboxes to Docker's bridges, and
/// returns the inodes of the sandboxes that have one. A container cannot undo that, and the engine
/// deletes those veths as usual.
///
/// # Errors
/// The kernel refuses a request.
pub async fn set_engine_links_down(sandboxes: &[&Namespace]) -> Result<Vec<u64>, NetlinkError> {
    let mut closed = Vec::new();
    for (bridge, _, mut connection) in open_bridges(sandboxes).await? {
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
/// The kernel refuses a request.
pub async fn engine_interfaces(
    sandboxes: &[&Namespace],
) -> Result<SortedMap<(u64, u32), Via>, NetlinkError> {
    let mut found = SortedMap::new();
    for (bridge, via, mut connection) in open_bridges(sandboxes).await? {
        let ports = Ports::list(&mut connection, bridge).await?;
        for sandbox in sandboxes {
            for port in ports.to(&mut connection, sandbox).await? {
                found.extend(port.peer.map(|index| ((sandbox.inode(), index), via)));
            }
        }
    }
    Ok(found)
}
