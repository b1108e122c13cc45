//! The daemon's lifecycle: binds its sockets, runs its tasks, and stops them in order.

pub(crate) mod api;
pub mod controller;
pub(crate) mod dispatch;
mod gossip;
pub(crate) mod operations;
mod pools;
pub(crate) mod restore;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, TryFutureExt};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use weft_agent_client::config::{Config, MetricsAt, StartUp};
use weft_agent_client::docker_names::relay_socket;
use weft_agent_client::exit_reason::ExitReason;
use weft_agent_client::failure::Failure;
use weft_agent_client::runtime_info::{self, RuntimeInfo};
use weft_agent_client::views::{Severity, Topic};
use weft_api::control::ErrorKind;
use weft_api::driver::{Capability, Driver, DriverCallback, Scope};
use weft_api::ipam::Registerer;
use weft_datapath::executor::Executor;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::programs::fast_path::LocalVtep;
use weft_datapath::routing::uplink;
use weft_planner::{Host, Planner};

use crate::app::api::Handlers;
use crate::app::controller::Controller;
use crate::app::restore::RestoreOutcome;
use crate::cluster::bootstrap::{Bootstrap, redial_seeds, start_up};
use crate::control::{Server, ServerLimits};
use crate::core::catalog::CatalogHandle;
use crate::core::gossip::streams::{self, SharedSecrets};
use crate::core::store::Store;
use crate::core::{Channels, Core, CoreEvent, Inputs, Task};
use crate::core::{mesh, quorum, release_check, state_guard, wireguard_port};
use crate::diagnostics::MetricsServer;
use crate::docker::swarm_gossip::SwarmGossipGuard;
use crate::docker::{Plugin, PluginServer};
use crate::drivers::ipam_driver::{self, WeftIpam};
use crate::drivers::overlay_driver::{OverlayDriver, OverlayTask, Vanished};
use crate::drivers::plugins::{PluginTimeouts, Plugins};
use crate::drivers::registry::Registry;
use crate::host::encryption::EncryptionTasks;
use crate::host::startup::{self, Membership};
use crate::host::vxlan_guard::VxlanGuard;
use crate::networks::addresses::{Addresses, LINGERING_S_MAX};
use crate::runtime::cloned::cloned;
use crate::runtime::journal::{Journal, JournalWriter};
use crate::runtime::migrations;
use crate::runtime::readiness::Readiness;
use crate::runtime::supervisor::{Supervisor, TaskGroup};
use crate::services::access::{HostAccess, follow_labels};
use crate::services::discovery::{Balancing, DnsSync, HealthChecker, reset_standby_connections};

/// Maximum number of incoming streams queued for the core.
const INCOMING_QUEUED_MAX: usize = 64;
/// The uplink's assumed MTU while no interface has this node's address.
const ETHERNET_MTU: u32 = 1500;
/// Maximum number of queued notifications about vanished sandboxes.
const VANISHED_QUEUED_MAX: usize = 256;
/// Interval at which the kernel state is compared with the desired state and repaired.
const RECONCILE_EVERY: Duration = Duration::from_secs(5);

/// Runs the agent until `stop` is cancelled. See [`App::run`].
///
/// An `async fn` would be compiled in the calling crate, together with everything that it awaits.
pub fn serve(config: Config, stop: CancellationToken) -> BoxFuture<'static, Result<(), Failure>> {
    Box::pin(async move {
        let app = App::bind(config).await?;
        app.run(stop).await.map_err(state_guard::failure)
    })
}

/// An agent whose sockets are bound but whose tasks have not started.
#[derive(Debug)]
pub struct App {
    config: Config,
    core: Core,
    catalog: CatalogHandle,
    inputs: Inputs,
    listener: TcpListener,
    secrets: SharedSecrets,
    incoming: mpsc::Sender<streams::Incoming>,
    server: Server,
    controller: Controller,
    events: mpsc::Receiver<Vec<CoreEvent>>,
    vanished: mpsc::Receiver<Vanished>,
    operations: mpsc::UnboundedReceiver<Task>,
    overlay: OverlayTask,
    journal_writer: JournalWriter,
    docker: Option<(PluginServer, Arc<Plugin>)>,
    metrics: Option<MetricsServer>,
    readiness: Readiness,
    guard: VxlanGuard,
    health: HealthChecker,
}

