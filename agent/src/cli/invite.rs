//! `weft invite`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_agent_client::invitations::{TTL_SECONDS_MAX, USES_MAX};
use weft_agent_client::text::duration;

use crate::cli::{Connection, Output};

/// Creates an invitation with which a new host can join.
///
/// The invitation is a secret until it is used up or expires. It includes this node's address, and
/// only this node stores it, so this node's agent must be running when the host joins. A host
/// behind NAT leaves both to a public member. A key rotation or an eviction ends all invitations.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "\
Examples:
  weft invite | ssh new-host weft join
  weft invite --uses 10 --ttl 2d -o invitation")]
pub(crate) struct InviteArgs {
    #[command(subcommand)]
    pub(crate) command: Option<InviteCommand>,
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Time until the invitation expires, such as `10m` or `7d`; at most 90 days
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = lifetime)]
    pub(crate) ttl: u64,
    /// Number of hosts that can join
    #[arg(long, default_value = "1", value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(USES_MAX)))]
    pub(crate) uses: u16,
    /// Write the invitation to this file (mode 0600), or to standard output with `-`
    #[arg(short = 'o', long = "output", value_name = "FILE", conflicts_with = "json")]
    pub(crate) file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum InviteCommand {
    Ls(InviteLsArgs),
    Rm(InviteRmArgs),
}

/// Lists the active invitations that this node created.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft invite ls --all")]
pub(crate) struct InviteLsArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Include invitations that are used up, expired, revoked or ended by a key rotation
    #[arg(long)]
    pub(crate) all: bool,
}

/// Revokes an invitation that this node created.
///
/// Hosts that have already used the invitation stay in the cluster; `weft evict` removes them.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft invite rm 5f0c91d2")]
pub(crate) struct InviteRmArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// ID of the invitation, or a prefix of the ID
    #[arg(value_parser = id_prefix)]
    pub(crate) id: String,
}

/// Parses a duration into seconds.
fn lifetime(text: &str) -> Result<u64, String> {
    duration(text)
        .map(|ttl| ttl.as_secs())
        .filter(|seconds| (1..=TTL_SECONDS_MAX).contains(seconds))
        .ok_or_else(|| "give a duration from `1s` to `90d`, such as `10m` or `12h`".to_owned())
}

fn id_prefix(text: &str) -> Result<String, String> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err("give an ID from `weft invite ls`".to_owned());
    }
    Ok(text.to_ascii_lowercase())
}
