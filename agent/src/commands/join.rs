//! `weft join`.

use std::io::{self, IsTerminal};
use std::time::Duration;

use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::seed::Seed;
use weft_agent_client::token::{TokenSource, read_credential};
use weft_agent_client::{firewall, runtime_info};
use weft_api::control::{
    ClusterResource, JoinRequest, MemberResource, MemberState, PingRequest, Secret,
};
use weft_api::mesh::is_mesh_address;

use crate::cli::JoinArgs;
use crate::commands::{advertised, output, plaintext};

const RESTART_POLL: Duration = Duration::from_millis(50);
const USAGE: &str = "pass the output of `weft invite` to `weft join`, or the output of \
                     `weft token` to `weft join ADDR`";

/// Joins a cluster.
pub(crate) async fn exec(args: JoinArgs) -> Result<(), Failure> {
    let source = TokenSource::given(args.token_file);
    if source == TokenSource::Stdin && io::stdin().is_terminal() {
        output::say("paste the invitation or token, then press Enter and Ctrl-D:");
    }
    let (token, warning) = match read_credential(&source) {
        Ok((token, _)) if args.seeds.is_empty() && token.needs_seed() => {
            return Err(Failure::usage("a join token contains no address").with_hint(USAGE));
        }
        Err(failure) if args.seeds.is_empty() => {
            return Err(Failure::usage(failure.to_string()).with_hint(USAGE));
        }
        read => read?,
    };
    if let Some(warning) = warning {
        output::say(&format!("warning: {warning}"));
    }
    let mut seeds = Vec::new();
    for seed in &args.seeds {
        seeds.extend(with_progress(&format!("resolving {seed}"), seed.resolve()).await?);
    }
    let client = args.connection.client();
    let was_member = client.status().await.is_ok_and(|it| it.cluster == Some(token.cluster()));
    let names = args.seeds.iter().filter_map(Seed::name).map(str::to_owned).collect();
    let request =
        JoinRequest { token: Secret::new(token.to_text()), seeds, names, mesh: args.mesh };
    let cluster = with_progress("joining the cluster", client.join(&request)).await?;
    // A node that was locked out restarts its agent. The marker expires, which bounds the wait.
    while runtime_info::is_expected(client.socket()) {
        tokio::time::sleep(RESTART_POLL).await;
    }
    plaintext::warn_after_join(&client).await;
    if args.output.json {
        return output::json(&cluster);
    }
    output::line(&cluster.id.to_string())?;
    let is_mesh_node = is_mesh_address(cluster.advertise.ip());
    let result = match (was_member, is_mesh_node) {
        (true, _) => "was already in this cluster",
        (false, true) => "joined the cluster as a mesh node, which uses only encrypted networks",
        (false, false) => "joined the cluster",
    };
    output::say(&format!("`{}` {result}; `weft members` lists its nodes", cluster.name));
    advertised::print_if_ambiguous(cluster.advertise.ip());
    // Ignore a failure to list the members, because the join itself has already succeeded.
    let members = client.members().await.unwrap_or_default();
    members.iter().filter_map(|peer| name_warning(&cluster, peer)).for_each(output::warn);
    // A mesh node has joined through its tunnel.
    if !is_mesh_node {
        check_tunnel(&client).await;
    }
    Ok(())
}

/// Warns if a needed VXLAN tunnel does not work. Joining tests only the gossip port.
pub(super) async fn check_tunnel(client: &Client) {
    let members = client.members().await.unwrap_or_default();
    if client.encryption_status().await.is_ok_and(|status| !status.expects_plaintext()) {
        // A firewall that lists the members would lock out a mesh node whose address changes.
        if members.iter().any(|member| is_mesh_address(member.address.ip())) {
            return;
        }
        let ports = firewall::allow("the WireGuard port (UDP 51820)");
        output::say(&format!("encrypted tunnels are tested once containers use them; {ports}"));
        return;
    }
    let peer = members.iter().find(|member| {
        !member.this && member.state == MemberState::Alive && !is_mesh_address(member.address.ip())
    });
    let Some(peer) = peer.map(|peer| peer.id.to_string()) else { return };
    let test = async {
        // Ping up to three times, because the peer may not know about this node yet.
        for explain in [false, false, true] {
            let ping = client.ping(&peer, &PingRequest { size: None, explain }).await.ok()?;
            if ping.time_us.is_some() || explain {
                return ping.time_us.is_none().then_some(ping);
            }
        }
        None
    };
    if let Some(ping) = with_progress("testing the tunnel", test).await {
        output::say(&format!(
            "warning: the tunnel to `{}` does not work, so containers cannot reach that host\n\
             hint: {}; `weft doctor` has the commands",
            output::printable(&ping.name),
            firewall::allow(&format!("UDP port {}", ping.address.port()))
        ));
    }
}

fn name_warning(own: &ClusterResource, peer: &MemberResource) -> Option<String> {
    if peer.this || peer.state.is_gone() || peer.name != own.name {
        return None;
    }
    let id = peer.id.short();
    let remedy = if peer.state.is_live() && peer.address != own.advertise {
        "give each host its own hostname or `name`"
    } else {
        "if this host replaces that node, `weft status` shows how to remove it once it has failed"
    };
    Some(format!("node {id} at {} has the same name; {remedy}", peer.address))
}