impl App {
    /// Opens the state file, binds the sockets and creates the components.
    ///
    /// # Errors
    /// A start-up step failed. The error includes a hint, and no socket stays bound.
    pub async fn bind(config: Config) -> Result<Self, Failure> {
        if !nix::unistd::geteuid().is_root() {
            return Err(Failure::failed("the agent needs root to create namespaces and devices")
                .with_hint("run it with sudo or as a system service"));
        }
        let readiness = Readiness::starting();
        raise_limits();
        make_directory(&config.data_dir, 0o700)?;
        make_directory(&config.run_dir, 0o755)?;
        let server = Server::bind(&config.socket, ServerLimits::default())?;
        runtime_info::set_restart_marker(&config.socket);
        let plugin_server =
            config.docker.as_ref().map(|docker| PluginServer::bind(&docker.socket)).transpose()?;
        let metrics = match &config.metrics {
            Some(at) => Some(match (MetricsServer::bind(at).await, at) {
                // Containers must not wait for the metrics address, which may never arrive.
                (Err(cause), MetricsAt::Address(at)) if startup::is_member(&config)? => {
                    tracing::warn!(%cause, "starting without metrics; retrying");
                    MetricsServer::Unbound(*at)
                }
                (bound, _) => bound?,
            }),
            None => None,
        };
        mesh::check_host_address(config.advertise)?;
        let runtime = describe(&config);
        runtime.save(&config.socket);
        let store = state_guard::open(&runtime.state, &config.data_dir, &config.run_dir)?;
        let mut settings = crate::core::Settings {
            name: config.name.clone(),
            advertise: config.advertise_addr(),
            rest: config.rest,
        };
        let refusal = release_check::check_upgrade(&store, &settings, config.local_address)
            .await
            .map_err(|error| state_guard::load_failure(error, &config.data_dir))?;
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        let start = mesh::start_address(&store, &settings, config.mesh)
            .map_err(|error| state_guard::load_failure(error, &config.data_dir))?;
        settings.advertise = start.advertise;
        let (udp, listener) = startup::bind_gossip(&config).await?;
        let uplink_mtu = uplink_mtu(&config, &store).await?;
        let secrets = SharedSecrets::default();
        let (incoming, taken) = mpsc::channel(INCOMING_QUEUED_MAX);
        let now = Instant::now();
        let (mut core, inputs, Channels { handle, events, operations }) =
            Core::open(settings, store, udp, secrets.clone(), taken, now)
                .map_err(|error| state_guard::load_failure(error, &config.data_dir))?;
        core.send_from(config.local_address);
        wireguard_port::configure(&mut core, &config);
        mesh::configure(&mut core, mesh::Options::new(&config, incoming.clone()), start);
        let catalog = core.open_catalog(&config.run_dir, now);
        let planner = Planner::new(Host {
            node: core.local.identity.as_ref().map(|own| own.node).unwrap_or_default(),
            vtep: core.local.settings.advertise.ip(),
            vxlan_port: config.vxlan_port,
            uplink_mtu,
        })
        .behind_translation(config.local_address);
        let mut executor = Executor::new(&config.run_dir).map_err(|error| {
            Failure::failed(format!(
                "cannot set up run directory `{}`: {error}",
                config.run_dir.display()
            ))
            .with_hint("run `weft doctor` to check for missing kernel features")
        })?;
        executor.set_engine_socket(config.docker.as_ref().map(|docker| docker.engine.clone()));
        executor
            .filters_mut()
            .set_capacities(migrations::capacities(&config.limits, &config.data_dir));
        let shortcut = config
            .shortcut
            .then_some(LocalVtep { address: config.local_address, port: config.vxlan_port });
        if let Err(error) = executor.start_fast_path(shortcut).await {
            tracing::info!(%error, "eBPF fast path unavailable; using the bridge path");
        }
        let (report, vanished) = mpsc::channel(VANISHED_QUEUED_MAX);
        let (driver, overlay) = OverlayDriver::new(planner, executor, RECONCILE_EVERY, report);
        let (journal, journal_writer) = Journal::new(&config.data_dir, &config.name);
        let mut overlay = overlay.with_journal(journal.clone());
        let declared = quorum::Declared {
            forget_after_seconds: config.forget_after_seconds,
            has_engine: config.docker.is_some(),
            vxlan_port: config.vxlan_port,
        };
        quorum::configure(&mut core, declared, journal.clone(), now);
        let own = std::iter::once(&config.socket)
            .chain(config.docker.as_ref().map(|docker| &docker.socket));
        let plugins =
            Plugins::new(config.plugins.clone(), own.cloned().collect(), PluginTimeouts::default());
        let registry = Arc::new(Registry::with_plugins(plugins));
        register(&registry, driver.clone(), WeftIpam::new(handle.clone()))?;
        let guard = VxlanGuard {
            core: handle.clone(),
            overlay: driver.clone(),
            is_members_only: config.vxlan_members_only,
        };
        let mut controller = Controller::new(
            crate::runtime::settings::Settings {
                name: config.name.clone(),
                advertise: config.advertise_addr(),
                local_address: config.local_address,
                pools: pools::cluster_pools(&config.pools)?,
                vxlan_port: config.vxlan_port,
                reserved_port: core.local.wireguard_port.reserved(),
                encrypted: config.encrypted,
                accept_plaintext: config.accept_plaintext,
                uplink_mtu,
                data_dir: config.data_dir.clone(),
                run_dir: config.run_dir.clone(),
                socket: config.socket.clone(),
                names: config.names.clone(),
                docker: config.docker.clone(),
                journal,
            },
            handle,
            registry,
            driver,
            now,
        );
        overlay.engine = controller.engine.clone();
        if let Some(MetricsAt::Address(at)) = &config.metrics {
            controller.own_ports.metrics = Some(*at);
        }
        controller.accept_firewall_blocks = config.accept_firewall_blocks;
        controller.enforcer.inherit(&catalog).await;
        let trust = migrations::image_trust(config.trust_image_labels, &config.data_dir);
        let docker = config
            .docker
            .as_ref()
            .zip(plugin_server)
            .map(|(docker, server)| (server, controller.new_plugin(docker, trust)));
        let health = cloned!(controller => HealthChecker {
            core, engine, services; connect_interval: config.health_connect_interval
        });
        Ok(Self {
            config,
            core,
            catalog,
            inputs,
            listener,
            secrets,
            incoming,
            server,
            controller,
            events,
            vanished,
            operations,
            overlay,
            journal_writer,
            docker,
            metrics,
            readiness,
            guard,
            health,
        })
    }

