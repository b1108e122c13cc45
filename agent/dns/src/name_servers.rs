//! Finds the host's DNS servers in the same way as a Docker Engine. A new subnet must not contain
//! the address of one of these servers.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::path::Path;

use nix::net::if_::if_nametoindex;
use resolv_conf::{Config, ScopedIp};
use weft_agent_client::engine::settings::EngineSettings;

/// The host's resolver configuration.
const RESOLV: &str = "etc/resolv.conf";
/// The file in which systemd-resolved lists its upstream servers.
const RESOLVED: &str = "run/systemd/resolve/resolv.conf";
/// The systemd-resolved stub. If it is the only name server, an engine reads `RESOLVED` instead.
const STUB: &str = "127.0.0.53";
/// The host's root directory, as seen from the host and from the managed plugin.
const ROOTS: [&str; 2] = ["/", "/host"];

/// Returns the host's non-loopback name servers. Docker avoids these addresses when it chooses
/// subnets for its local networks.
pub fn read() -> Vec<IpAddr> {
    read_below(&ROOTS.map(Path::new))
}

/// Returns the name servers that the host's programs query.
pub(crate) fn asked() -> io::Result<Vec<SocketAddr>> {
    asked_below(&ROOTS.map(Path::new))
}

/// Returns the name servers that a Docker Engine may query from the host's namespace. It queries
/// those of its own configuration from each container's namespace.
pub(crate) fn of_engine() -> io::Result<Vec<SocketAddr>> {
    let has_own = EngineSettings::of_default_file().is_ok_and(|it| it.has_name_servers());
    if has_own { Ok(Vec::new()) } else { asked() }
}

fn asked_below(roots: &[&Path]) -> io::Result<Vec<SocketAddr>> {
    for file in [RESOLV, RESOLVED] {
        for root in roots {
            match read_text(&root.join(file)).map(|text| servers(&text)) {
                Ok(found) if found.is_empty() => {}
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
                result => return result,
            }
        }
    }
    Ok(Vec::new())
}

/// Like Docker and glibc, accepts comments that are not UTF-8.
fn read_text(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

fn read_below(roots: &[&Path]) -> Vec<IpAddr> {
    let text = |name: &str| roots.iter().find_map(|root| read_text(&root.join(name)).ok());
    let mut servers = servers(&text(RESOLV).unwrap_or_default());
    if matches!(servers[..], [only] if STUB.parse() == Ok(only.ip()))
        && let Some(resolved) = text(RESOLVED)
    {
        servers = self::servers(&resolved);
    }
    servers.iter().map(SocketAddr::ip).filter(|server| !server.is_loopback()).collect()
}

/// Like glibc, ignores the lines that it cannot parse.
fn servers(resolv: &str) -> Vec<SocketAddr> {
    let (config, _) = Config::parse_with_errors(with_numeric_zones(resolv).as_bytes());
    let address = |server| match server {
        ScopedIp::V4(ip) => SocketAddr::from((ip, 53)),
        ScopedIp::V6(ip, zone) => {
            let scope = zone.and_then(|zone| zone.parse().ok()).unwrap_or(0);
            SocketAddrV6::new(ip, 53, 0, scope).into()
        }
    };
    config.nameservers.into_iter().map(address).collect()
}

/// Replaces the link in `ADDRESS%LINK` with its index. The parser refuses names such as `br-lan`.
fn with_numeric_zones(resolv: &str) -> String {
    let mut parts = resolv.split('%');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| c.is_whitespace() || "#;".contains(c));
        let (zone, rest) = part.split_at(end.unwrap_or(part.len()));
        let index = if_nametoindex(zone).or_else(|_| zone.parse()).unwrap_or(0);
        text += &format!("%{index}{rest}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the servers found on a host with these files.
    fn found(files: &[(&str, &str)]) -> Vec<String> {
        let host = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = host.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let roots = [host.path(), &host.path().join("host")];
        read_below(&roots).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn name_servers_are_read_without_comments_zones_and_loopback() {
        let text = "# nameserver 9.9.9.9\nnameserver 10.7.0.2\nnameserver 127.0.0.53\n\
                    search example\nnameserver fe80::1%eth0\n";
        assert_eq!(found(&[(RESOLV, text)]), ["10.7.0.2", "fe80::1"]);
    }

    #[test]
    fn invalid_lines_are_ignored_and_zones_are_resolved() {
        let text = "unknown x\r\nnameserver dns.example\r\noptions new ndots:x\r\n\
                    nameserver 10.7.0.2 extra\r\nnameserver fe80::1%lo#x\r\n\
                    nameserver fe80::2%no-such.link\r\nnameserver fe80::3%7\r\n";
        let expected = ["10.7.0.2:53", "[fe80::1%1]:53", "[fe80::2]:53", "[fe80::3%7]:53"];
        assert_eq!(Vec::from_iter(servers(text).iter().map(ToString::to_string)), expected);
    }

    #[test]
    fn only_a_missing_file_has_no_name_servers() {
        let host = tempfile::tempdir().unwrap();
        let (roots, file) = ([host.path()], host.path().join(RESOLV));
        assert!(asked_below(&roots).unwrap().is_empty());
        std::fs::create_dir_all(&file).unwrap();
        assert_eq!(asked_below(&roots).unwrap_err().kind(), ErrorKind::IsADirectory);
        std::fs::remove_dir(&file).unwrap();
        std::fs::write(&file, b"# Z\xfcrich\nnameserver 10.7.0.2\n").unwrap();
        let server = IpAddr::from([10, 7, 0, 2]);
        assert_eq!(asked_below(&roots).unwrap(), [SocketAddr::new(server, 53)]);
        assert_eq!(read_below(&roots), [server]);
    }

    #[test]
    fn systemd_resolved_stub_is_replaced_by_its_upstreams() {
        let stub = (RESOLV, "nameserver 127.0.0.53\noptions edns0\n");
        let asked = "nameserver 10.128.0.2\n";
        assert_eq!(found(&[stub, (RESOLVED, asked)]), ["10.128.0.2"]);
        // The managed plugin sees the host's files below `/host`.
        assert_eq!(found(&[stub, ("host/run/systemd/resolve/resolv.conf", asked)]), ["10.128.0.2"]);
        assert_eq!(found(&[stub]), [""; 0]);
        // Docker reads systemd-resolved's server list only if the stub is the only name server.
        let two = (RESOLV, "nameserver 127.0.0.53\nnameserver 10.7.0.2\n");
        assert_eq!(found(&[two, (RESOLVED, asked)]), ["10.7.0.2"]);
    }
}
