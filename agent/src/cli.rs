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

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

pub use agent::AgentArgs;
pub(crate) use bugreport::BugreportArgs;
pub use cluster::{
    DoctorArgs, ForgetArgs, InitArgs, IpamArgs, IpamCommand, IpamLsArgs, JoinArgs, LeaveArgs,
    MembersArgs, StatusArgs, TokenArgs,
};
pub(crate) use cluster::{DoctorScope, ForgetFailed};
pub(crate) use cni::KubernetesArgs;
pub use cni::{CniArgs, CniCommand, CniInstallArgs};
pub use container::{PsArgs, ResolveArgs};
pub use endpoint::{
    AddressArgs, AttachArgs, DetachArgs, EndpointArgs, EndpointCommand, EndpointCreateArgs,
    EndpointInspectArgs, EndpointJoinArgs, EndpointLeaveArgs, EndpointLsArgs, EndpointRmArgs,
    SandboxArgs,
};
pub use event::EventsArgs;
pub(crate) use evict::EvictArgs;
pub(crate) use expose::{ExposeArgs, UnexposeArgs};
pub(crate) use invite::{InviteArgs, InviteCommand};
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
pub(crate) use policy::{
    FlowsArgs, PolicyApplyArgs, PolicyArgs, PolicyAuditArgs, PolicyCheckArgs, PolicyCommand,
    PolicyInspectArgs, PolicyLearnArgs, PolicyLsArgs, PolicyName, PolicyRmArgs,
};
pub(crate) use quorum::{QuorumArgs, QuorumCommand};
pub(crate) use service::{LocalScope, ServiceInspectArgs, ServiceOptions};
pub use service::{ServiceArgs, ServiceCommand, ServiceCreateArgs, ServiceLsArgs, ServiceRmArgs};
pub(crate) use swarm::{SwarmArgs, SwarmCommand, SwarmNodeArgs, SwarmSetupArgs};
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
  Set up the first host:
    weft agent &
    weft init
    weft network create blue
    weft attach blue --netns /run/netns/web

  Add a second host:
    weft invite | ssh second-host weft join

  Inspect the cluster:
    weft members; weft network ls; weft ps; weft doctor

Exit codes: 0 success, 1 failure, 2 invalid usage or configuration.";

/// Connects containers on many hosts to one flat, isolated layer-2 network.
///
/// An agent runs on every host. The agents discover each other by gossip and replicate small
/// tables. From these tables, each agent configures its host's VXLAN devices, forwarding entries
/// and neighbour entries. There is no central store and no manager.
///
/// All commands except `agent`, `lab`, `pod`, `cni`, `completions`, `man` and `version` connect to
/// this host's agent through its control socket.
///
/// `list` and `remove` are aliases of every `ls` and `rm`.
#[derive(Debug, Parser)]
#[command(name = "weft", version, after_help = EXAMPLES, max_term_width = 100)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// Returns the clap definition of the whole command line, including the commands and flags that are
/// not in the public enum [`Command`].
pub fn definition() -> clap::Command {
    let inspect = ServiceInspectArgs::augment_args(clap::Command::new("inspect"));
    let command = Cli::command()
        .subcommand(EvictArgs::augment_args(clap::Command::new("evict")))
        .subcommand(InviteArgs::augment_args(clap::Command::new("invite")))
        .subcommand(QuorumArgs::augment_args(clap::Command::new("quorum")))
        .subcommand(BugreportArgs::augment_args(clap::Command::new("bugreport")))
        .subcommand(ExposeArgs::augment_args(clap::Command::new("expose")))
        .subcommand(UnexposeArgs::augment_args(clap::Command::new("unexpose")))
        .subcommand(PolicyArgs::augment_args(clap::Command::new("policy")))
        .subcommand(FlowsArgs::augment_args(clap::Command::new("flows")))
        .subcommand(SwarmArgs::augment_args(clap::Command::new("swarm")))
        .subcommand(VersionArgs::augment_args(clap::Command::new("version")))
        .mut_subcommand("service", |service| {
            service.subcommand(inspect).mut_subcommand("create", ServiceOptions::augment_args)
        })
        .mut_subcommand("network", |group| {
            group.mut_subcommand("create", network::DockerFlag::augment_args)
        })
        .mut_subcommand("forget", |forget| {
            ForgetFailed::augment_args(forget)
                .mut_arg("nodes", |nodes| nodes.required(false).required_unless_present("failed"))
        })
        .mut_subcommand("doctor", DoctorScope::augment_args)
        .mut_subcommand("cni", |group| {
            group.mut_subcommand("install", |install| {
                KubernetesArgs::augment_args(cni::with_nomad(install))
            })
        })
        .mut_subcommands(with_long_verbs);
    groups::with_grouped_help(command)
}

/// Accepts `list` and `remove` beside `ls` and `rm`, as Docker does.
fn with_long_verbs(command: clap::Command) -> clap::Command {
    match command.get_name() {
        "ls" => command.visible_alias("list"),
        "rm" => command.visible_alias("remove"),
        _ => command.mut_subcommands(with_long_verbs),
    }
}

