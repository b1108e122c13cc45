//! `weft ui`.

use std::net::Ipv4Addr;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use weft_agent_client::failure::Failure;
use weft_agent_daemon::control::{Bounds, drive, serve_each};
use weft_agent_daemon::core::identity;
use weft_api::control::Secret;

use crate::cli::UiArgs;
use crate::commands::output;
use crate::ui;

/// Limits the number of browser connections. Each may also open a connection to the agent, and the
/// total must stay below the usual limit of 1,024 file descriptors.
const BOUNDS: Bounds = Bounds { connections: 256, drain: Duration::ZERO };
/// Idle connections are closed after this time, so that they cannot use up the connection limit.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the web UI until interrupted.
pub(crate) async fn exec(args: UiArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    // Fail now if the agent is unreachable or access is denied, instead of serving an empty page.
    client.status().await?;
    let failed = |error: std::io::Error| {
        Failure::failed(format!("port {} of 127.0.0.1: {error}", args.port))
            .with_hint("choose another --port, or omit the flag")
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await.map_err(failed)?;
    let at = listener.local_addr().map_err(failed)?;
    let drawn = identity::random::<16>().map_err(|error| Failure::failed(error.to_string()))?;
    let token: String = drawn.iter().map(|octet| format!("{octet:02x}")).collect();
    output::line(&format!("http://{at}/#token={token}"))?;
    output::say("open this URL in a browser on this host; press Ctrl-C to stop");
    let page = ui::routes(client, &Secret::new(token));
    let stop = CancellationToken::new();
    let serve = |(stream, _)| {
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(page.clone()));
        Some(drive(connection, stop.clone()))
    };
    let server = serve_each("ui", |context| listener.poll_accept(context), BOUNDS, &stop, serve);
    tokio::select! {
        _ = server => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}
