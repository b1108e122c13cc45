//! Captures the packets of a trace's test connections on this host, at the request of the node that
//! makes the connections. The capture for one trace is called a watch.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use weft_agent_diagnostics::peer_messages::{Observations, WatchRequest};
use weft_agent_diagnostics::probe::capture::FLOWS_MAX;
use weft_agent_diagnostics::probe::observer::Observer;
use weft_api::EndpointId;
use weft_api::control::ControlError;

use crate::control::Answer;
use crate::diagnostics::{Diagnostics, locked};

/// The maximum number of concurrent watches.
const WATCHES_MAX: usize = 16;
/// A packet capture ends after this time if the requester has not collected its results.
const LIFETIME: Duration = Duration::from_secs(10);

/// The packet captures of one trace, each with the id of the endpoint in whose namespace it runs.
/// The id is `None` for the capture in the host's namespace.
type Observers = Vec<(Option<EndpointId>, Observer)>;

/// The running watches, by id.
#[derive(Debug, Default)]
pub(in crate::diagnostics) struct Watches(Mutex<BTreeMap<u64, (Instant, Observers)>>);

impl Watches {
    pub(in crate::diagnostics) fn expire(&self) {
        locked(&self.0).retain(|_, (started, _)| started.elapsed() < LIFETIME);
    }
}

impl Diagnostics {
    /// Starts a packet capture for a trace in each requested namespace. Skips namespaces that
    /// cannot be opened.
    pub(in crate::diagnostics) async fn start_watch(&self, request: WatchRequest) -> Answer<()> {
        let WatchRequest { id, flows, host, endpoints } = request;
        if flows.source_ports.len().max(endpoints.len()) > FLOWS_MAX {
            return Err(ControlError::invalid("the trace has too many connections"));
        }
        self.watches.expire();
        if locked(&self.watches.0).len() >= WATCHES_MAX {
            return Err(ControlError::unavailable("too many traces are running"));
        }
        let vxlan_port = self.settings.vxlan_port;
        let start = |(endpoint, role)| {
            let flows = flows.clone();
            async move {
                let (namespace, _) = self.namespace_of(endpoint).await.ok()?;
                let start = move || Observer::start(namespace, flows, role, vxlan_port);
                let started = spawn_blocking(start).await.ok()?;
                let started =
                    started.inspect_err(|error| tracing::debug!(%error, "cannot capture"));
                Some((endpoint, started.ok()?))
            }
        };
        let places = endpoints.into_iter().map(|(id, role)| (Some(id), role)).chain([(None, host)]);
        let observers = join_all(places.map(start)).await.into_iter().flatten().collect();
        locked(&self.watches.0).insert(id, (Instant::now(), observers));
        Ok(())
    }

    /// Ends a watch, and returns its observations.
    pub(in crate::diagnostics) async fn finish_watch(&self, id: u64) -> Answer<Observations> {
        let watch = locked(&self.watches.0).remove(&id);
        let (_, observers) =
            watch.ok_or_else(|| ControlError::not_found("the watch has expired"))?;
        let finish = |(endpoint, observer): (_, Observer)| {
            spawn_blocking(move || (endpoint, observer.finish()))
        };
        let mut all = Observations::default();
        for (endpoint, seen) in
            join_all(observers.into_iter().map(finish)).await.into_iter().flatten()
        {
            match endpoint {
                Some(endpoint) => all.endpoints.push((endpoint, seen)),
                None => all.host = Some(seen),
            }
        }
        Ok(all)
    }
}
