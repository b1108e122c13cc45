//! `weft agent`. A change of the host's IP address restarts the agent in the same process.
//!
//! The address is used in the node's identity, its VXLAN devices, its peer records and the eBPF
//! fast path. A restart is the simplest way to update them, because the agent does so at every
//! startup, and containers keep their endpoints across a restart.

mod check;

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use nix::libc::{RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR};
use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket,
};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use tokio::net::UdpSocket;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use weft_agent_client::config::{Config, Layer, Sources, SystemHost};
use weft_agent_client::exit_reason::ExitReason;
use weft_agent_client::failure::Failure;
use weft_agent_client::logging;
use weft_agent_daemon::host::startup;
use weft_agent_daemon::runtime::panics;

use crate::cli::AgentArgs;

/// Minimum time between two checks of the host's address. A new address is used only after two
/// checks in a row have found it.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of queued notifications to discard at once.
const DRAIN_MAX: usize = 1024;
/// For how long a member goes back to its replaced address, because the replacement may be a
/// floating address. Later, the old address may itself have become one.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3600);
/// The environment variable that passes the returned address to the restarted agent.
const RETURNED_ADDRESS: &str = "_WEFT_RETURNED_ADDRESS";

/// Reads the configuration, starts logging, waits for the host, and serves until SIGTERM or SIGINT.
/// If the agent fails, stores the exit reason for `weft doctor`. With `--check`, only checks the
/// configuration.
pub(crate) async fn exec<S>(args: &AgentArgs, serve: S) -> Result<(), Failure>
where
    S: AsyncFnOnce(Config, CancellationToken) -> Result<(), Failure>,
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
    if let Some(warning) = metrics_warning(&provisional) {
        tracing::warn!("{warning}");
    }
    let stop = CancellationToken::new();
    cancel_on_signal(&stop)?;
    let socket = provisional.socket;
    panics::exit_on_panic({
        let socket = socket.clone();
        move |reason| ExitReason::record(&socket, reason)
    });
    startup::remember_command_line(args.config.clone(), args.layer());
    let restarted = std::env::var(RETURNED_ADDRESS).ok();
    let preferred = restarted.as_ref().and_then(|text| text.parse().ok());
    let waited = startup::wait(&sources, preferred, &stop).await;
    let Some((config, replaced)) =
        waited.inspect_err(|failure| ExitReason::keep(&socket, failure))?
    else {
        return Ok(());
    };
    // An address that a running agent loses may itself be a floating one.
    let replaced = replaced.filter(|_| restarted.is_none());
    let (old, stop_serving) = (config.local_address, stop.child_token());
    let reload = || read_sources().ok()?.config(&SystemHost).ok();
    let mut serving = std::pin::pin!(serve(config, stop_serving.clone()));
    let next_address = async {
        tokio::select! {
            new = changed(old, reload) => new,
            Some(own) = returned(replaced) => own,
        }
    };
    let mut own = None;
    let served = tokio::select! {
        served = &mut serving => served,
        new = next_address => {
            own = replaced.filter(|replaced| *replaced == new);
            tracing::warn!(%old, %new, "the host's address changed; restarting the agent");
            stop_serving.cancel();
            serving.await
        }
    };
    // The daemon also cancels its token itself, after a readmission.
    let is_restarting = stop_serving.is_cancelled() && !stop.is_cancelled();
    let served = if is_restarting { Err(restart(own)) } else { served };
    served.inspect_err(|failure| ExitReason::keep(&socket, failure))
}

/// Reports a URL in `metrics`. An error would keep a working agent from starting after an upgrade.
fn metrics_warning(config: &Config) -> Option<String> {
    let path = config.metrics.as_ref().map(ToString::to_string).filter(|at| at.contains("://"))?;
    Some(format!("the URL in `metrics` is read as the socket path `{path}`; use ADDRESS:PORT"))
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

/// Waits until the host has lost the address `current` and `reload` selects another address on the
/// same interface. Other interfaces are ignored, so that an outage of the uplink does not move the
/// agent to a backup link permanently. An agent that started without its address accepts any
/// interface.
async fn changed(current: IpAddr, reload: impl Fn() -> Option<Config>) -> IpAddr {
    let notifications = subscribe()
        .inspect_err(|error| tracing::warn!(%error, "no address notifications; polling instead"));
    let (mut uplink, mut candidate) = (None, None);
    loop {
        if SystemHost::lacks_address(current) {
            // Accept only an address of the same IP family, so that a dual-stack host does not
            // switch to IPv6 while it waits for a new DHCP lease.
            let found = reload().map(|config| config.local_address).filter(|new| {
                *new != current
                    && new.is_ipv4() == current.is_ipv4()
                    && (uplink.is_none() || interface_of(*new) == uplink)
            });
            match found {
                Some(new) if candidate == found => return new,
                Some(_) | None => candidate = found,
            }
        } else {
            (uplink, candidate) = (interface_of(current).or(uplink), None);
            if let Ok(notifications) = &notifications {
                notified(notifications, current).await;
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until the host has a replaced address again. Returns `None` after [`RETURN_TIMEOUT`].
async fn returned(replaced: Option<IpAddr>) -> Option<IpAddr> {
    let (address, notifications) = (replaced?, subscribe().ok()?);
    let arrival = async {
        while SystemHost::lacks_address(address) {
            notified(&notifications, address).await;
        }
        address
    };
    tokio::time::timeout(RETURN_TIMEOUT, arrival).await.ok()
}

fn interface_of(address: IpAddr) -> Option<String> {
    let mut all = SystemHost::addresses().ok()?.into_iter();
    all.find_map(|(name, own)| (own == address).then_some(name))
}

/// Opens a netlink socket that receives address change notifications. It is wrapped in Tokio's
/// `UdpSocket`, which can receive from any datagram socket.
fn subscribe() -> io::Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?;
    let groups = (RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR).unsigned_abs();
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
    UdpSocket::from_std(socket.into())
}

/// Waits for a notification that contains an address. Each network adds other addresses, and a
/// check lists the links of all networks.
async fn notified(socket: &UdpSocket, address: IpAddr) {
    let octets = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let mut message = [0; 512];
    // An error means that notifications were lost, so the caller must check the address too.
    while let Ok(length) = socket.recv(&mut message).await {
        if message[..length].windows(octets.len()).any(|window| window == octets) {
            break;
        }
    }
    for _ in 0..DRAIN_MAX {
        if socket.try_recv(&mut [0]).is_err() {
            break;
        }
    }
}

/// Executes the program again with the same arguments. Returns only if that fails.
fn restart(returned: Option<IpAddr>) -> Failure {
    // Reap child processes that have exited. Nothing else waits for a DNS resolver process that was
    // started before an earlier restart.
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|is| is != WaitStatus::StillAlive) {}
    // Prefer the executable's real path, which keeps the process name. Fall back to
    // `/proc/self/exe`, which works even if the file was deleted.
    let path = std::env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = std::env::args_os();
    let error = Command::new(path.unwrap_or_else(|| "/proc/self/exe".into()))
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .env(RETURNED_ADDRESS, returned.map(|it| it.to_string()).unwrap_or_default())
        .exec();
    Failure::failed(format!("cannot restart the agent: {error}")).with_hint("start the agent again")
}
