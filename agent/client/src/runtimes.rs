//! How the plugins, the agent and the commands recognise the attachments of podman and Nomad.

use std::net::Ipv4Addr;

/// The start of a podman attachment's configuration name. A CNI configuration's name cannot contain
/// a colon, so CNI garbage collection never deletes such an attachment.
pub const PODMAN_PREFIX: &str = "podman:";
/// The /24 in which a podman container reaches Weft's resolver, in addition to 127.0.0.11.
///
/// podman removes a disconnected network's name servers from `resolv.conf`, even if another network
/// has the same ones. Each further Weft network therefore returns its own address.
pub const PODMAN_RESOLVERS: Ipv4Addr = Ipv4Addr::new(127, 0, 11, 0);
/// The domain in which aardvark-dns serves the names of podman's bridge networks.
pub const PODMAN_DOMAIN: &str = "dns.podman";
/// The domain of the unambiguous names of Nomad's allocations.
pub const NOMAD_DOMAIN: &str = "nomad";
/// The namespace of Nomad jobs that do not name one.
pub const DEFAULT_NAMESPACE: &str = "default";

/// Whether the kernel has the owned nftables tables that redirect [`PODMAN_RESOLVERS`].
pub fn has_owned_tables() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease");
    release.is_ok_and(|release| release_has_owned_tables(&release))
}

fn release_has_owned_tables(release: &str) -> bool {
    let mut numbers = release.trim().split(['.', '-']).map_while(|it| it.parse::<u32>().ok());
    numbers.next().zip(numbers.next()).is_some_and(|version| version >= (5, 12))
}

/// Whether a CNI container ID is a Nomad allocation's. Nomad passes a UUID with hyphens, and the
/// other runtimes pass plain hexadecimal IDs or names.
pub fn is_allocation(container_id: &str) -> bool {
    container_id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && container_id.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
}

/// Returns the name of the Docker container that holds an allocation's network namespace.
pub fn pause_container(allocation: &str) -> String {
    format!("nomad_init_{allocation}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_uuid_is_an_allocation() {
        assert!(is_allocation("6b235529-8111-4bbe-520b-d639b1d2a94e"));
        let long = "6b".repeat(32);
        for other in ["", "default-web", &long, "6b235529-8111-4bbe-520b-d639b1d2/../"] {
            assert!(!is_allocation(other), "{other}");
        }
    }

    #[test]
    fn owned_tables_need_linux_5_12() {
        for release in ["5.12.0", "5.15.0-91-generic\n", "6.1.0-41-amd64"] {
            assert!(release_has_owned_tables(release), "{release}");
        }
        for release in ["5.10.0-28-amd64", "5.11.22", "4.19.0", ""] {
            assert!(!release_has_owned_tables(release), "{release}");
        }
    }
}
