//! The names of Weft's plugins, sockets and networks in a Docker Engine.

use std::path::{Path, PathBuf};

/// The name of the managed plugin. A Swarm accepts only managed plugins, and needs their tag.
pub const SWARM_PLUGIN: &str = "weft:latest";
/// The socket at which an engine finds the plugin `weft`.
pub const PLUGIN_SOCKET: &str = "/run/docker/plugins/weft.sock";
/// The name of a network that is local to one Docker Engine is this prefix, followed by the
/// engine's short network id.
pub const LOCAL_PREFIX: &str = "docker-";
/// Hexadecimal digits in a short Docker id.
pub const SHORT_ID_LENGTH: usize = 12;
/// The name of the Swarm config that records an unfinished `weft swarm adopt`, and of the label
/// with that record.
pub const ADOPTION: &str = "weft-adoption";
/// The label of a network that `weft swarm adopt` has created.
pub const ADOPTED: &str = "weft-adopted";
/// The label of an overlay that `weft swarm adopt --undo` has created.
pub const ADOPTION_UNDONE: &str = "weft-adoption-undone";

/// Returns whether a network's name shows that it is local to one engine.
pub fn is_engine_local(name: &str) -> bool {
    let id = name.strip_prefix(LOCAL_PREFIX).unwrap_or_default();
    id.len() == SHORT_ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the suffix of a Swarm network whose name another network already has.
pub fn name_suffix(swarm_id: &str) -> String {
    const DIGITS: usize = 5;
    format!("-{}", swarm_id.get(..DIGITS).unwrap_or(swarm_id))
}

/// Returns whether a network's name derives from its id in Docker, which each deployment changes.
pub fn is_generated(name: &str, swarm_id: Option<&str>) -> bool {
    is_engine_local(name)
        || swarm_id.is_some_and(|id| name == id || name.ends_with(&name_suffix(id)))
}

/// Returns the socket on which the agent accepts the calls that Weft's Swarm plugin relays.
///
/// Docker treats any `NAME/NAME.sock` in its plugin directory as a plugin, so the socket's name
/// must differ from its directory's name.
pub fn relay_socket(plugin_socket: &Path) -> PathBuf {
    let mut directory = plugin_socket.with_extension("").into_os_string();
    directory.push("-swarm");
    Path::new(&directory).join("agent.sock")
}

/// Returns whether a Docker network id belongs to a Swarm network. Only local (non-Swarm) networks
/// have ids of 64 hex digits.
pub fn is_swarm_network(network_id: &str) -> bool {
    !(network_id.len() == 64 && network_id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_distinguishes_swarm_from_local_networks() {
        assert!(is_swarm_network("ur8tmux5x1o7sl8c5ckjx1a5d"));
        assert!(!is_swarm_network(&"24b65d5d04ed7da9".repeat(4)));
    }

    #[test]
    fn relay_socket_stays_where_installed_relay_plugins_expect_it() {
        let socket = relay_socket(Path::new(PLUGIN_SOCKET));
        assert_eq!(socket, Path::new("/run/docker/plugins/weft-swarm/agent.sock"));
    }
}
