//! Creates the daemon's components, and gives each one the handles that it uses.
//!
//! Only `app` and `compat` may use this module. A component receives its dependencies when it is
//! created, and cannot look up others later.

use std::sync::{Arc, Weak};
use std::time::{Instant, UNIX_EPOCH};

use tokio::sync::watch;
use weft_agent_client::config;
use weft_agent_diagnostics::tunnels::Tunnels;

use crate::app::api::Handlers;
use crate::app::dispatch::EventRouter;
use crate::app::operations::Operations;
use crate::app::restore::Restorer;
use crate::cluster::Cluster;
use crate::control::Answer;
use crate::control::metrics::Calls;
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::core::subscriptions::Subscriptions;
use crate::diagnostics::{
    Doctor, EngineWaiter, Events, HostPaths, Listings, Metrics, Monitor, Prober, Tracer,
    TrafficMeter,
};
use crate::docker::{Handles, Plugin};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::drivers::registry::Registry;
use crate::drivers::third_party::ThirdParty;
use crate::endpoints::Endpoints;
use crate::endpoints::attachments::Attachments;
use crate::endpoints::dns_state::DnsState;
use crate::endpoints::docker::{EngineEndpoints, Holds};
use crate::engine::EngineState;
use crate::host::{HostRouting, Uplink, WireGuard};
use crate::networks::Networks;
use crate::networks::addresses::Addresses;
use crate::networks::tables::Tables;
use crate::peer_calls::PeerCalls;
use crate::policies::enforcer::Enforcer;
use crate::policies::{Policies, Surveys};
use crate::runtime::journal::Journal;
use crate::runtime::locks::ResourceLocks;
use crate::runtime::supervisor::{RequestTasks, TaskFailures};
use crate::services::access::{AccessSync, HostAccess};
use crate::services::discovery::Services;

pub use crate::app::restore::RestoreOutcome;
pub use crate::runtime::settings::Settings;

/// The components that manage this node's cluster membership, networks and endpoints.
#[derive(Debug)]
pub struct Controller {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) journal: Journal,
    pub(crate) tasks: RequestTasks,
    pub(crate) failures: Arc<TaskFailures>,
    pub(crate) calls: Arc<Calls>,
    /// Signals any change that may affect exposed networks, published services or policies: of
    /// their records, of members, of endpoints or of container labels.
    pub(crate) access_changes: watch::Sender<()>,
    pub(crate) dns: Arc<DnsState>,
    pub(crate) engine: EngineState,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) third_party: Arc<ThirdParty>,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) uplink: Arc<Uplink>,
    pub(crate) routing: Arc<HostRouting>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) networks: Arc<Networks>,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) attachments: Arc<Attachments>,
    pub(crate) engine_endpoints: Arc<EngineEndpoints>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) services: Arc<Services>,
    pub(crate) restorer: Arc<Restorer>,
    pub(crate) operations: Arc<Operations>,
    pub(crate) events: Arc<EventRouter>,
}

