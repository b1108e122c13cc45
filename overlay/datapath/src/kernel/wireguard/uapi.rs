//! The text protocol that configures `wireguard-go`: <https://www.wireguard.com/xplatform/>.
//!
//! Requests and responses contain keys, so no error repeats a value.

use std::fmt::Write;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;
use weft_planner::wireguard::{PublicKey, Secret};

use super::config::{Configured, ConfiguredPeer, PeerChange, PeerUpdate, Setting};
use crate::kernel::error::NetlinkError;

/// The process has twice this time to respond, because one period can pass while the agent stalls.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Room for the 65,536 peers that a device can have.
const RESPONSE_MAX: usize = 64 << 20;

/// A connection to the control socket of one process.
#[derive(Debug)]
pub(super) struct Client(UnixStream);

impl Client {
    pub(super) async fn connect(socket: &Path) -> io::Result<Self> {
        UnixStream::connect(socket).await.map(Self)
    }

    /// The process that listens on the socket; `None` if it is outside this PID namespace.
    pub(super) fn server(&self) -> Option<Pid> {
        self.0.peer_cred().ok()?.pid().filter(|pid| *pid > 0).map(Pid::from_raw)
    }

    pub(super) async fn read(&mut self) -> Result<Configured, NetlinkError> {
        let response = self.request("get=1\n\n").await;
        let read = response.and_then(|response| decode(&response).ok_or_else(malformed));
        read.map_err(|error| NetlinkError::io("read the state of `wireguard-go`", error))
    }

    pub(super) async fn set(&mut self, setting: Setting<'_>) -> Result<(), NetlinkError> {
        let response = self.request(&encode(setting)).await;
        response.map(drop).map_err(|error| NetlinkError::io("configure `wireguard-go`", error))
    }

    /// Returns the lines of a successful response, without its status.
    ///
    /// It kills a process that does not respond. Otherwise each further request would wait as long,
    /// and delay the scan that replaces the process.
    async fn request(&mut self, request: &str) -> io::Result<String> {
        let server = self.server();
        let mut exchange = pin!(async {
            let mut response = Vec::new();
            self.0.write_all(request.as_bytes()).await?;
            while !response.ends_with(b"\n\n") {
                if self.0.read_buf(&mut response).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                if response.len() > RESPONSE_MAX {
                    return Err(malformed());
                }
            }
            check_status(&String::from_utf8_lossy(&response)).map(str::to_owned)
        });
        for _ in 0..2 {
            if let Ok(response) = timeout(TIMEOUT, &mut exchange).await {
                return response;
            }
        }
        if server.is_some_and(|pid| kill(pid, Signal::SIGKILL).is_ok()) {
            tracing::warn!("`wireguard-go` does not respond; killed it");
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed response")
}

/// Splits off the last line of a response, which has a negated error number.
fn check_status(response: &str) -> io::Result<&str> {
    let (lines, status) = response.rsplit_once("errno=").ok_or_else(malformed)?;
    match status.trim_end().parse::<i32>().map_err(|_| malformed())? {
        0 => Ok(lines),
        errno => Err(io::Error::from_raw_os_error(errno.saturating_abs())),
    }
}

fn encode(setting: Setting<'_>) -> String {
    let mut request = String::from("set=1\n");
    // Writing to a string cannot fail.
    let mut line = |key: &str, value: &dyn std::fmt::Display| {
        let _ = writeln!(request, "{key}={value}");
    };
    let changes = match setting {
        Setting::PrivateKey(private) => {
            line("private_key", &hex(private.as_bytes()));
            &[][..]
        }
        Setting::Port(port) => {
            line("listen_port", &port);
            &[]
        }
        Setting::Peers(changes) => changes,
    };
    for change in changes {
        let (PeerChange::Remove(key) | PeerChange::Set(PeerUpdate { key, .. })) = change;
        line("public_key", &hex(key.as_bytes()));
        let PeerChange::Set(update) = change else {
            line("remove", &true);
            continue;
        };
        line("preshared_key", &hex(update.preshared.as_bytes()));
        if let Some(endpoint) = &update.endpoint {
            line("endpoint", endpoint);
        }
        if let Some(seconds) = &update.keepalive_s {
            line("persistent_keepalive_interval", seconds);
        }
        if update.allowed.is_some() {
            line("replace_allowed_ips", &true);
        }
        update.prefixes().for_each(|prefix| line("allowed_ip", prefix));
    }
    request + "\n"
}

/// Ignores unknown keys, which later versions may add.
fn decode(response: &str) -> Option<Configured> {
    let mut device = Configured::default();
    let mut current = None;
    for line in response.lines() {
        let (key, value) = line.split_once('=')?;
        match (key, current) {
            ("private_key", _) => device.private = Some(Secret::from_bytes(parse_key(value)?)),
            ("listen_port", _) => device.port = value.parse().ok()?,
            ("public_key", _) => current = Some(PublicKey::from_bytes(parse_key(value)?)),
            (_, Some(peer)) => decode_peer(device.peers.entry(peer).or_default(), key, value)?,
            (_, None) => {}
        }
    }
    Some(device)
}

fn decode_peer(peer: &mut ConfiguredPeer, key: &str, value: &str) -> Option<()> {
    match key {
        "preshared_key" => peer.preshared = Secret::from_bytes(parse_key(value)?),
        // A link-local endpoint has the name of its zone, which `SocketAddr` cannot hold.
        "endpoint" => peer.endpoint = value.parse().ok(),
        "allowed_ip" => peer.allowed.push(value.parse().ok()?),
        "persistent_keepalive_interval" => peer.keepalive_s = value.parse().ok()?,
        "last_handshake_time_sec" => peer.set_last_handshake(value.parse().ok()?),
        "rx_bytes" => peer.received_bytes = value.parse().ok()?,
        "tx_bytes" => peer.sent_bytes = value.parse().ok()?,
        _ => {}
    }
    Some(())
}

fn hex(key: &[u8; 32]) -> String {
    key.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn parse_key(digits: &str) -> Option<[u8; 32]> {
    let mut key = [0; 32];
    for (at, byte) in key.iter_mut().enumerate() {
        *byte = u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok()?;
    }
    (digits.len() == 64).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_or_failed_response_is_an_error() {
        assert_eq!(check_status("errno=-98\n\n").unwrap_err().raw_os_error(), Some(98));
        assert!(check_status("listen_port=1\n\n").is_err());
        for response in ["private_key=00\n", "listen_port=65536\n", "words\n"] {
            assert!(decode(response).is_none(), "{response}");
        }
        assert_eq!(decode("fwmark=1\nlisten_port=7\n").unwrap().port, 7);
    }
}
