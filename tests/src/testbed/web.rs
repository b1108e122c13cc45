//! HTTP requests to containers that serve their `/etc` with BusyBox's `httpd -f -h /etc`.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use weft_datapath::kernel::namespace::run_in;

use super::{Host, Ran, eventually};

/// Timeout of one attempt.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches `/hostname` from a host's network namespace, in one attempt.
///
/// # Panics
/// The namespace cannot be entered.
pub fn hostname_at(from: &Host, server: SocketAddr) -> Option<String> {
    let fetch = || -> io::Result<String> {
        let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n")?;
        io::read_to_string(stream)
    };
    let response = run_in(&from.namespace, fetch).expect("the namespace").ok()?;
    Some(response.split_once("\r\n\r\n")?.1.trim().to_owned())
}

/// Waits until the container with this host name responds at `server`.
///
/// # Panics
/// The wait times out.
pub async fn is_published(from: &Host, server: SocketAddr, hostname: &str) {
    eventually(&format!("{} reaches `{hostname}` at {server}", from.name), async || {
        (hostname_at(from, server)? == hostname).then_some(())
    })
    .await;
}

/// Waits until a container fetches `hostname` from the DNS name `name`. `exec` runs a command line
/// in that container.
///
/// # Panics
/// The wait times out.
pub async fn fetches(exec: impl Fn(&str) -> Ran, name: &str, hostname: &str) {
    let line = format!("/bin/timeout 5 /bin/wget -q -O - http://{name}/hostname");
    eventually(&format!("`{name}` serves `{hostname}`"), async || {
        (exec(&line).stdout.trim() == hostname).then_some(())
    })
    .await;
}
