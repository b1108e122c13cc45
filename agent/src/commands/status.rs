//! `weft status`.

use serde::Serialize;
use weft_agent_client::encryption::{EncryptionStatus, WireguardKind};
use weft_agent_client::failed_nodes::FailedNodes;
use weft_agent_client::failure::Failure;
use weft_agent_client::quorum::{PAUSED, QuorumStatus};
use weft_agent_client::views::EbpfMaps;
use weft_agent_diagnostics::terms::counter_name;
use weft_api::control::{ClusterState, StatusResource};

use crate::cli::StatusArgs;
use crate::commands::output::{self, or_dash};

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    status: StatusResource,
    #[serde(skip_serializing_if = "Option::is_none")]
    ebpf_maps: Option<EbpfMaps>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failed_nodes: Option<FailedNodes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    quorum: Option<QuorumStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption: Option<EncryptionStatus>,
}

/// Prints this node's status.
pub(crate) async fn exec(args: StatusArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let status = client.status().await?;
    // A node outside a cluster lacks some of these parts.
    let failed_nodes =
        if status.members.failed > 0 { client.failed_nodes().await.ok() } else { None };
    let ebpf_maps = client.ebpf_maps().await.ok();
    let quorum = client.quorum_status().await.ok();
    let quorum = quorum.map(|quorum| QuorumStatus { nodes: Vec::new(), ..quorum });
    let encryption = client.encryption_status().await.ok();
    if args.output.json {
        return output::json(&Report { status, ebpf_maps, failed_nodes, quorum, encryption });
    }
    let mut fields = summary(&status);
    if let Some(encryption) = encryption {
        let default = if encryption.by_default { "on" } else { "off" };
        let count = encryption.unencrypted_networks.len();
        fields.push(("encryption", format!("{default} by default; unencrypted networks: {count}")));
        fields.extend(encryption.wireguard.map(|kind| {
            let text = match kind {
                WireguardKind::Kernel => "kernel",
                WireguardKind::WireguardGo => "wireguard-go (this kernel has no WireGuard)",
            };
            ("WireGuard", text.to_owned())
        }));
    }
    if let Some(quorum) = quorum {
        fields.push(("quorum", quorum.summary()));
        fields.extend(quorum.allocation_paused.then(|| ("warning", PAUSED.to_owned())));
    }
    if let Some(maps) = ebpf_maps {
        fields.push(("eBPF maps", map_summary(&maps)));
        fields.extend(maps.refused_resizes.into_iter().map(|cause| ("warning", cause)));
    }
    if let Some(failed) = failed_nodes
        && let Some(warning) = failed.summary()
    {
        fields.extend([("warning", warning), ("hint", failed.remedy().to_owned())]);
    }
    output::fields(&fields)?;
    let counted = status.counters.iter().filter(|(_, count)| **count > 0);
    let rows: Vec<_> =
        counted.map(|(cause, count)| vec![counter_name(cause), count.to_string()]).collect();
    if rows.is_empty() {
        return Ok(());
    }
    output::line("")?;
    output::table(&["COUNTED SINCE START", "TIMES"], rows)
}

fn summary(status: &StatusResource) -> Vec<(&'static str, String)> {
    let members = status.members;
    vec![
        ("name", status.name.clone()),
        ("node", or_dash(status.node)),
        ("cluster", or_dash(status.cluster)),
        ("state", state(status.state).to_owned()),
        ("address", status.advertise.to_string()),
        (
            "members",
            format!(
                "{} alive, {} suspect, {} failed",
                members.alive, members.suspect, members.failed
            ),
        ),
        ("networks", status.networks.to_string()),
        ("endpoints", status.endpoints.to_string()),
        ("running for", duration(status.uptime_ms)),
        ("version", status.version.clone()),
    ]
}

fn map_summary(maps: &EbpfMaps) -> String {
    format!(
        "{} MB; limits: {} connections, {} other flows, {} backends",
        maps.bytes.div_ceil(1_000_000),
        maps.max_connections,
        maps.max_flows,
        maps.max_backends
    )
}

const fn state(state: ClusterState) -> &'static str {
    match state {
        ClusterState::None => "not in a cluster (run `weft init`, or `weft invite` on a member)",
        ClusterState::Joining => "joining",
        ClusterState::Syncing => "syncing with the other members",
        ClusterState::Ready => "ready",
        ClusterState::Leaving => "leaving",
    }
}

fn duration(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, _) => format!("{minutes} min {} s", seconds % 60),
        (0, _, _) => format!("{hours} h {minutes} min"),
        (_, _, _) => format!("{days} d {hours} h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_shows_its_two_largest_units() {
        let rows = [
            (59_999, "59 s"),
            (61_000, "1 min 1 s"),
            (3_660_000, "1 h 1 min"),
            (90_000_000, "1 d 1 h"),
        ];
        for (milliseconds, text) in rows {
            assert_eq!(duration(milliseconds), text);
        }
    }
}