    /// Runs until `stop` is cancelled or an essential task fails. After `weft join` has readmitted
    /// a node that was locked out, the agent cancels `stop` and fails, to be started again.
    ///
    /// On shutdown, the servers stop accepting calls and finish those in progress. The core then
    /// flushes its state and notifies its peers. The data path is left unchanged.
    ///
    /// # Errors
    /// The state could not be written to disk, or a task ended that cannot be restarted.
    pub async fn run(self, stop: CancellationToken) -> anyhow::Result<()> {
        let (config, controller) = (self.config, self.controller);
        let own_file = config.own_file().map(ToOwned::to_owned);
        let plugin = self.docker.as_ref().map(|(_, plugin)| plugin.clone());
        let api = controller.new_handlers(plugin);
        let Controller { events, operations, cluster, .. } = &controller;
        let core = |stop| self.core.run(self.inputs, stop).err_into();
        let mut tasks =
            Supervisor::start(controller.tasks.clone(), controller.failures.clone(), core);
        tasks.data_path.essential("overlay", |stop| self.overlay.run(stop));
        tasks.journal.essential("journal", |stop| self.journal_writer.run(stop));
        let background = &mut tasks.background;
        background.essential("events", |stop| events.clone().run(self.events, self.vanished, stop));
        background.essential("operations", |_| operations.clone().run(self.operations));
        gossip::start(&api, (self.listener, self.secrets, self.incoming), background);
        let (started, starting) = watch::channel(false);
        let control = api.routes();
        tasks.servers.essential("control API", |stop| self.server.run(control, starting, stop));
        // No VXLAN device may receive packets before its port is guarded.
        self.guard.update().await;
        if let Err(error) = restore(&controller).await {
            // Abort the start. Otherwise the reconciler would treat the endpoints that were not
            // restored as orphans, and delete their devices.
            tasks.abort().await;
            anyhow::bail!("cannot restore endpoints: {error}");
        }
        tasks.background.supervise("VXLAN guard", &self.guard, |this, _| this.maintain());
        start_diagnostics(
            &api,
            self.catalog.clone(),
            config.observe_connections,
            &mut tasks.background,
        );
        start_access(&api.access, self.catalog.clone(), &mut tasks.background).await;
        start_maintenance(&controller, self.catalog.clone(), &mut tasks.background).await;
        started.send_replace(true);
        ExitReason::forget(&config.socket);
        runtime_info::clear_restart_marker(&config.socket);
        if let Some(metrics) = self.metrics {
            tasks.servers.essential("metrics", |stop| metrics.run(api.metrics.clone(), stop));
        }
        start_discovery(
            &controller,
            self.catalog,
            config.observe_connections,
            &mut tasks.background,
        );
        tasks.background.supervise("health checks", &Arc::new(self.health), |this, _| this.run());
        let engine = self.docker.as_ref().map(|(_, plugin)| plugin.engine.clone());
        let parts = (controller.attachments.clone(), engine, controller.access_changes.clone());
        tasks.background.supervise("Nomad allocations", &parts, |(this, engine, changes), _| {
            this.follow_allocations(engine, changes.subscribe())
        });
        let discovered = start_docker(self.docker, &config.start_up, &controller, &mut tasks).await;
        let found = Bootstrap { configured: config.start_up, port: config.port, discovered };
        if matches!(found.configured, StartUp::Join { .. }) {
            let found = found.clone();
            let redial = move |this, _| redial_seeds(this, found.clone());
            tasks.background.supervise("seeds", cluster, redial);
        }
        tasks.background.once("start-up", |stop| start_up(cluster.clone(), found, stop));
        wireguard_port::store_for_rollback(&controller.core, own_file.as_deref()).await;
        self.readiness.ready();
        tracing::info!(name = config.name, "agent ready");
        let note = |text| {
            controller.journal.record((Severity::Info, Topic::Agent), None, "the agent", text)
        };
        note("started");
        let readmission =
            controller.core.wait_for_snapshot(Duration::MAX, |it| it.local.needs_restart);
        let needs_restart = tokio::select! {
            () = tasks.wait(&stop) => false,
            Ok(true) = readmission => {
                stop.cancel();
                true
            }
        };
        tracing::info!("agent stopping");
        note("is stopping");
        controller.enforcer.save().await;
        wireguard_port::store_for_rollback(&controller.core, own_file.as_deref()).await;
        runtime_info::set_restart_marker(&config.socket);
        tasks.shut_down().await?;
        anyhow::ensure!(!needs_restart, "this node was readmitted, so its agent must start again");
        Ok(())
    }
}

