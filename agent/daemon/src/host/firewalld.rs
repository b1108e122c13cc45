//! Assigns the egress links to Docker's firewalld zone, which forwards their traffic.
//!
//! Other programs cannot change firewalld's rules, so Weft uses its D-Bus interface, as
//! Docker does. The assignment is runtime configuration, and uses a wildcard so that it applies to
//! a new network's first packet.

use std::io::{self, Error};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use weft_agent_client::backoff::Backoff;
use weft_datapath::firewall::firewalld::Watcher;
use weft_datapath::kernel::namespace::Namespace;

const SOCKET: &str = "/run/dbus/system_bus_socket";
/// Where a managed plugin sees the host's socket.
const PLUGIN_SOCKET: &str = "/host/run/dbus/system_bus_socket";
const BUS: Interface = Interface {
    service: "org.freedesktop.DBus",
    object: "/org/freedesktop/DBus",
    name: "org.freedesktop.DBus",
};
/// The maximum length in bytes of a message's header fields, and of its body.
const LENGTH_MAX: usize = 1 << 16;

const ZONES: Interface = Interface {
    service: "org.fedoraproject.FirewallD1",
    object: "/org/fedoraproject/FirewallD1",
    name: "org.fedoraproject.FirewallD1.zone",
};
const LINKS: &str = "weft-+";
/// firewalld does not respond while it reloads.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Batches the rule changes of one reload.
const DEBOUNCE: Duration = Duration::from_millis(200);
const BACKOFF: Backoff = Backoff::new(DEBOUNCE, Duration::from_secs(60));

/// Checks the assignment whenever firewalld changes its rules. Runs until it is cancelled.
pub(crate) async fn maintain_zone() {
    let mut backoff = BACKOFF;
    let watcher = loop {
        match Namespace::current().and_then(Watcher::open) {
            Ok(watcher) => break watcher,
            Err(error) if backoff == BACKOFF => {
                tracing::warn!(%error, "cannot watch for firewalld; retrying");
            }
            Err(_) => {}
        }
        backoff.wait().await;
    };
    let mut last_error = None;
    loop {
        // The system bus can belong to another network namespace, as in `weft lab`.
        let assigned = match watcher.is_active().await {
            Ok(true) => timeout(TIMEOUT, assign()).await.unwrap_or_else(|late| Err(late.into())),
            Ok(false) => Ok(()),
            Err(error) => Err(io::Error::other(error)),
        };
        if let Err(error) = assigned {
            if last_error.replace(error.to_string()) != last_error {
                tracing::warn!(%error, "cannot assign `{LINKS}` to a firewalld zone; retrying");
            }
            let _ = timeout(backoff.next_delay(), watcher.changed()).await;
        } else {
            (backoff, last_error) = (BACKOFF, None);
            watcher.changed().await;
        }
        sleep(DEBOUNCE).await;
    }
}

