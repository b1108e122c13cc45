//! Finds out who listens on the engine's socket, without connecting to it.

use std::fs;
use std::path::{Path, PathBuf};

use weft_agent_docker::engine::Listener;

/// The flags of a listening socket in `/proc/net/unix`.
const LISTENING: &str = "00010000";

pub(super) fn observe(socket: &Path) -> Listener {
    // Connecting to a missing socket fails, and reports why.
    let Ok(socket) = socket.canonicalize() else { return Listener::Other };
    if is_open_in_engine(&socket).unwrap_or_default() {
        Listener::Engine
    } else if !socket.ends_with("run/docker.sock") {
        Listener::Other
    } else if socket.with_file_name("systemd/system").is_dir() && socket.starts_with("/run") {
        Listener::Systemd
    } else {
        Listener::Hidden
    }
}

/// Returns whether the process in the PID file beside the socket has that socket open.
fn is_open_in_engine(socket: &Path) -> Option<bool> {
    let pid: u32 = fs::read_to_string(socket.with_extension("pid")).ok()?.trim().parse().ok()?;
    // The engine may see the socket in another directory.
    let name = socket.file_name()?;
    let sockets = fs::read(format!("/proc/{pid}/net/unix")).ok()?;
    let sockets = String::from_utf8_lossy(&sockets);
    let listeners = sockets.lines().filter_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, _, _, LISTENING, _, _, inode, path] = fields[..] else { return None };
        Path::new(path).ends_with(name).then(|| PathBuf::from(format!("socket:[{inode}]")))
    });
    let listeners: Vec<_> = listeners.collect();
    let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    Some(descriptors.any(|it| fs::read_link(it.path()).is_ok_and(|to| listeners.contains(&to))))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn an_engine_listens_until_it_closes_the_socket() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("stopping.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        assert_eq!(observe(&socket), Listener::Other);
        fs::write(socket.with_extension("pid"), std::process::id().to_string()).unwrap();
        assert_eq!(observe(&socket), Listener::Engine);
        // A stopping engine still serves its event streams.
        let _stream = (UnixStream::connect(&socket).unwrap(), listener.accept().unwrap());
        drop(listener);
        assert_eq!(observe(&socket), Listener::Other);
    }
}