impl Controller {
    /// Creates the controller without restoring any state; see [`Controller::restore`].
    pub fn new(
        settings: Settings,
        core: CoreHandle,
        registry: Arc<Registry>,
        overlay: OverlayDriver,
        now: Instant,
    ) -> Self {
        let settings = Arc::new(settings);
        let journal = settings.journal.clone();
        let tasks = RequestTasks::default();
        let locks = ResourceLocks::default();
        let calls = Arc::new(Calls::default());
        let access_changes = watch::Sender::default();
        let dns = Arc::new(DnsState::default());
        let engine = EngineState::default();
        let enforcer = Arc::new(Enforcer::new(
            core.clone(),
            overlay.clone(),
            journal.clone(),
            engine.clone(),
            &settings.run_dir,
        ));
        let third_party = Arc::new(ThirdParty::new(core.clone(), registry.clone(), tasks.clone()));
        let definitions = Arc::new(Definitions::new(core.clone()));
        let addresses = Arc::new(Addresses::new(core.clone()));
        let subscriptions = Arc::new(Subscriptions::new(core.clone()));
        let uplink = Arc::new(Uplink::new(core.clone(), settings.clone(), overlay.clone()));
        let routing = Arc::new(HostRouting::new(core.clone(), definitions.clone()));
        let wireguard = Arc::new(WireGuard::new(core.clone(), settings.clone(), overlay.clone()));
        let cluster = Arc::new(Cluster::new(
            core.clone(),
            settings.clone(),
            overlay.clone(),
            definitions.clone(),
            now,
        ));
        let networks = Arc::new(Networks::new(
            core.clone(),
            settings.clone(),
            third_party.clone(),
            definitions.clone(),
            uplink.clone(),
            routing.clone(),
            wireguard.clone(),
        ));
        let endpoints = Arc::new(Endpoints::new(
            core.clone(),
            locks.clone(),
            dns.clone(),
            enforcer.clone(),
            third_party.clone(),
            definitions.clone(),
        ));
        let attachments = Arc::new(Attachments::new(
            core.clone(),
            settings.clone(),
            locks.clone(),
            definitions.clone(),
            wireguard.clone(),
            networks.clone(),
            endpoints.clone(),
        ));
        let engine_endpoints = Arc::new(EngineEndpoints::new(
            core.clone(),
            journal.clone(),
            engine.clone(),
            enforcer.clone(),
        ));
        let holds =
            Arc::new(Holds::new(core.clone(), definitions.clone(), engine_endpoints.clone()));
        let tables = Arc::new(Tables::new(
            core.clone(),
            registry.clone(),
            tasks.clone(),
            definitions.clone(),
            subscriptions.clone(),
        ));
        let services = Arc::new(Services::new(
            core.clone(),
            journal.clone(),
            definitions.clone(),
            addresses.clone(),
        ));
        let restorer = Arc::new(Restorer {
            core: core.clone(),
            settings: settings.clone(),
            overlay: overlay.clone(),
            tasks: tasks.clone(),
            third_party: third_party.clone(),
            routing: routing.clone(),
            wireguard: wireguard.clone(),
            attachments: attachments.clone(),
        });
        let operations = Arc::new(Operations {
            core: core.clone(),
            overlay: overlay.clone(),
            journal: journal.clone(),
            access_changes: access_changes.clone(),
            dns: dns.clone(),
            engine: engine.clone(),
            enforcer: enforcer.clone(),
            third_party: third_party.clone(),
            subscriptions: subscriptions.clone(),
            uplink: uplink.clone(),
        });
        let events = Arc::new(EventRouter {
            core: core.clone(),
            registry: registry.clone(),
            journal: journal.clone(),
            tasks: tasks.clone(),
            access_changes: access_changes.clone(),
            dns: dns.clone(),
            third_party: third_party.clone(),
            definitions: definitions.clone(),
            addresses: addresses.clone(),
            subscriptions: subscriptions.clone(),
            wireguard: wireguard.clone(),
            restorer: restorer.clone(),
        });
        Self {
            core,
            settings,
            overlay,
            journal,
            tasks,
            failures: Arc::default(),
            calls,
            access_changes,
            dns,
            engine,
            enforcer,
            third_party,
            definitions,
            addresses,
            uplink,
            routing,
            wireguard,
            cluster,
            networks,
            endpoints,
            attachments,
            engine_endpoints,
            holds,
            tables,
            services,
            restorer,
            operations,
            events,
        }
    }

    /// Restores the endpoints of the previous run, with their networks, addresses and sandboxes.
    /// Existing kernel state is adopted unchanged.
    ///
    /// # Errors
    /// The state file cannot be decoded, or the agent is stopping.
    pub async fn restore(&self) -> Answer<RestoreOutcome> {
        self.restorer.restore().await
    }

    /// Enables reconciliation of the data path. Call this once the restore is complete.
    pub async fn begin_reconciling(&self) {
        self.overlay.set_restored().await;
    }

    pub(crate) fn new_plugin(&self, config: &config::Docker) -> Arc<Plugin> {
        let handles = Handles {
            core: self.core.clone(),
            journal: self.journal.clone(),
            tasks: self.tasks.clone(),
            calls: self.calls.clone(),
            access_changes: self.access_changes.clone(),
            dns: self.dns.clone(),
            definitions: self.definitions.clone(),
            addresses: self.addresses.clone(),
            routing: self.routing.clone(),
            networks: self.networks.clone(),
            engine_endpoints: self.engine_endpoints.clone(),
            holds: self.holds.clone(),
            engine_state: self.engine.clone(),
        };
        Plugin::with_handles(handles, config)
    }

    /// Creates the components that serve the control API and the requests of peers.
    pub(crate) fn new_handlers(&self, docker: Option<Arc<Plugin>>) -> Arc<Handlers> {
        Arc::new_cyclic(|this: &Weak<Handlers>| {
            let peers = PeerCalls::new(self.core.clone(), self.tasks.clone(), this.clone());
            self.handlers_with(Arc::new(peers), docker)
        })
    }