/// A parsed command line. Adding a variant to the public enum [`Command`] would be a breaking
/// change, so new commands are added here and in [`definition`].
#[derive(Debug)]
pub(crate) enum Invocation {
    Bugreport(BugreportArgs),
    Doctor(DoctorArgs, DoctorScope),
    Evict(EvictArgs),
    Expose(ExposeArgs),
    ForgetFailed(ForgetArgs, ForgetFailed),
    Flows(FlowsArgs),
    Invite(InviteArgs),
    KubernetesInstall(CniInstallArgs, KubernetesArgs),
    NomadInstall(CniInstallArgs),
    Policy(PolicyArgs),
    Quorum(QuorumArgs),
    ServiceCreate(ServiceCreateArgs, ServiceOptions),
    ServiceInspect(ServiceInspectArgs),
    Swarm(SwarmArgs),
    Unexpose(UnexposeArgs),
    Version(VersionArgs),
    Released(Box<Command>),
}

impl Invocation {
    pub(crate) fn parse(arguments: &[OsString]) -> Result<Self, clap::Error> {
        let matches = definition().try_get_matches_from(arguments)?;
        match matches.subcommand().map(|(name, args)| (name, args, args.subcommand())) {
            Some(("bugreport", args, _)) => {
                BugreportArgs::from_arg_matches(args).map(Self::Bugreport)
            }
            Some(("doctor", args, _)) => Ok(Self::Doctor(
                DoctorArgs::from_arg_matches(args)?,
                DoctorScope::from_arg_matches(args)?,
            )),
            Some(("forget", args, _)) if args.get_flag("failed") => Ok(Self::ForgetFailed(
                ForgetArgs::from_arg_matches(args)?,
                ForgetFailed::from_arg_matches(args)?,
            )),
            Some(("events", args, _)) => {
                event::parse(args).map(|args| Self::Released(Box::new(Command::Events(args))))
            }
            Some(("network", _, Some(("create", args)))) => network::parse_create(args)
                .map(|args| Self::Released(Box::new(Command::Network(args)))),
            Some(("evict", args, _)) => EvictArgs::from_arg_matches(args).map(Self::Evict),
            Some(("invite", args, _)) => InviteArgs::from_arg_matches(args).map(Self::Invite),
            Some(("expose", args, _)) => ExposeArgs::from_arg_matches(args).map(Self::Expose),
            Some(("unexpose", args, _)) => UnexposeArgs::from_arg_matches(args).map(Self::Unexpose),
            Some(("service", _, Some(("create", args)))) => Ok(Self::ServiceCreate(
                ServiceCreateArgs::from_arg_matches(args)?,
                ServiceOptions::from_arg_matches(args)?,
            )),
            Some(("cni", _, Some(("install", args)))) if args.get_flag("kubernetes") => {
                let kubernetes = KubernetesArgs::from_arg_matches(args)?;
                Ok(Self::KubernetesInstall(CniInstallArgs::from_arg_matches(args)?, kubernetes))
            }
            Some(("policy", args, _)) => PolicyArgs::from_arg_matches(args).map(Self::Policy),
            Some(("quorum", args, _)) => QuorumArgs::from_arg_matches(args).map(Self::Quorum),
            Some(("flows", args, _)) => FlowsArgs::from_arg_matches(args).map(Self::Flows),
            Some(("swarm", args, _)) => SwarmArgs::from_arg_matches(args).map(Self::Swarm),
            Some(("version", args, _)) => VersionArgs::from_arg_matches(args).map(Self::Version),
            Some(("service", _, Some(("inspect", args)))) => {
                ServiceInspectArgs::from_arg_matches(args).map(Self::ServiceInspect)
            }
            Some(("cni", _, Some(("install", args)))) if args.get_flag(cni::NOMAD) => {
                CniInstallArgs::from_arg_matches(args).map(Self::NomadInstall)
            }
            _ => FromArgMatches::from_arg_matches(&matches).map(Self::Released),
        }
    }
}

/// The top-level commands.
#[expect(missing_docs, reason = "each variant's help is on its argument type")]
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
pub struct CompletionsArgs {
    /// Shell to generate the script for
    pub shell: Shell,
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
pub struct ManArgs {
    /// Output directory; created if it does not exist
    #[arg(value_parser = value::path(), value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub directory: PathBuf,
}

/// How to reach the agent.
#[derive(Debug, Args)]
pub struct Connection {
    /// Path of the agent's control socket
    #[arg(long, env = "WEFT_SOCKET", default_value = DEFAULT_SOCKET, value_name = "PATH")]
    #[arg(value_parser = value::path())]
    pub socket: PathBuf,
}

/// How to format the output.
#[derive(Debug, Args)]
pub struct Output {
    /// Print the output as JSON
    #[arg(long)]
    pub json: bool,
}

#[cfg(test)]
mod tests;
