//! Finds out whether the host's own VPN needs a UDP port.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use nix::sys::sysinfo::sysinfo;

/// The port of most VPNs, which was also the default of release 0.6.0.
pub(super) const PORT: u16 = 51820;
/// For how long after a boot the host's services may still be starting.
const BOOT_TIME: Duration = Duration::from_secs(300);
/// The configurations of `wg-quick`, systemd-networkd and NetworkManager.
const DIRECTORIES: [&str; 3] =
    ["/etc/wireguard", "/etc/systemd/network", "/etc/NetworkManager/system-connections"];

/// Returns whether a program has the port, or a VPN that may be stopped is configured for it.
pub(super) fn needs(port: u16) -> bool {
    // A configuration that cannot be read may have the port.
    let is_listed = |directory: &str| is_configured(Path::new(directory), port).unwrap_or(true);
    // The files come first, because the test holds the port for a moment.
    DIRECTORIES.into_iter().any(is_listed) || is_taken(port)
}

pub(super) fn may_yet_start() -> bool {
    sysinfo().is_ok_and(|host| host.uptime() < BOOT_TIME)
}

fn is_taken(port: u16) -> bool {
    let families: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let is_in_use =
        |ip| UdpSocket::bind((ip, port)).is_err_and(|it| it.kind() == ErrorKind::AddrInUse);
    families.into_iter().any(is_in_use)
}

/// Looks for `ListenPort = PORT`, which NetworkManager writes as `listen-port=PORT`.
fn is_configured(directory: &Path, port: u16) -> io::Result<bool> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries?,
    };
    let wanted = format!("listenport={port}");
    let is_wanted = |line: &str| {
        let setting = line.split('#').next().unwrap_or_default();
        setting.replace([' ', '\t', '-'], "").eq_ignore_ascii_case(&wanted)
    };
    for entry in entries {
        let path = entry?.path();
        if path.is_file() && String::from_utf8_lossy(&fs::read(path)?).lines().any(is_wanted) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_found_in_each_programs_configuration() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!is_configured(&directory.path().join("missing"), PORT).unwrap());
        for (text, expected) in [
            ("[Interface]\r\nListenPort = 51820 # home\r\n", true),
            ("[WireGuard]\nListenPort=51820\n", true),
            ("[wireguard]\nlisten-port=51820\n", true),
            ("[Interface]\n#ListenPort = 51820\nListenPort = 51821\n", false),
            ("[Peer]\nEndpoint = vpn.example:51820\n", false),
        ] {
            fs::write(directory.path().join("wg0.conf"), text).unwrap();
            assert_eq!(is_configured(directory.path(), PORT).unwrap(), expected, "{text}");
        }
    }
}
