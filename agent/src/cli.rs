//! Command-line definitions: commands, flags and help texts. `commands` has the implementations.

mod agent;
mod bugreport;
mod cluster;
mod cni;
mod container;
mod endpoint;
mod event;
mod evict;
mod expose;
mod groups;
mod invite;
mod key;
mod lab;
mod network;
mod ping;
mod pod;
mod policy;
mod quorum;
mod service;
mod swarm;
mod table;
mod trace;
mod traffic;
mod ui;
mod value;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue};
use clap::{Args, FromArgMatches, Subcommand};
use clap_complete::Shell;
use weft_agent_client::client::{Client, DEFAULT_SOCKET};

pub(crate) use agent::AgentArgs;
pub(crate) use bugreport::BugreportArgs;
pub(crate) use cluster::{
    DoctorArgs, ForgetArgs, InitArgs, IpamArgs, IpamCommand, JoinArgs, LeaveArgs, MembersArgs,
    StatusArgs, TokenArgs,
};
pub(crate) use cni::{CniCommand, CniInstallArgs};
pub(crate) use container::{PsArgs, ResolveArgs};
pub(crate) use endpoint::{
    AttachArgs, DetachArgs, EndpointArgs, EndpointCommand, EndpointCreateArgs, EndpointInspectArgs,
    EndpointJoinArgs, EndpointLeaveArgs, EndpointLsArgs, EndpointRmArgs, SandboxArgs,
};
pub(crate) use event::EventsArgs;
pub(crate) use evict::EvictArgs;
pub(crate) use expose::{ExposeArgs, UnexposeArgs};
pub(crate) use invite::{InviteArgs, InviteCommand};
pub(crate) use key::{KeyArgs, KeyCommand, KeyLsArgs, KeyRmArgs, KeyRotateArgs};
pub(crate) use lab::{LabArgs, LabCommand, LabRunArgs, LabShape, LabUpArgs};
pub(crate) use network::{
    NetworkCommand, NetworkCreateArgs, NetworkEncryptArgs, NetworkInspectArgs, NetworkLsArgs,
    NetworkNamesArgs, NetworkRmArgs,
};
pub(crate) use ping::PingArgs;
#[cfg(test)]
pub(crate) use pod::{Capabilities, CniPairs};
pub(crate) use pod::{
    PodAddArgs, PodArgs, PodCacheArgs, PodCheckArgs, PodCommand, PodDelArgs, PodGcArgs, PodLsArgs,
    PodNetworkArgs, PodPluginArgs, PodStatusArgs, PodTargetArgs, PodValueArgs,
};
pub(crate) use policy::{
    FlowsArgs, PolicyApplyArgs, PolicyAuditArgs, PolicyCheckArgs, PolicyCommand, PolicyInspectArgs,
    PolicyLearnArgs, PolicyLsArgs, PolicyName, PolicyRmArgs,
};
pub(crate) use quorum::QuorumCommand;
pub(crate) use service::{
    LocalScope, ServiceCommand, ServiceCreateArgs, ServiceInspectArgs, ServiceLsArgs,
    ServiceMoveArgs, ServiceRemoval,
};
pub(crate) use swarm::{SwarmAdoptArgs, SwarmCommand, SwarmNodeArgs, SwarmSetupArgs};
pub(crate) use table::{
    TableArgs, TableCommand, TableDeleteArgs, TableGetArgs, TableLsArgs, TableWatchArgs,
    TableWriteArgs,
};
pub(crate) use trace::TraceArgs;
pub(crate) use traffic::TrafficArgs;
pub(crate) use ui::UiArgs;
pub(crate) use value::KeyValue;

const EXAMPLES: &str = "\
Examples:
  Connect Docker's containers on this host and on the host h2:
    weft init
    weft invite | ssh h2 weft join
    weft network create demo --docker
    docker run -d --name hello --network demo busybox httpd -f
    ssh h2 docker run --rm --network demo busybox ping -c 1 hello

  Inspect the cluster:
    weft members; weft network ls; weft ps; weft doctor

Exit codes: 0 success, 1 failure, 2 invalid usage or configuration.";

/// Other programs' commands, in the singular, each with Weft's. Clap suggests only by spelling.
const SYNONYMS: [(&str, &str); 4] =
    [("node", "members"), ("host", "members"), ("peer", "members"), ("container", "ps")];

const ABOUT: &str = "Connects containers on many hosts to one flat, isolated layer-2 network";

const DESCRIPTION: &str = "\
An agent runs on every host. The agents discover each other by gossip and replicate small tables. \
From these tables, each agent configures its host's VXLAN devices, forwarding entries and \
neighbour entries. There is no central store and no manager.

