//! The released lists of commands, which cannot gain variants.

use clap::{Args, Parser, Subcommand};

use crate::cli;

/// The command line of release 0.2.0. [`cli::definition`] has all commands.
#[derive(Debug, Parser)]
#[command(name = "weft", version, about = cli::ABOUT, long_about = cli::long_about())]
#[command(after_help = cli::EXAMPLES, max_term_width = 100)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The top-level commands.
#[expect(missing_docs, reason = "each variant's help is on its argument type")]
#[derive(Debug, Subcommand)]
pub enum Command {
    Agent(cli::AgentArgs),
    Init(cli::InitArgs),
    Token(cli::TokenArgs),
    Join(cli::JoinArgs),
    Leave(cli::LeaveArgs),
    Forget(cli::ForgetArgs),
    Key(cli::KeyArgs),
    Members(cli::MembersArgs),
    Ping(cli::PingArgs),
    Trace(cli::TraceArgs),
    Traffic(cli::TrafficArgs),
    Status(cli::StatusArgs),
    Doctor(cli::DoctorArgs),
    Events(cli::EventsArgs),
    Ui(cli::UiArgs),
    Network(NetworkArgs),
    Attach(cli::AttachArgs),
    Detach(cli::DetachArgs),
    Endpoint(cli::EndpointArgs),
    Ps(cli::PsArgs),
    Resolve(cli::ResolveArgs),
    Service(ServiceArgs),
    Ipam(cli::IpamArgs),
    Table(cli::TableArgs),
    Lab(cli::LabArgs),
    Pod(cli::PodArgs),
    Cni(CniArgs),
    Completions(cli::CompletionsArgs),
    Man(cli::ManArgs),
}

/// Creates, lists, inspects and removes networks.
#[derive(Debug, Args)]
pub struct NetworkArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: NetworkCommand,
}

/// The commands of `weft network`.
#[expect(missing_docs, reason = "each variant's help is on its argument type")]
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    Create(cli::NetworkCreateArgs),
    Ls(cli::NetworkLsArgs),
    Inspect(cli::NetworkInspectArgs),
    Rm(cli::NetworkRmArgs),
}

/// Manages load-balanced services.
#[derive(Debug, Args)]
pub struct ServiceArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: ServiceCommand,
}

/// The commands of `weft service`.
#[expect(missing_docs, reason = "each variant's help is on its argument type")]
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    Create(cli::ServiceCreateArgs),
    Ls(cli::ServiceLsArgs),
    Rm(ServiceRmArgs),
}

/// Removes a service, but not its containers.
#[derive(Debug, Args)]
pub struct ServiceRmArgs {
    /// How to reach the agent.
    #[command(flatten)]
    pub connection: cli::Connection,
    /// Names of the services to remove
    #[arg(required = true, value_parser = cli::value::name, value_name = "NAME")]
    pub names: Vec<String>,
    /// Network of the service
    #[arg(long, value_parser = cli::value::name)]
    pub network: String,
}

/// Sets up Weft for CNI runtimes, such as containerd and Nomad.
#[derive(Debug, Args)]
pub struct CniArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: CniCommand,
}

/// The commands of `weft cni`.
#[expect(missing_docs, reason = "each variant's help is on its argument type")]
#[derive(Debug, Subcommand)]
pub enum CniCommand {
    Install(cli::CniInstallArgs),
}