/// Restores the endpoints of the previous run.
async fn restore(controller: &Controller) -> crate::control::Answer<()> {
    // If this host's address has changed, first find out whether the host moved or is a clone of
    // another host. A clone must not bring up the original's endpoints or use its WireGuard key.
    controller.cluster.move_verified().await;
    controller.cluster.mesh.apply().await;
    match controller.restore().await {
        Ok(RestoreOutcome { endpoints, stale }) => {
            tracing::info!(endpoints, stale, "endpoints restored");
            Ok(())
        }
        // Without a cluster there is nothing to restore.
        Err(error) if error.kind() == ErrorKind::Unavailable => Ok(()),
        Err(error) => Err(error),
    }
}

/// Starts the background checks, and answers the probes and requests of peers.
fn start_diagnostics(
    api: &Arc<Handlers>,
    catalog: CatalogHandle,
    observes: bool,
    tasks: &mut TaskGroup,
) {
    let Handlers { peers, events, doctor, failover, .. } = &**api;
    tasks.supervise("peer calls", peers, |this, _| this.serve());
    tasks.supervise("request expiry", api, |this, _| this.expire_requests());
    tasks.supervise("event subscriptions", events, |this, _| this.publish());
    tasks.supervise(
        "stall detector",
        doctor,
        |this, stop| async move { this.stalls.run(stop).await },
    );
    tasks.supervise("tunnel probes", failover, |this, _| this.probe_tunnels());
    tasks.supervise("tunnel verdicts", failover, |this, _| this.apply_verdicts());
    tasks.supervise("host monitor", failover, |this, _| this.probe_failed_peers());
    tasks.supervise("stopped services", doctor, |this, _| this.monitor_stopped_services());
    tasks.supervise("host checks", doctor, |this, _| this.monitor_host());
    let parts = (doctor.outcomes.clone(), catalog.clone());
    tasks.supervise("outcomes", &parts, move |(this, catalog), _| this.run(catalog, observes));
    let monitor = &doctor.monitor;
    tasks.supervise("tunnel monitor", monitor, |this, _| this.monitor_tunnels());
    let parts = (monitor.clone(), catalog);
    tasks.supervise("rank monitor", &parts, |(this, catalog), _| this.monitor_ranks(catalog));
    tasks.supervise("network monitor", monitor, |this, _| this.monitor_networks());
}

