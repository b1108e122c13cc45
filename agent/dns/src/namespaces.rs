//! Opens the network namespaces of sandboxes.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;

/// Where Docker keeps the namespaces, below /run or /var/run.
const DOCKER_NAMESPACES: &str = "/run/docker/netns/";
/// Path prefixes under which to look for the host's files: none on the host itself, and `/host` for
/// an agent that runs in a container.
const HOST_ROOTS: [&str; 2] = ["", "/host"];

/// Returns whether a namespace is the host's own.
pub(super) fn is_host_namespace(namespace: &Namespace) -> bool {
    is_file_of(namespace, Path::new("/proc/thread-self/ns/net"))
}

/// Returns whether a sandbox's path may still refer to `namespace`, which was opened for it.
pub(super) fn is_at(namespace: &Namespace, path: &str) -> bool {
    let is_same = |there: Namespace| there.inode() == namespace.inode();
    // The first check suffices for an unchanged sandbox, and takes only one system call.
    is_file_of(namespace, namespace.path())
        || open_namespace(path).map_or(true, |there| there.is_some_and(is_same))
}

/// This needs no descriptor.
fn is_file_of(namespace: &Namespace, file: &Path) -> bool {
    file.metadata().is_ok_and(|there| there.ino() == namespace.inode())
}

/// Opens a sandbox's network namespace, given its path on the host. An agent that runs in a
/// container may find the namespace under a different path.
///
/// # Errors
/// The namespace may exist but cannot be opened, for example for lack of descriptors.
pub fn open_namespace(path: &str) -> Result<Option<Namespace>, NetlinkError> {
    let name = path.split_once(DOCKER_NAMESPACES).map(|(_, name)| name);
    let others =
        HOST_ROOTS.iter().filter_map(|root| Some([root, DOCKER_NAMESPACES, name?].concat()));
    for path in std::iter::once(path.to_owned()).chain(others) {
        match Namespace::open(path) {
            Err(NetlinkError::NamespaceGone(_) | NetlinkError::NotNamespace(_)) => {}
            opened => return opened.map(Some),
        }
    }
    Ok(None)
}
