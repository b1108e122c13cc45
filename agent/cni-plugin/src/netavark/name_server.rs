//! Chooses the name server that a network adds to a container's `resolv.conf`.
//!
//! netavark describes only one network in each call, and the agent does not know the option `dns`.
//! An empty file beside the agent's socket therefore marks each attachment with `dns=false`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use weft_agent_client::runtimes::PODMAN_RESOLVERS;
use weft_api::control::{AgentError, AttachmentKey};

use crate::RESOLVER;

/// The name servers of this host's attachments.
pub(super) struct NameServers {
    opt_outs: PathBuf,
}

impl NameServers {
    pub(super) fn beside(socket: &Path) -> Self {
        Self { opt_outs: socket.with_file_name("podman-no-dns") }
    }

    /// Returns an address in [`PODMAN_RESOLVERS`] if the container already has a name server from
    /// Weft, and the kernel can redirect a second one.
    pub(super) fn choose<'a>(
        &self,
        key: &AttachmentKey,
        mut joined: impl Iterator<Item = &'a AttachmentKey>,
        can_redirect: bool,
    ) -> String {
        let has_server = |other: &AttachmentKey| {
            other.container_id == key.container_id
                && other.ifname != key.ifname
                && self.file(other).try_exists().is_ok_and(|exists| !exists)
        };
        if !can_redirect || !joined.any(has_server) {
            return RESOLVER.to_owned();
        }
        // Names that differ in one character, such as `eth1` and `eth2`, get different numbers.
        let number = key.ifname.bytes().fold(0_u8, |sum, it| sum.wrapping_mul(31).wrapping_add(it));
        Ipv4Addr::from_bits(PODMAN_RESOLVERS.to_bits() | u32::from(number)).to_string()
    }

    /// Records that an attachment returns no name server.
    pub(super) fn record_opt_out(&self, key: &AttachmentKey) -> Result<(), AgentError> {
        let created =
            fs::create_dir_all(&self.opt_outs).and_then(|()| File::create(self.file(key)));
        created.map(drop).map_err(|error| self.failure(&error))
    }

    /// Deletes an attachment's record, if it has one.
    pub(super) fn forget(&self, key: &AttachmentKey) -> Result<(), AgentError> {
        match fs::remove_file(self.file(key)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(self.failure(&error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn file(&self, key: &AttachmentKey) -> PathBuf {
        self.opt_outs.join(format!("{}:{}", key.container_id, key.ifname).replace('/', ":"))
    }

    fn failure(&self, error: &io::Error) -> AgentError {
        AgentError::internal(format!("cannot write to {}: {error}", self.opt_outs.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_second_name_server_that_the_kernel_can_redirect_has_its_own_address() {
        let directory = tempfile::tempdir().unwrap();
        let servers = NameServers::beside(&directory.path().join("weft.sock"));
        let [first, second] = ["eth0", "eth1"]
            .map(|name| AttachmentKey { container_id: "web".to_owned(), ifname: name.to_owned() });
        let choose = |can_redirect| servers.choose(&second, [&first].into_iter(), can_redirect);
        assert!(choose(true).starts_with("127.0.11."));
        assert_eq!(choose(false), RESOLVER);
        servers.record_opt_out(&first).unwrap();
        assert_eq!(choose(true), RESOLVER);
        servers.forget(&first).unwrap();
        assert_ne!(choose(true), RESOLVER);
    }
}