async fn start_access(access: &Arc<HostAccess>, catalog: CatalogHandle, tasks: &mut TaskGroup) {
    let sync = &access.sync;
    if let Err(error) = sync.apply_and_wait().await {
        tracing::warn!(%error, "cannot restore exposed networks and published services");
    }
    let parts = (sync.clone(), catalog);
    tasks.supervise(
        "host access",
        &parts,
        |(this, catalog), _| async move { this.run(catalog).await },
    );
    tasks.supervise("labels", access, |access, _| follow_labels(access));
}

async fn start_maintenance(controller: &Controller, catalog: CatalogHandle, tasks: &mut TaskGroup) {
    let Controller { third_party, routing, uplink, wireguard, enforcer, attachments, .. } =
        controller;
    tasks.supervise("plugins", third_party, |this, _| this.release_unused());
    tasks.supervise("routes", routing, |this, _| this.maintain());
    tasks.supervise("firewalld", &(), |(), _| crate::host::firewalld::maintain_zone());
    tasks.supervise("uplink", uplink, |this, _| this.monitor());
    tasks.supervise("WireGuard", wireguard, |this, _| this.maintain());
    tasks.supervise("paths", &wireguard.paths, |this, _| this.run());
    tasks.supervise("host changes", &wireguard.paths, |this, _| this.follow_host());
    gossip::start_mesh(&controller.cluster.mesh, tasks);
    let encryption = cloned!(controller => EncryptionTasks { core, uplink, wireguard, overlay });
    tasks.supervise("encryption", &encryption, |this, _| this.run());
    let parts = (enforcer.clone(), controller.access_changes.clone(), catalog);
    tasks.supervise("policies", &parts, |(this, changes, catalog), _| async move {
        this.run(changes.subscribe(), catalog).await
    });
    controller.begin_reconciling().await;
    tasks.supervise("CNI spool", attachments, |this, stop| async move {
        this.process_spool_until(stop).await
    });
}

fn start_discovery(
    controller: &Controller,
    catalog: CatalogHandle,
    observes: bool,
    tasks: &mut TaskGroup,
) {
    let balancing = Balancing::new(controller.overlay.clone());
    let dns = cloned!(controller => DnsSync {
        core, settings, dns, engine, enforcer;
        catalog: catalog.clone(), balancer: balancing.progress(), counts_lookups: observes
    });
    let parts = (controller.core.clone(), catalog.clone(), controller.journal.clone());
    tasks.supervise("standby", &parts, |(core, catalog, journal), _| {
        reset_standby_connections(core, catalog, journal)
    });
    tasks.essential("load balancer", |_| balancing.run(catalog));
    tasks.supervise("DNS", &Arc::new(dns), |this, _| this.run());
}