/// Assigns the links to Docker's zone, whose policies then apply to both. Keeps a zone that the
/// administrator chose.
async fn assign() -> io::Result<()> {
    let mut bus = Bus::system().await?;
    if !bus.call(&ZONES, "getZoneOfInterface", &[LINKS]).await?.is_empty() {
        return Ok(());
    }
    match bus.call(&ZONES, "addInterface", &["docker", LINKS]).await {
        Ok(zone) => tracing::info!(zone, "assigned `{LINKS}` to a firewalld zone"),
        // Any zone that forwards also opens the host's ports. On a host that does not yet trust
        // containers, the administrator decides that.
        Err(error) if error.to_string().starts_with("INVALID_ZONE") => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// The receiver of a call.
struct Interface {
    service: &'static str,
    object: &'static str,
    name: &'static str,
}

/// A connection with one call in flight, so each reply belongs to the last call.
struct Bus {
    stream: BufReader<UnixStream>,
    serial: u32,
}

impl Bus {
    /// Connects to the system bus as this process's user.
    async fn system() -> io::Result<Self> {
        let path = if std::fs::exists(PLUGIN_SOCKET)? { PLUGIN_SOCKET } else { SOCKET };
        let failed = |error| Error::other(format!("cannot connect to `{path}`: {error}"));
        let mut stream = BufReader::new(UnixStream::connect(path).await.map_err(failed)?);
        // The user ID is sent as the hexadecimal codes of its digits, 0x30 to 0x39.
        let user = nix::unistd::geteuid().to_string();
        let user: String = user.chars().flat_map(|digit| ['3', digit]).collect();
        stream.write_all(format!("\0AUTH EXTERNAL {user}\r\n").as_bytes()).await?;
        let mut line = String::new();
        (&mut stream).take(LENGTH_MAX as u64).read_line(&mut line).await?;
        if !line.starts_with("OK ") {
            return Err(Error::other(format!("`{path}` refused the agent: {}", line.trim())));
        }
        stream.write_all(b"BEGIN\r\n").await?;
        let mut bus = Self { stream, serial: 0 };
        bus.call(&BUS, "Hello", &[]).await?;
        Ok(bus)
    }

    /// Calls a method, without starting a service that is stopped.
    async fn call(
        &mut self,
        interface: &Interface,
        method: &str,
        arguments: &[&str],
    ) -> io::Result<String> {
        const RETURN: u8 = 2;
        const ERROR: u8 = 3;
        self.serial += 1;
        self.stream.write_all(&encode(self.serial, interface, method, arguments)).await?;
        loop {
            match self.receive().await? {
                (RETURN, text) => return Ok(text),
                (ERROR, text) => return Err(Error::other(text)),
                _ => {}
            }
        }
    }

    /// Returns the next message's type, and the string with which its body starts.
    async fn receive(&mut self) -> io::Result<(u8, String)> {
        let mut header = [0; 16];
        self.stream.read_exact(&mut header).await?;
        let decode = if header[0] == b'l' { u32::from_le_bytes } else { u32::from_be_bytes };
        let length = |bytes: &[u8]| {
            let length = bytes.first_chunk().map(|bytes| decode(*bytes) as usize);
            length.filter(|length| *length <= LENGTH_MAX)
        };
        let lengths = length(&header[12..]).zip(length(&header[4..]));
        let (fields, body) = lengths.ok_or_else(|| Error::other("a D-Bus message is too long"))?;
        let mut rest = vec![0; fields.next_multiple_of(8) + body];
        self.stream.read_exact(&mut rest).await?;
        let body = &rest[rest.len() - body..];
        let text = length(body).and_then(|length| body.get(4..4 + length)).unwrap_or_default();
        Ok((header[1], String::from_utf8_lossy(text).into_owned()))
    }
}

/// Encodes a method call in little-endian byte order.
fn encode(serial: u32, interface: &Interface, method: &str, arguments: &[&str]) -> Vec<u8> {
    const CALL: u8 = 1;
    const NO_AUTO_START: u8 = 2;
    const VERSION: u8 = 1;
    // A header field has a code, the signature of its value, and the value. The first one here is
    // the signature of the body.
    let mut fields = vec![8, 1, b'g', 0, arguments.len() as u8];
    fields.extend(arguments.iter().map(|_| b's').chain([0]));
    let Interface { service, object, name } = *interface;
    for (code, kind, text) in
        [(1, b'o', object), (2, b's', name), (3, b's', method), (6, b's', service)]
    {
        align(&mut fields, 8);
        fields.extend([code, 1, kind, 0]);
        push_string(&mut fields, text);
    }
    let mut body = Vec::new();
    arguments.iter().for_each(|text| push_string(&mut body, text));
    let mut message = vec![b'l', CALL, NO_AUTO_START, VERSION];
    message.extend([body.len() as u32, serial, fields.len() as u32].map(u32::to_le_bytes).concat());
    align(&mut fields, 8);
    [message, fields, body].concat()
}

fn push_string(bytes: &mut Vec<u8>, text: &str) {
    align(bytes, 4);
    bytes.extend((text.len() as u32).to_le_bytes());
    bytes.extend(text.bytes().chain([0]));
}

fn align(bytes: &mut Vec<u8>, boundary: usize) {
    bytes.resize(bytes.len().next_multiple_of(boundary), 0);
}
