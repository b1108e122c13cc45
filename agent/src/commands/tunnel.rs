//! Table columns for WireGuard tunnels.

use weft_agent_client::failure::Failure;
use weft_api::control::EncryptedTunnel;

use crate::commands::output::{self, or_dash};
use crate::commands::ps::age;

/// Writes a table of nodes, with tunnel columns if any node has an encrypted tunnel.
pub(crate) fn table<'t>(
    header: &[&str],
    nodes: impl Iterator<Item = (Vec<String>, Option<&'t EncryptedTunnel>)>,
) -> Result<(), Failure> {
    let nodes: Vec<_> = nodes.collect();
    if nodes.iter().all(|(_, tunnel)| tunnel.is_none()) {
        return output::table(header, nodes.into_iter().map(|(row, _)| row));
    }
    let now_s = output::now_s();
    let rows = nodes.into_iter().map(|(row, tunnel)| [row, cells(tunnel, now_s).into()].concat());
    output::table(&[header, &["LAST HANDSHAKE", "RECEIVED", "SENT"]].concat(), rows)
}

/// Returns the time since a tunnel's last handshake, and its received and sent bytes.
fn cells(tunnel: Option<&EncryptedTunnel>, now_s: u64) -> [String; 3] {
    let since = tunnel.and_then(|tunnel| tunnel.last_handshake_s);
    [
        or_dash(since.map(|since_s| age(now_s.saturating_sub(since_s)))),
        or_dash(tunnel.map(|tunnel| bytes(tunnel.received_bytes))),
        or_dash(tunnel.map(|tunnel| bytes(tunnel.sent_bytes))),
    ]
}

/// Formats a byte count in the largest unit that gives a value of at least two.
fn bytes(count: u64) -> String {
    let units = [(1_u64 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    let unit = units.into_iter().find(|(size, _)| count >= 2 * size);
    let (size, unit) = unit.unwrap_or((1, "B"));
    format!("{} {unit}", count / size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnel_without_a_handshake_shows_no_key_age() {
        let tunnel = EncryptedTunnel {
            endpoint: None,
            last_handshake_s: None,
            received_bytes: 0,
            sent_bytes: 148,
        };
        assert_eq!(cells(Some(&tunnel), 1000), ["-", "0 B", "148 B"]);
        let tunnel =
            EncryptedTunnel { last_handshake_s: Some(940), received_bytes: 5 << 20, ..tunnel };
        assert_eq!(cells(Some(&tunnel), 1000), ["60 s", "5 MiB", "148 B"]);
        assert_eq!(cells(None, 1000), ["-", "-", "-"]);
    }
}
