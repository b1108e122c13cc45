//! Opens the network namespaces of sandboxes.

use std::os::unix::fs::MetadataExt;

use weft_datapath::kernel::namespace::Namespace;

/// Where Docker keeps the namespaces, below /run or /var/run.
const DOCKER_NAMESPACES: &str = "/run/docker/netns/";
/// Path prefixes under which to look for the host's files: none on the host itself, and `/host` for
/// an agent that runs in a container.
const HOST_ROOTS: [&str; 2] = ["", "/host"];

/// Returns whether a namespace is the host's own.
pub(super) fn is_host_namespace(namespace: &Namespace) -> bool {
    Namespace::current().is_ok_and(|own| own.inode() == namespace.inode())
}

/// Returns whether a sandbox's path still refers to `namespace`, which [`open`] returned for it.
pub(super) fn is_at(namespace: &Namespace, path: &str) -> bool {
    // The first check suffices for an unchanged sandbox, and takes only one system call.
    std::fs::metadata(namespace.path()).is_ok_and(|there| there.ino() == namespace.inode())
        || open(path).is_some_and(|there| there.inode() == namespace.inode())
}

/// Opens a sandbox's network namespace, given its path on the host. An agent that runs in a
/// container may find the namespace under a different path.
pub(super) fn open(path: &str) -> Option<Namespace> {
    Namespace::open(path).ok().or_else(|| {
        let (_, name) = path.split_once(DOCKER_NAMESPACES)?;
        let mut paths = HOST_ROOTS.iter().map(|root| format!("{root}{DOCKER_NAMESPACES}{name}"));
        paths.find_map(|path| Namespace::open(path).ok())
    })
}
