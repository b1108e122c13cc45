//! The virtual addresses of one sandbox, as long as it is served. What stands there when the
//! resolver ends, stays.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use weft_overlay::netlink::nft::services::Services;
use weft_overlay::netlink::{Namespace, NetlinkError};

use super::{Known, namespaces};

/// How long changes of who stands behind virtual addresses are gathered.
const SHIFTS_PAUSE: Duration = Duration::from_millis(5);
/// By when all sandboxes have a change.
const ALL_LED: Duration = Duration::from_millis(200);
/// How often it is looked whether the addresses are still there: a container may flush its rules.
/// What failed is tried again then, too.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// What there is to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stir {
    /// Somebody else may stand behind an address.
    Shift,
    /// Connections may wait for somebody who is not there.
    Waits,
    /// It is time to look.
    Look,
}

/// Follows who stands behind each address.
pub(super) struct Balancer {
    known: Arc<Known>,
    namespace: Arc<Namespace>,
    shifted: watch::Receiver<()>,
    services: Option<Services>,
    /// Nobody left anything here.
    is_clear: bool,
    /// Why the sandbox does not have what it should.
    fault: Option<String>,
    look_at: Instant,
    /// The first look after this time also renews conntrack entries.
    renew_at: Instant,
}

impl Balancer {
    pub(super) fn new(known: Arc<Known>, namespace: Arc<Namespace>) -> Self {
        Self {
            shifted: known.shifted.subscribe(),
            known,
            namespace,
            services: None,
            is_clear: false,
            fault: None,
            look_at: Instant::now() + LOOK_EVERY,
            renew_at: Instant::now(),
        }
    }

    /// Waits until there is something to do. Nothing is lost when the wait is given up.
    pub(super) async fn stirs(&mut self) -> Stir {
        let waits = self.services.as_ref().is_some_and(Services::any_waits);
        tokio::select! {
            changed = self.shifted.changed() => if changed.is_err() {
                // What is known here changes no more.
                std::future::pending::<()>().await;
            },
            () = sleep(ALL_LED), if waits => return Stir::Waits,
            () = sleep_until(self.look_at), if self.services.is_some() || self.fault.is_some() => {
                return Stir::Look;
            }
        }
        self.shifted.mark_changed();
        // More of the kind is about to be told, as a rule.
        sleep(SHIFTS_PAUSE).await;
        Stir::Shift
    }

    /// Does it. Returns why it cannot be done, or that it can again, where that is news.
    pub(super) async fn follow(&mut self, stir: Stir) -> Option<Option<String>> {
        let done = match stir {
            Stir::Shift => self.lead().await,
            Stir::Waits => self.end_waiting().await,
            Stir::Look => self.look().await,
        };
        let fault = done.err().map(|error| error.to_string());
        if fault.is_some() {
            // Its socket may be of no use any more.
            self.services = None;
            self.is_clear = false;
        }
        let is_news = fault != self.fault;
        self.fault.clone_from(&fault);
        is_news.then_some(fault)
    }

    async fn end_waiting(&mut self) -> Result<(), NetlinkError> {
        self.renew_at = Instant::now();
        match &mut self.services {
            Some(services) => services.end_waiting().await,
            None => Ok(()),
        }
    }

    async fn look(&mut self) -> Result<(), NetlinkError> {
        self.look_at = Instant::now() + LOOK_EVERY;
        if let Some(services) = &mut self.services
            && !services.are_gone().await?
        {
            if self.renew_at <= Instant::now() {
                self.renew_at = Instant::now() + services.renew_connections().await?;
            }
            return Ok(());
        }
        self.services = None;
        self.lead().await
    }

    /// Has the sandbox lead connections as it is known now.
    async fn lead(&mut self) -> Result<(), NetlinkError> {
        self.shifted.mark_unchanged();
        let (behind, is_whole) = self.known.behind(self.namespace.inode());
        let services = match &mut self.services {
            Some(services) => services,
            None if self.is_clear && behind.is_empty() => return Ok(()),
            None => {
                let mut services = Services::open(&self.namespace).await?;
                // An earlier resolver may have known more than this one does yet.
                let stands = services.stand().await?;
                self.is_clear = !stands;
                let is_kept = stands && !is_whole;
                if is_kept || (self.is_clear && behind.is_empty()) {
                    return Ok(());
                }
                self.services.insert(services)
            }
        };
        services.serve(&behind).await
    }
}

/// How often it is looked whether the last one has ended.
const ENDS_WITHIN: usize = 200;

/// Takes the addresses away from a namespace that was left, if it is there and is no other
/// sandbox's.
pub(super) async fn clear(known: Arc<Known>, path: String) {
    let Some(namespace) = namespaces::open(&path).filter(|one| !namespaces::is_hosts(one)) else {
        return;
    };
    // Whoever served it is about to end. Another one may be there to stay.
    let mut looks = 0;
    while known.places().contains_key(&namespace.inode()) {
        looks += 1;
        if looks > ENDS_WITHIN {
            return;
        }
        sleep(SHIFTS_PAUSE).await;
    }
    let clear = async {
        let mut services = Services::open(&namespace).await?;
        services.remove().await
    };
    // One that ends takes them along.
    let _ = clear.await;
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_change_is_not_lost_when_the_wait_for_it_is_given_up() {
        let known = Arc::new(Known::default());
        let namespace = Arc::new(Namespace::current().unwrap());
        let mut balancer = Balancer::new(known.clone(), namespace);
        known.shifted.send_replace(());
        assert_eq!(balancer.stirs().now_or_never(), None, "it gathers changes");
        assert!(balancer.shifted.has_changed().unwrap());
    }
}
