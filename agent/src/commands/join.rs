//! `weft join`.

use std::io::{self, IsTerminal};
use std::time::Duration;

use futures_util::future::join_all;
use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::runtime_info;
use weft_agent_client::seed::Seed;
use weft_agent_client::token::{TokenSource, read_credential};
use weft_api::control::{
    ClusterResource, JoinRequest, MemberResource, MemberState, PingRequest, Secret,
};
use weft_api::mesh::is_mesh_address;

use crate::cli::JoinArgs;
use crate::commands::{advertised, output, plaintext};

const RESTART_POLL: Duration = Duration::from_millis(50);
/// `weft doctor` tests the tunnels to all other members.
const TESTED_PEERS_MAX: usize = 16;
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
    let token = Secret::new(token.to_text());
    let request = JoinRequest { token, seeds, names, mesh: args.mesh, test_tunnels: true };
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
    check_tunnels(&client).await;
    Ok(())
}

/// Warns about each tunnel to a direct node that does not carry full-size packets. A join needs
/// only one working tunnel, so that one member's fault cannot keep all new hosts out.
pub(super) async fn check_tunnels(client: &Client) {
    let mut members = client.members().await.unwrap_or_default();
    // A mesh node has joined through its tunnel.
    if members.iter().any(|member| member.this && is_mesh_address(member.address.ip())) {
        return;
    }
    members.retain(|member| {
        !member.this && member.state == MemberState::Alive && !is_mesh_address(member.address.ip())
    });
    let tests = members.iter().take(TESTED_PEERS_MAX).map(async |member| {
        // Ping up to three times, because the peer may not know about this node yet.
        for explain in [false, false, true] {
            let request = PingRequest { size: None, explain };
            let (problem, hint) = match client.ping(&member.id.to_string(), &request).await {
                Ok(ping) if ping.time_us.is_some() => return None,
                Ok(ping) => (ping.problem, ping.hint),
                Err(error) => (Some(format!("cannot test it: {error}")), error.hint()),
            };
            if explain {
                return Some((output::printable(&member.name), problem?, hint?));
            }
        }
        None
    });
    let failed = with_progress("testing the tunnels", join_all(tests)).await;
    for (name, problem, hint) in failed.into_iter().flatten() {
        output::say(&format!("warning: the tunnel to `{name}`: {problem}\nhint: {hint}"));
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