    fn handlers_with(&self, peers: Arc<PeerCalls>, docker: Option<Arc<Plugin>>) -> Handlers {
        let surveys = Arc::new(Surveys {
            core: self.core.clone(),
            overlay: self.overlay.clone(),
            enforcer: self.enforcer.clone(),
            peers: peers.clone(),
        });
        let listings = Arc::new(Listings {
            core: self.core.clone(),
            definitions: self.definitions.clone(),
            enforcer: self.enforcer.clone(),
            peers: peers.clone(),
            surveys: surveys.clone(),
        });
        let events = Arc::new(Events {
            core: self.core.clone(),
            journal: self.journal.clone(),
            tasks: self.tasks.clone(),
            peers: peers.clone(),
            subscribers: Default::default(),
        });
        let traffic = Arc::new(TrafficMeter {
            core: self.core.clone(),
            settings: self.settings.clone(),
            overlay: self.overlay.clone(),
            wireguard: self.wireguard.clone(),
            tasks: self.tasks.clone(),
            peers: peers.clone(),
            waiters: Default::default(),
        });
        let prober = Arc::new(Prober {
            core: self.core.clone(),
            uplink: self.uplink.clone(),
            cluster: self.cluster.clone(),
            networks: self.networks.clone(),
            peers: peers.clone(),
            tunnels: Tunnels::new(self.settings.local_address, self.settings.vxlan_port),
            started_at: UNIX_EPOCH.elapsed().unwrap_or_default(),
        });
        let monitor = Arc::new(Monitor {
            core: self.core.clone(),
            settings: self.settings.clone(),
            overlay: self.overlay.clone(),
            wireguard: self.wireguard.clone(),
            prober: prober.clone(),
            results: Default::default(),
        });
        let engine = docker.as_ref().map(|plugin| plugin.engine.clone());
        let doctor = Arc::new(Doctor {
            core: self.core.clone(),
            settings: self.settings.clone(),
            overlay: self.overlay.clone(),
            dns: self.dns.clone(),
            engine: self.engine.clone(),
            definitions: self.definitions.clone(),
            uplink: self.uplink.clone(),
            wireguard: self.wireguard.clone(),
            cluster: self.cluster.clone(),
            networks: self.networks.clone(),
            services: self.services.clone(),
            docker: docker.clone(),
            peers: peers.clone(),
            prober: prober.clone(),
            monitor: monitor.clone(),
            surveys: surveys.clone(),
            failures: self.failures.clone(),
            host_paths: Arc::new(HostPaths::new(engine.clone())),
            stalls: Default::default(),
        });
        let tracer = Arc::new(Tracer {
            core: self.core.clone(),
            settings: self.settings.clone(),
            overlay: self.overlay.clone(),
            dns: self.dns.clone(),
            enforcer: self.enforcer.clone(),
            uplink: self.uplink.clone(),
            wireguard: self.wireguard.clone(),
            cluster: self.cluster.clone(),
            endpoints: self.endpoints.clone(),
            peers: peers.clone(),
            prober: prober.clone(),
            listings: listings.clone(),
            surveys: surveys.clone(),
            host_paths: doctor.host_paths.clone(),
            watches: Default::default(),
            engine,
        });
        let metrics = Arc::new(Metrics {
            core: self.core.clone(),
            overlay: self.overlay.clone(),
            failures: self.failures.clone(),
            calls: self.calls.clone(),
            cluster: self.cluster.clone(),
            wireguard: self.wireguard.clone(),
            prober: prober.clone(),
            traffic: traffic.clone(),
            monitor,
        });
        let sync = Arc::new(AccessSync {
            core: self.core.clone(),
            settings: self.settings.clone(),
            overlay: self.overlay.clone(),
            engine: self.engine.clone(),
            access_changes: self.access_changes.clone(),
            state: Default::default(),
        });
        let access = Arc::new(HostAccess {
            core: self.core.clone(),
            settings: self.settings.clone(),
            journal: self.journal.clone(),
            engine: self.engine.clone(),
            definitions: self.definitions.clone(),
            services: self.services.clone(),
            peers: peers.clone(),
            sync,
            publishing: Default::default(),
        });
        let policies = Arc::new(Policies {
            core: self.core.clone(),
            settings: self.settings.clone(),
            access_changes: self.access_changes.clone(),
            enforcer: self.enforcer.clone(),
            definitions: self.definitions.clone(),
            surveys,
            editing: Default::default(),
        });
        let engines = EngineWaiter {
            core: self.core.clone(),
            settings: self.settings.clone(),
            docker: docker.clone(),
            peers: peers.clone(),
        };
        Handlers {
            core: self.core.clone(),
            tasks: self.tasks.clone(),
            failures: self.failures.clone(),
            calls: self.calls.clone(),
            definitions: self.definitions.clone(),
            routing: self.routing.clone(),
            wireguard: self.wireguard.clone(),
            cluster: self.cluster.clone(),
            networks: self.networks.clone(),
            endpoints: self.endpoints.clone(),
            attachments: self.attachments.clone(),
            holds: self.holds.clone(),
            tables: self.tables.clone(),
            services: self.services.clone(),
            overlay: self.overlay.clone(),
            enforcer: self.enforcer.clone(),
            peers,
            access,
            policies,
            listings,
            events,
            traffic,
            prober,
            doctor,
            tracer,
            metrics,
            engines,
            docker,
        }
    }
}
