//! Assigns the egress links to Docker's firewalld zone, which forwards their traffic.
//!
//! Other programs cannot change firewalld's rules, so Weft uses its D-Bus interface, as
//! Docker does. The assignment is runtime configuration, and uses a wildcard so that it applies to
//! a new network's first packet.

mod bus;

use std::io;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weft_agent_client::backoff::Backoff;
use weft_datapath::firewall::firewalld::Watcher;
use weft_datapath::kernel::namespace::Namespace;

use self::bus::{Bus, Interface};

const ZONES: Interface = Interface {
    service: "org.fedoraproject.FirewallD1",
    object: "/org/fedoraproject/FirewallD1",
    name: "org.fedoraproject.FirewallD1.zone",
};
const LINKS: &str = "weft-+";
/// firewalld does not respond while it reloads.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Batches the rule changes of one reload.
const DEBOUNCE: Duration = Duration::from_millis(200);
const BACKOFF: Backoff = Backoff::new(DEBOUNCE, Duration::from_secs(60));

/// Checks the assignment whenever firewalld changes its rules. Runs until it is cancelled.
pub(crate) async fn maintain_zone() {
    let mut backoff = BACKOFF;
    let watcher = loop {
        match Namespace::current().and_then(Watcher::open) {
            Ok(watcher) => break watcher,
            Err(error) if backoff == BACKOFF => {
                tracing::warn!(%error, "cannot watch for firewalld; retrying");
            }
            Err(_) => {}
        }
        backoff.wait().await;
    };
    let mut last_error = None;
    loop {
        // The system bus can belong to another network namespace, as in `weft lab`.
        let assigned = match watcher.is_active().await {
            Ok(true) => timeout(TIMEOUT, assign()).await.unwrap_or_else(|late| Err(late.into())),
            Ok(false) => Ok(()),
            Err(error) => Err(io::Error::other(error)),
        };
        if let Err(error) = assigned {
            if last_error.replace(error.to_string()) != last_error {
                tracing::warn!(%error, "cannot assign `{LINKS}` to a firewalld zone; retrying");
            }
            let _ = timeout(backoff.next_delay(), watcher.changed()).await;
        } else {
            (backoff, last_error) = (BACKOFF, None);
            watcher.changed().await;
        }
        sleep(DEBOUNCE).await;
    }
}

/// Assigns the links to Docker's zone, whose policies then apply to both. Keeps a zone that the
/// administrator chose.
async fn assign() -> io::Result<()> {
    let mut bus = Bus::system().await?;
    if !bus.call(&ZONES, "getZoneOfInterface", &[LINKS]).await?.is_empty() {
        return Ok(());
    }
    match bus.call(&ZONES, "addInterface", &["docker", LINKS]).await {
        Ok(zone) => tracing::info!(zone, "assigned `{LINKS}` to a firewalld zone"),
        // Any zone that forwards also opens the host's ports. On a host that does not yet trust
        // containers, the administrator decides that.
        Err(error) if error.to_string().starts_with("INVALID_ZONE") => {}
        Err(error) => return Err(error),
    }
    Ok(())
}
