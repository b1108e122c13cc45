//! `weft agent`.

mod address;
mod check;

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use weft_agent_client::config::{Config, Layer, Limits, Sources, SystemHost};
use weft_agent_client::exit_reason::ExitReason;
use weft_agent_client::failure::Failure;
use weft_agent_client::logging;
use weft_agent_daemon::host::startup;
use weft_agent_daemon::runtime::panics;

use crate::cli::AgentArgs;

/// Reads the configuration, starts logging, waits for the host, and serves until SIGTERM or SIGINT.
/// If the agent fails, stores the exit reason for `weft doctor`. With `--check`, only checks the
/// configuration.
pub(crate) async fn exec<S>(args: &AgentArgs, serve: S) -> Result<(), Failure>
where
    S: AsyncFnOnce(Config, Limits, CancellationToken) -> Result<(), Failure>,
{
    let env = |key: &str| std::env::var_os(key);
    let read_sources = || Sources::read(args.config.as_deref(), args.layer(), env);
    let sources = read_sources()?;
    if args.check {
        return check::exec(args, sources);
    }
    let provisional = startup::provisional(&sources)?;
    logging::start(&provisional)?;
    for (variable, meant) in mistyped() {
        tracing::warn!(variable, meant, "ignoring unknown environment variable");
    }
    let stop = CancellationToken::new();
    cancel_on_signal(&stop)?;
    let socket = provisional.socket;
    panics::exit_on_panic({
        let socket = socket.clone();
        move |reason| ExitReason::record(&socket, reason)
    });
    startup::remember_command_line(args.config.clone(), args.layer());
    let waited = startup::wait(&sources, &stop).await;
    let Some(config) = waited.inspect_err(|failure| ExitReason::keep(&socket, failure))? else {
        return Ok(());
    };
    let (old, stop_serving) = (config.local_address, stop.child_token());
    let reload = || read_sources().ok()?.config(&SystemHost).ok();
    let mut serving = std::pin::pin!(serve(config, sources.limits(), stop_serving.clone()));
    let served = tokio::select! {
        served = &mut serving => served,
        new = address::changed(old, reload) => {
            tracing::warn!(%old, %new, "the host's address changed; restarting the agent");
            stop_serving.cancel();
            match serving.await {
                Ok(()) if !stop.is_cancelled() => Err(address::restart()),
                served => served,
            }
        }
    };
    if let Err(failure) = &served {
        ExitReason::keep(&socket, failure);
    }
    served
}

/// Finds environment variables that look like misspelled Weft settings, and returns each with the
/// correct name.
fn mistyped() -> impl Iterator<Item = (String, String)> {
    let variables = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    Layer::mistyped(variables).into_iter()
}

/// Cancels `stop` at the first SIGTERM or SIGINT.
fn cancel_on_signal(stop: &CancellationToken) -> Result<(), Failure> {
    let failed = |error| Failure::failed(format!("cannot install signal handlers: {error}"));
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let stop = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        stop.cancel();
    });
    Ok(())
}
