//! Creates the daemon's components, and gives each one the handles that it uses.
//!
//! Only `app` may use this module. A component receives its dependencies when it is
//! created, and cannot look up others later.

use std::sync::{Arc, Weak};
use std::time::{Instant, UNIX_EPOCH};

use tokio::sync::watch;
use weft_agent_client::config;
use weft_agent_docker::engine::ImageTrust;
use weft_agent_prober::tunnels::Tunnels;

use crate::app::api::Handlers;
use crate::app::dispatch::EventRouter;
use crate::app::operations::Operations;
use crate::app::restore::Restorer;
use crate::cluster::Cluster;
use crate::cluster::mesh::Mesh;
use crate::control::metrics::Calls;
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::core::subscriptions::Subscriptions;
use crate::diagnostics::{
    Doctor, EngineWaiter, Events, HostPaths, Listings, Metrics, Monitor, Outcomes, Prober, Tracer,
    TrafficMeter,
};
use crate::docker::{Handles, Plugin};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::drivers::registry::Registry;
use crate::drivers::third_party::ThirdParty;
use crate::endpoints::Endpoints;
use crate::endpoints::attachments::Attachments;
use crate::endpoints::default_routes::DefaultRoutes;
use crate::endpoints::dns_state::DnsState;
use crate::endpoints::docker::{EngineEndpoints, Holds};
use crate::engine::EngineState;
use crate::failover::Failover;
use crate::host::{HostRouting, TunnelPaths, Uplink, WireGuard};
use crate::networks::Networks;
use crate::networks::addresses::Addresses;
use crate::networks::tables::Tables;
use crate::peer_calls::PeerCalls;
use crate::policies::enforcer::Enforcer;
use crate::policies::{Policies, Surveys};
use crate::runtime::cloned::cloned;
use crate::runtime::journal::Journal;
use crate::runtime::locks::ResourceLocks;
use crate::runtime::supervisor::{RequestTasks, TaskFailures};
use crate::services::access::{AccessSync, HostAccess, OwnPorts};
use crate::services::discovery::Services;

pub use crate::app::restore::RestoreOutcome;
pub use crate::runtime::settings::Settings;

