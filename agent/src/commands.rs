//! The implementations of the commands. Each command has one file with an `exec` function.
//!
//! Data goes to standard output, everything else to standard error.

mod advertised;
mod agent;
mod attach;
mod bugreport;
mod cni;
mod completions;
mod detach;
mod doctor;
mod encrypt;
mod endpoint;
mod events;
mod evict;
mod expose;
mod flows;
mod forget;
mod init;
mod invite;
mod ipam;
mod join;
mod key;
mod lab;
mod leave;
mod listing;
mod man;
mod members;
mod names;
mod network;
mod output;
mod paint;
mod ping;
mod plaintext;
mod pod;
mod policy;
mod ps;
mod quorum;
mod resolve;
mod service;
mod status;
mod swarm;
mod table;
mod token;
mod trace;
mod traffic;
mod tunnel;
mod ui;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use weft_agent_client::client::release::{self, OtherRelease};
use weft_agent_client::config::Config;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::REQUEST_PROGRESS;
use weft_agent_client::token::may_be_token;

use crate::cli::Invocation;

pub use names::answer_shell;

/// The agent's worker threads: one for the task that owns the cluster state, and one for socket
/// I/O.
const AGENT_THREADS: usize = 2;
/// The limit of the agent's pool for blocking work. Further work waits for a thread.
const BLOCKING_THREADS_MAX: usize = 8;

/// Runs a command line and returns the exit code: 0 for success, 1 for failure, 2 for invalid usage
/// or configuration. `serve` runs the agent until the given `CancellationToken` is cancelled.
pub fn run<S>(arguments: impl IntoIterator<Item = OsString>, serve: S) -> ExitCode
where
    S: AsyncFnOnce(Config, CancellationToken) -> Result<(), Failure>,
{
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let invocation = match Invocation::parse(&arguments) {
        Ok(invocation) => invocation,
        Err(error) if error.use_stderr() && arguments.iter().any(|word| may_be_token(word)) => {
            // Replace clap's error message, because it would print the join token.
            let failure = Failure::usage(
                "an invitation or a join token is a secret, and must not be an argument",
            )
            .with_hint("use `weft join --token-file FILE`, or standard input");
            return output::report(&failure);
        }
        Err(error) => {
            // A failure to print the error cannot be reported.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    release::on_other_release(warn_about_release);
    let done = runtime(&invocation).and_then(|runtime| {
        // These commands show their own steps.
        let is_shown = !matches!(invocation, Invocation::Lab(_) | Invocation::Swarm(_));
        let done = runtime.block_on(REQUEST_PROGRESS.scope(is_shown, dispatch(invocation, serve)));
        // Do not wait for the runtime's threads, because one may still be blocked reading standard
        // input.
        runtime.shutdown_background();
        done
    });
    done.map_or_else(|failure| output::report(&failure), |()| ExitCode::SUCCESS)
}

fn warn_about_release(agent: &OtherRelease) {
    let agent = output::printable(&agent.to_string());
    output::say(&format!("warning: {agent}\nhint: {}", OtherRelease::HINT));
}

fn runtime(invocation: &Invocation) -> Result<Runtime, Failure> {
    let built = if matches!(invocation, Invocation::Agent(_)) {
        Builder::new_multi_thread()
            .worker_threads(AGENT_THREADS)
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .enable_all()
            .build()
    } else {
        Builder::new_current_thread().enable_all().build()
    };
    built.map_err(|error| Failure::failed(format!("cannot start the async runtime: {error}")))
}

async fn dispatch<S>(invocation: Invocation, serve: S) -> Result<(), Failure>
where
    S: AsyncFnOnce(Config, CancellationToken) -> Result<(), Failure>,
{
    match invocation {
        Invocation::Agent(args) => agent::exec(&args, serve).await,
        Invocation::Init(args) => init::exec(args).await,
        Invocation::Token(args) => token::exec(args).await,
        Invocation::Join(args) => join::exec(args).await,
        Invocation::Leave(args) => leave::exec(args).await,
        Invocation::Forget(args) if args.failed => forget::failed(args).await,
        Invocation::Forget(args) => forget::exec(args).await,
        Invocation::Key(args) => key::exec(args.command).await,
        Invocation::Members(args) => members::exec(args).await,
        Invocation::Ping(args) => ping::exec(args).await,
        Invocation::Trace(args) => trace::exec(args).await,
        Invocation::Traffic(args) => traffic::exec(args).await,
        Invocation::Status(args) => status::exec(args).await,
        Invocation::Doctor(args) => doctor::exec(args).await,
        Invocation::Events(args) => events::exec(args).await,
        Invocation::Ui(args) => ui::exec(args).await,
        Invocation::Network(command) => network::exec(command).await,
        Invocation::Attach(args) => attach::exec(args).await,
        Invocation::Detach(args) => detach::exec(args).await,
        Invocation::Endpoint(args) => endpoint::exec(args.command).await,
        Invocation::Ps(args) => ps::exec(args).await,
        Invocation::Resolve(args) => resolve::exec(args).await,
        Invocation::Service(command) => service::exec(command).await,
        Invocation::Ipam(args) => ipam::exec(args.command).await,
        Invocation::Table(args) => table::exec(args.command).await,
        Invocation::Lab(args) => lab::exec(args.command).await,
        Invocation::Pod(args) => pod::exec(args.command).await,
        Invocation::Cni(command) => cni::exec(command).await,
        Invocation::Completions(args) => completions::exec(&args),
        Invocation::Man(args) => man::exec(&args),
        Invocation::Evict(args) => evict::exec(args).await,
        Invocation::Invite(args) => invite::exec(args).await,
        Invocation::Quorum(command) => quorum::exec(command).await,
        Invocation::Bugreport(args) => bugreport::exec(args).await,
        Invocation::Expose(args) => expose::exec(args).await,
        Invocation::Unexpose(args) => expose::undo(args).await,
        Invocation::Policy(command) => policy::exec(command).await,
        Invocation::Flows(args) => flows::exec(args).await,
        Invocation::Swarm(command) => swarm::exec(command).await,
        Invocation::Version(args) => version::exec(&args),
    }
}