All commands except `agent`, `lab`, `pod`, `cni`, `completions`, `man` and `version` connect to \
this host's agent through its control socket.

`list` and `remove` are aliases of every `ls` and `rm`.";

/// A parsed command line. Each variant's help is on its argument type.
#[derive(Debug, Subcommand)]
pub(crate) enum Invocation {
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
    #[command(subcommand)]
    Network(NetworkCommand),
    Attach(AttachArgs),
    Detach(DetachArgs),
    Endpoint(EndpointArgs),
    Ps(PsArgs),
    Resolve(ResolveArgs),
    #[command(subcommand)]
    Service(ServiceCommand),
    Ipam(IpamArgs),
    Table(TableArgs),
    Lab(LabArgs),
    Pod(PodArgs),
    #[command(subcommand)]
    Cni(CniCommand),
    Completions(CompletionsArgs),
    Man(ManArgs),
    Evict(EvictArgs),
    Invite(InviteArgs),
    #[command(subcommand)]
    Quorum(QuorumCommand),
    Bugreport(BugreportArgs),
    Expose(ExposeArgs),
    Unexpose(UnexposeArgs),
    #[command(subcommand)]
    Policy(PolicyCommand),
    Flows(FlowsArgs),
    #[command(subcommand)]
    Swarm(SwarmCommand),
    Version(VersionArgs),
}

impl Invocation {
    pub(crate) fn parse(arguments: &[OsString]) -> Result<Self, clap::Error> {
        let matches = definition().try_get_matches_from(arguments).map_err(|mut error| {
            let word = arguments.get(1).and_then(|word| word.to_str()).unwrap_or_default();
            let word = word.strip_suffix('s').unwrap_or(word);
            if let Some((_, own)) = SYNONYMS.iter().find(|(other, _)| *other == word) {
                let own = ContextValue::String((*own).to_owned());
                error.insert(ContextKind::SuggestedSubcommand, own);
            }
            error
        })?;
        match matches.subcommand() {
            Some(("events", args)) => event::parse(args).map(Self::Events),
            _ => Self::from_arg_matches(&matches),
        }
    }
}

/// Returns the clap definition of the whole command line.
pub fn definition() -> clap::Command {
    let command = Invocation::augment_subcommands(clap::Command::new("weft"))
        .version(env!("CARGO_PKG_VERSION"))
        .about(ABOUT)
        .long_about(long_about())
        .after_help(EXAMPLES)
        .max_term_width(100)
        .subcommand_required(true)
        .arg_required_else_help(true);
    groups::with_grouped_help(command.mut_subcommands(with_long_verbs))
}

fn long_about() -> String {
    format!("{ABOUT}.\n\n{DESCRIPTION}")
}

/// Accepts `list` and `remove` beside `ls` and `rm`, as Docker does.
fn with_long_verbs(command: clap::Command) -> clap::Command {
    match command.get_name() {
        "ls" => command.visible_alias("list"),
        "rm" => command.visible_alias("remove"),
        _ => command.mut_subcommands(with_long_verbs),
    }
}

/// Prints a shell completion script.
///
/// The script completes commands and flags. Dynamic completion also queries the agent for the names
/// of networks, endpoints and nodes. To enable it in bash, run `source <(WEFT_COMPLETE=bash weft)`.
/// In zsh, replace `bash` with `zsh`. In fish, run `WEFT_COMPLETE=fish weft | source`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  echo 'source <(WEFT_COMPLETE=bash weft)' >> ~/.bashrc     # dynamic completion
  weft completions bash > /etc/bash_completion.d/weft
  weft completions zsh > \"${fpath[1]}/_weft\"
  weft completions fish > ~/.config/fish/completions/weft.fish")]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the script for
    pub(crate) shell: Shell,
}

/// Prints the version of this program.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft version --json")]
pub(crate) struct VersionArgs {
    #[command(flatten)]
    pub(crate) output: Output,
}

/// Writes a man page for each command.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft man /usr/local/share/man/man1 && man weft-attach")]
pub(crate) struct ManArgs {
    /// Output directory; created if it does not exist
    #[arg(value_parser = value::path(), value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub(crate) directory: PathBuf,
}

/// How to reach the agent.
#[derive(Debug, Args)]
pub(crate) struct Connection {
    /// Path of the agent's control socket
    #[arg(long, env = "WEFT_SOCKET", default_value = DEFAULT_SOCKET, value_name = "PATH")]
    #[arg(value_parser = value::path())]
    pub(crate) socket: PathBuf,
}

impl Connection {
    pub(crate) fn client(&self) -> Client {
        Client::new(&self.socket)
    }
}

/// How to format the output.
#[derive(Debug, Args)]
pub(crate) struct Output {
    /// Print the output as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[cfg(test)]
mod tests;