/// The components that manage this node's cluster membership, networks and endpoints.
#[derive(Debug)]
pub struct Controller {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) own_ports: OwnPorts,
    /// The setting `accept_firewall_blocks`.
    pub(crate) accept_firewall_blocks: bool,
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
        let own_ports = OwnPorts::new(&settings);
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
        let routing =
            Arc::new(cloned!(HostRouting { core, definitions; is_outdated: false.into() }));
        let paths = Arc::new(cloned!(TunnelPaths {
            core, settings, overlay;
            selection: Default::default(), wake: Default::default()
        }));
        let wireguard = Arc::new(cloned!(WireGuard {
            core, settings, overlay, paths;
            support: Default::default(), peers_changed: Default::default(),
            lacks_device: Default::default()
        }));
        let mesh = Arc::new(cloned!(Mesh { core, wireguard; }));
        let cluster = Arc::new(cloned!(Cluster {
            core, settings, overlay, definitions, wireguard, mesh;
            started: now, evicting: Default::default(), redeeming: Default::default(),
            testing_join: Default::default()
        }));
        let networks = Arc::new(cloned!(Networks {
            core, settings, third_party, definitions, uplink, routing, wireguard;
        }));
        let default_routes = Arc::new(cloned!(DefaultRoutes {
            core, journal, locks, overlay, enforcer, access_changes;
        }));
        let endpoints = Arc::new(cloned!(Endpoints {
            core, locks, dns, enforcer, third_party, definitions, default_routes;
        }));
        let attachments = Arc::new(cloned!(Attachments {
            core, settings, locks, definitions, wireguard, networks, endpoints;
        }));
        let engine_endpoints =
            Arc::new(cloned!(EngineEndpoints { core, journal, engine, enforcer, overlay }));
        let holds = Arc::new(cloned!(Holds { core, definitions, engine_endpoints }));
        let tables =
            Arc::new(cloned!(Tables { core, registry, tasks, definitions, subscriptions }));
        let services = Arc::new(cloned!(Services {
            core, journal, definitions, addresses;
            label_checks: Default::default(), health_check_findings: Default::default()
        }));
        let restorer = Arc::new(cloned!(Restorer {
            core, settings, overlay, tasks, third_party, routing, wireguard, attachments;
        }));
        let operations = Arc::new(cloned!(Operations {
            core, overlay, journal, access_changes, dns, engine, enforcer, third_party,
            subscriptions, uplink;
        }));
        let events = Arc::new(cloned!(EventRouter {
            core, registry, journal, tasks, access_changes, dns, third_party, definitions,
            addresses, subscriptions, wireguard, restorer;
        }));
        Self {
            core,
            settings,
            accept_firewall_blocks: false,
            own_ports,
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
    pub async fn restore(&self) -> crate::control::Answer<RestoreOutcome> {
        self.restorer.restore().await
    }

    /// Enables reconciliation of the data path. Call this once the restore is complete.
    pub async fn begin_reconciling(&self) {
        self.overlay.set_restored().await;
    }

    pub(crate) fn new_plugin(&self, config: &config::Docker, trust: ImageTrust) -> Arc<Plugin> {
        let handles = cloned!(self => Handles {
            core, journal, tasks, calls, access_changes, dns, definitions, addresses, routing,
            networks, engine_endpoints, holds, services;
            engine_state: self.engine.clone(), data_dir: self.settings.data_dir.clone()
        });
        Plugin::with_handles(handles, config, trust)
    }

    /// Creates the components that serve the control API and the requests of peers.
    pub(crate) fn new_handlers(&self, docker: Option<Arc<Plugin>>) -> Arc<Handlers> {
        Arc::new_cyclic(|this: &Weak<Handlers>| {
            let peers = PeerCalls::new(self.core.clone(), self.tasks.clone(), this.clone());
            self.handlers_with(Arc::new(peers), docker)
        })
    }

    fn handlers_with(&self, peers: Arc<PeerCalls>, docker: Option<Arc<Plugin>>) -> Handlers {
        let surveys = Arc::new(cloned!(self => Surveys {
            core, overlay, enforcer;
            peers: peers.clone()
        }));
        let listings = Arc::new(cloned!(self => Listings {
            core, definitions, enforcer;
            peers: peers.clone(), surveys: surveys.clone()
        }));
        let events = Arc::new(cloned!(self => Events {
            core, journal, tasks;
            peers: peers.clone(), subscribers: Default::default()
        }));
        let traffic = Arc::new(cloned!(self => TrafficMeter {
            core, settings, overlay, wireguard, tasks;
            peers: peers.clone(), waiters: Default::default()
        }));
        let tunnels = Tunnels::new(self.settings.local_address, self.settings.vxlan_port)
            .with_reserved_port(self.settings.reserved_port);
        let tunnels = Arc::new(tunnels.with_pins(self.settings.run_dir.join("netns")));
        let failover = Arc::new(cloned!(self => Failover {
            core, overlay, settings;
            tunnels: tunnels.clone(), paths: self.wireguard.paths.clone()
        }));
        let prober = Arc::new(cloned!(self => Prober {
            core, overlay, uplink, cluster, wireguard;
            peers: peers.clone(), tunnels,
            started_at: UNIX_EPOCH.elapsed().unwrap_or_default()
        }));
        let monitor = Arc::new(cloned!(self => Monitor {
            core, settings;
            prober: prober.clone(), results: Default::default()
        }));
        let outcomes = Arc::new(cloned!(self => Outcomes {
            core, settings, dns, engine, enforcer;
            peers: peers.clone(), state: Default::default()
        }));
        let engine = docker.as_ref().map(|plugin| plugin.engine.clone());
        let doctor = Arc::new(cloned!(self => Doctor {
            core, settings, overlay, dns, engine, definitions, uplink, cluster, networks,
            services, failures, own_ports;
            new_ports: Default::default(),
            docker: docker.clone(), peers: peers.clone(), prober: prober.clone(),
            monitor: monitor.clone(), surveys: surveys.clone(), outcomes: outcomes.clone(),
            host_paths: Arc::new(HostPaths::new(engine.clone(), self.accept_firewall_blocks)),
            listings: listings.clone(), idle_services: Default::default(),
            stalls: Default::default()
        }));
        let tracer = Arc::new(cloned!(self => Tracer {
            core, settings, overlay, dns, enforcer, uplink, wireguard, cluster, endpoints;
            peers: peers.clone(), prober: prober.clone(), listings: listings.clone(),
            surveys: surveys.clone(), host_paths: doctor.host_paths.clone(),
            watches: Default::default(), outcomes: outcomes.clone(), engine
        }));
        let metrics = Arc::new(cloned!(self => Metrics {
            core, overlay, failures, calls, cluster, wireguard;
            prober: prober.clone(), traffic: traffic.clone(), outcomes, monitor
        }));
        let sync = Arc::new(cloned!(self => AccessSync {
            core, settings, own_ports, overlay, engine, access_changes;
            state: Default::default(), new_ports: doctor.new_ports.clone()
        }));
        let access = Arc::new(cloned!(self => HostAccess {
            core, settings, journal, engine, definitions, services;
            peers: peers.clone(), sync, publishing: Default::default()
        }));
        let policies = Arc::new(cloned!(self => Policies {
            core, settings, access_changes, enforcer, definitions;
            surveys, editing: Default::default()
        }));
        let engines = cloned!(self => EngineWaiter {
            core, settings;
            docker: docker.clone(), peers: peers.clone()
        });
        cloned!(self => Handlers {
            core, tasks, failures, calls, definitions, routing, wireguard, cluster, networks,
            endpoints, attachments, holds, tables, services, overlay, enforcer;
            peers, access, policies, listings, events, traffic, prober, doctor, tracer, metrics,
            engines, docker, failover
        })
    }
}
