//! The command line: every command, flag and word of help. What a command does is in `commands`.

mod agent;
mod cluster;
mod cni;
mod container;
mod endpoint;
mod event;
mod evict;
mod key;
mod lab;
mod network;
mod ping;
mod pod;
mod service;
mod table;
mod trace;
mod traffic;
mod ui;
mod value;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

pub use agent::AgentArgs;
pub use cluster::{
    DoctorArgs, ForgetArgs, InitArgs, IpamArgs, IpamCommand, IpamLsArgs, JoinArgs, LeaveArgs,
    MembersArgs, StatusArgs, TokenArgs,
};
pub use cni::{CniArgs, CniCommand, CniInstallArgs};
pub use container::{PsArgs, ResolveArgs};
pub use endpoint::{
    AddressArgs, AttachArgs, DetachArgs, EndpointArgs, EndpointCommand, EndpointCreateArgs,
    EndpointInspectArgs, EndpointJoinArgs, EndpointLeaveArgs, EndpointLsArgs, EndpointRmArgs,
    SandboxArgs,
};
pub use event::EventsArgs;
pub(crate) use evict::EvictArgs;
pub use key::{KeyArgs, KeyCommand, KeyLsArgs, KeyRmArgs, KeyRotateArgs};
pub use lab::{LabArgs, LabCommand, LabDownArgs, LabRunArgs, LabShape, LabUpArgs};
pub use network::{
    NetworkArgs, NetworkCommand, NetworkCreateArgs, NetworkInspectArgs, NetworkLsArgs,
    NetworkRmArgs,
};
pub use ping::PingArgs;
pub use pod::{
    Capabilities, CniPairs, PodAddArgs, PodArgs, PodCacheArgs, PodCheckArgs, PodCommand,
    PodDelArgs, PodGcArgs, PodLsArgs, PodNetworkArgs, PodPluginArgs, PodStatusArgs, PodTargetArgs,
    PodValueArgs, SearchPath,
};
pub use service::{ServiceArgs, ServiceCommand, ServiceCreateArgs, ServiceLsArgs, ServiceRmArgs};
pub use table::{
    TableArgs, TableCommand, TableDeleteArgs, TableGetArgs, TableLsArgs, TableWatchArgs,
    TableWriteArgs,
};
pub use trace::TraceArgs;
pub use traffic::TrafficArgs;
pub use ui::UiArgs;
pub use value::KeyValue;
pub use weft_agent_client::client::DEFAULT_SOCKET;

const EXAMPLES: &str = "\
Examples:
  One host to begin with:
    weft agent &
    weft init
    weft network create blue
    weft attach blue --netns /run/netns/web

  Another host joins it:
    weft token -o token                          # on the first host; copy the file over
    weft join --token-file token 192.0.2.1       # on the second

  Look around:
    weft members; weft network ls; weft ps; weft doctor

Exit codes: 0 done, 1 it could not be done, 2 wrong usage or configuration.";

/// One flat, isolated layer-2 network for containers on many hosts.
///
/// An agent runs on every host. The agents find each other by gossip, share small tables, and turn
/// what they hear into VXLAN devices, forwarding and neighbour entries of their own kernel. There
/// is no central store and no manager. All commands but `agent`, `lab`, `pod`, `cni`, `completions`
/// and `man` speak to the agent of this host over its control socket.
#[derive(Debug, Parser)]
#[command(name = "weft", version, after_help = EXAMPLES, max_term_width = 100)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Returns the definition of the whole command line, including commands that [`Command`] lacks.
pub fn definition() -> clap::Command {
    let released = Cli::command();
    let position = released.find_subcommand("forget").map(clap::Command::get_display_order);
    let evict = EvictArgs::augment_args(clap::Command::new("evict"));
    released.subcommand(evict.display_order(position.unwrap_or_default()))
}

/// Any command. [`Command`] is public and exhaustive, so new ones go here and in [`definition`].
#[derive(Debug, Subcommand)]
pub(crate) enum Invocation {
    Evict(EvictArgs),
    #[command(flatten)]
    Released(Box<Command>),
}

impl Invocation {
    pub(crate) fn parse(arguments: &[OsString]) -> Result<Self, clap::Error> {
        Self::from_arg_matches(&definition().try_get_matches_from(arguments)?)
    }
}

/// The commands.
#[expect(missing_docs, reason = "a variant's words are those of its arguments")]
#[derive(Debug, Subcommand)]
pub enum Command {
    Agent(AgentArgs),
    Init(InitArgs),
    Token(TokenArgs),
    Join(JoinArgs),
    Leave(LeaveArgs),
    Forget(ForgetArgs),
    Key(KeyArgs),
    Members(MembersArgs),
    Ping(PingArgs),
    Trace(TraceArgs),
    Traffic(TrafficArgs),
    Status(StatusArgs),
    Doctor(DoctorArgs),
    Events(EventsArgs),
    Ui(UiArgs),
    Network(NetworkArgs),
    Attach(AttachArgs),
    Detach(DetachArgs),
    Endpoint(EndpointArgs),
    Ps(PsArgs),
    Resolve(ResolveArgs),
    Service(ServiceArgs),
    Ipam(IpamArgs),
    Table(TableArgs),
    Lab(LabArgs),
    Pod(PodArgs),
    Cni(CniArgs),
    Completions(CompletionsArgs),
    Man(ManArgs),
}

/// Prints a script that completes commands and flags.
///
/// The program itself completes more: the names of networks, endpoints and members, by asking the
/// agent. A shell learns that from `source <(WEFT_COMPLETE=bash weft)`, or `zsh`, and in fish from
/// `WEFT_COMPLETE=fish weft | source`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  echo 'source <(WEFT_COMPLETE=bash weft)' >> ~/.bashrc     # with names
  weft completions bash > /etc/bash_completion.d/weft
  weft completions zsh > \"${fpath[1]}/_weft\"
  weft completions fish > ~/.config/fish/completions/weft.fish")]
pub struct CompletionsArgs {
    /// The shell to write for
    pub shell: Shell,
}

/// Writes the manual pages, one for each command.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft man /usr/local/share/man/man1 && man weft-attach")]
pub struct ManArgs {
    /// The directory to write them to; made where it is missing
    #[arg(value_parser = value::path(), value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub directory: PathBuf,
}

/// How to reach the agent.
#[derive(Debug, Args)]
pub struct Connection {
    /// Control socket of the agent
    #[arg(long, env = "WEFT_SOCKET", default_value = DEFAULT_SOCKET, value_name = "PATH")]
    #[arg(value_parser = value::path())]
    pub socket: PathBuf,
}

/// How to print.
#[derive(Debug, Args)]
pub struct Output {
    /// Print JSON, for programs
    #[arg(long)]
    pub json: bool,
}

#[cfg(test)]
mod tests;
