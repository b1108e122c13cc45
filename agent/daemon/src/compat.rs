//! Released items that the daemon no longer uses itself.

use std::sync::Arc;
use std::time::Instant;

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::api::Components;
use crate::controller::Controller;
use crate::core::{Channels, Core, CoreEvent, CoreHandle, Inputs, Settings, Task};
use crate::diagnostics::Diagnostics;
use crate::gossip::streams::{Incoming, SharedSecrets};
use crate::store::Store;

/// The control API of a controller that runs without an [`App`](crate::app::App).
#[derive(Debug, Clone)]
pub struct Api(pub Arc<Controller>);

impl Components for Api {
    fn controller(&self) -> &Arc<Controller> {
        &self.0
    }

    /// Only an `App` runs the tasks that give diagnostics a state worth keeping between calls.
    fn diagnostics(&self) -> Arc<Diagnostics> {
        Arc::new(Diagnostics::new(self.0.clone(), None))
    }
}

impl Controller {
    /// Returns unused resources to third-party plugins, until `stop`.
    pub async fn settle_with_plugins(&self, stop: CancellationToken) {
        self.third_party().release_unused(stop).await;
    }
}

/// The channels that [`Core::new`] returns.
#[derive(Debug)]
pub struct Ends {
    /// Calls the core.
    pub handle: CoreHandle,
    /// The core's events.
    pub news: mpsc::Receiver<Vec<CoreEvent>>,
    /// Driver operations, in order.
    pub works: mpsc::UnboundedReceiver<Task>,
}

impl Core {
    /// Creates the core. A node that was in a cluster resumes its membership.
    ///
    /// # Errors
    /// The state file cannot be decoded.
    pub fn new(
        settings: Settings,
        store: Store,
        udp: UdpSocket,
        secrets: SharedSecrets,
        incoming: mpsc::Receiver<Incoming>,
        now: Instant,
    ) -> anyhow::Result<(Self, Inputs, Ends)> {
        let (core, inputs, Channels { handle, events, operations }) =
            Self::open(settings, store, udp, secrets, incoming, now)?;
        Ok((core, inputs, Ends { handle, news: events, works: operations }))
    }
}