/// Serves the Docker plugin, if there is one. Returns the Swarm nodes that the engine reports.
async fn start_docker(
    docker: Option<(PluginServer, Arc<Plugin>)>,
    start_up: &StartUp,
    controller: &Controller,
    tasks: &mut Supervisor,
) -> Option<watch::Receiver<BTreeSet<IpAddr>>> {
    let Some((server, plugin)) = docker else {
        // The Docker plugin is disabled, but addresses that it reserved in an earlier run still
        // have to expire.
        let expire = |this: Arc<Addresses>, _| async move { this.expire(LINGERING_S_MAX).await };
        tasks.background.supervise("address expiry", &controller.addresses, expire);
        return None;
    };
    if let Err(error) = plugin.restore().await {
        tracing::error!(
            %error,
            "cannot restore the Docker plugin's records; starting without them"
        );
    }
    // Without seeds, the node joins through the Swarm's managers.
    let through_swarm = matches!(start_up, StartUp::Join { seeds, .. } if seeds.is_empty());
    let (discovered, docker, background) =
        (plugin.discovered(), &plugin.background, &mut tasks.background);
    background.supervise("Docker engine", docker, move |this, _| this.follow_engine(through_swarm));
    background.supervise("Docker reconciler", docker, |this, _| this.reconciler.clone().run());
    background.supervise("Docker networks", docker, |this, _| this.provisioner.clone().run());
    background.supervise("Docker garbage collection", docker, |this, _| this.collect_garbage());
    let guard = SwarmGossipGuard { core: controller.core.clone(), engine: plugin.engine.clone() };
    background.supervise("Docker gossip", &guard, |this, _| this.maintain());
    let local = controller.settings.docker.as_ref().filter(|one| one.scope == Scope::Local);
    match local.map(|docker| PluginServer::bind(&relay_socket(&docker.socket))) {
        Some(Ok(relay)) => {
            tasks.servers.essential("Swarm plugin", |stop| relay.run(plugin.for_swarm(), stop))
        }
        Some(Err(error)) => tracing::warn!(%error, "cannot serve the Swarm plugin `weft:latest`"),
        None => {}
    }
    tasks.servers.essential("Docker plugin", |stop| server.run(plugin, stop));
    Some(discovered)
}

fn describe(config: &Config) -> RuntimeInfo {
    RuntimeInfo {
        name: config.name.clone(),
        advertise: config.advertise_addr(),
        state: config.data_dir.join(startup::STATE_FILE),
        namespace: Namespace::current().ok().map(|own| own.inode()),
        run_dir: config.run_dir.clone(),
    }
}

/// Raises the soft limits to the hard limits, for the agent and the resolver that it starts.
///
/// Each published port and container needs descriptors, and Linux 5.10 counts eBPF maps as locked
/// memory. On that kernel, the eBPF loader also removes the hard limit if it has the capability.
fn raise_limits() {
    for limit in [Resource::RLIMIT_NOFILE, Resource::RLIMIT_MEMLOCK] {
        if let Err(error) = getrlimit(limit).and_then(|(_, hard)| setrlimit(limit, hard, hard)) {
            tracing::warn!(%error, "cannot raise the limit on open files or locked memory");
        }
    }
}

fn make_directory(path: &Path, mode: u32) -> Result<(), Failure> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new().recursive(true).mode(mode).create(path).map_err(|error| {
        Failure::failed(format!("cannot create directory `{}`: {error}", path.display()))
            .with_hint("choose a directory that root can write to")
    })
}

/// Returns the MTU of the interface that holds this host's address on the underlay.
///
/// A member also starts without its address, so that its containers do. It runs as after losing the
/// address, and follows the interface's MTU once the address arrives.
async fn uplink_mtu(config: &Config, store: &Store) -> Result<u32, Failure> {
    let found = async {
        let mut connection = Connection::open(&Namespace::current()?).await?;
        uplink::find(&mut connection, config.local_address).await
    };
    match found.await {
        Ok(Some(link)) => Ok(link.mtu),
        Ok(None) => {
            let cause = startup::missing_address(config.local_address);
            let membership = Membership::load(store)
                .map_err(|error| state_guard::load_failure(error.into(), &config.data_dir))?;
            if membership.is_none_or(|stored| stored.address.ip() != config.advertise) {
                return Err(cause);
            }
            tracing::warn!(%cause, hint = cause.hint(), "starting without contact to peers");
            Ok(ETHERNET_MTU)
        }
        Err(error) => Err(Failure::failed(format!("cannot list interfaces: {error}"))),
    }
}

fn register(registry: &Registry, driver: OverlayDriver, ipam: WeftIpam) -> Result<(), Failure> {
    for driver in [driver.encrypted(), driver] {
        let (name, scope) = (driver.network_type().to_owned(), Capability::of(Scope::Global));
        registry
            .register_driver(&name, Arc::new(driver), scope)
            .map_err(|error| Failure::failed(error.to_string()))?;
    }
    registry
        .register_ipam_driver(ipam_driver::NAME, Arc::new(ipam))
        .map_err(|error| Failure::failed(error.to_string()))
}
