//! A Swarm service, and the changes that a move makes to its specification.
//!
//! The update that stops a service saves its mode and networks in a label. The update that releases
//! the service restores them, and removes the label.

use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::Value;
use weft_agent_client::docker_names::ADOPTION;

use super::document::Document;
use super::network::address;
use super::task::{Task, TaskState};

/// A constraint that no node meets. It stops a global service, which cannot be scaled.
pub(crate) const NO_NODE: &str = "node.id==weft-adoption";
/// The constraint that keeps a job or a finished global service from running again.
const FINISHED: &str = "node.id==weft-finished";
const CONSTRAINTS: &str = "TaskTemplate/Placement/Constraints";
const NETWORKS: &str = "TaskTemplate/Networks";
const REPLICAS: &str = "Mode/Replicated/Replicas";
const FORCE_UPDATE: &str = "TaskTemplate/ForceUpdate";
const DEFAULT_STOP_GRACE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(crate) struct Service {
    pub id: String,
    /// The engine refuses an update that names an outdated version.
    pub version: u64,
    pub spec: ServiceSpec,
    /// The target of `docker service rollback`.
    pub previous: Option<ServiceSpec>,
    pub update: Update,
    pub virtual_ips: Vec<Ipv4Addr>,
}

/// The state of a service's last update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Update {
    Finished,
    Running,
    Paused,
    /// A rollback is running or paused.
    RollingBack,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Replicated(u64),
    Global,
    /// A replicated or global job, or an unknown mode.
    Job,
}

/// When the Swarm replaces a task that has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restart {
    Always,
    /// After any exit, but a limited number of times.
    Limited,
    OnFailure,
    /// After a failure, but a limited number of times.
    LimitedOnFailure,
    Never,
}

impl Restart {
    /// Whether a task has ended, and only an update would run it again. The task must be the last
    /// of its slot: if the Swarm restarts a task, it creates the successor at once.
    pub(crate) fn has_finished(self, task: &Task) -> bool {
        let is_complete = task.state == TaskState::Complete;
        match self {
            Self::Always => false,
            Self::OnFailure => is_complete,
            Self::Limited | Self::LimitedOnFailure => {
                is_complete || task.has_exited() && !task.is_desired
            }
            Self::Never => !task.is_live(),
        }
    }

    /// Whether the Swarm never replaces a task that has exited with status 0.
    pub(crate) fn accepts_success(self) -> bool {
        matches!(self, Self::OnFailure | Self::LimitedOnFailure | Self::Never)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MountKind {
    /// A named volume or a bind mount. Any volume driver may store its data on the node.
    Persistent,
    /// A volume that belongs to one container.
    Anonymous,
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    pub kind: MountKind,
    pub target: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceSpec {
    pub name: String,
    pub mode: Mode,
    pub image: String,
    pub restart: Restart,
    pub mounts: Vec<Mount>,
    /// The ids of the service's networks.
    pub networks: Vec<String>,
    pub constraints: Vec<String>,
    pub has_placement_preferences: bool,
    /// Whether a template gives each replica its own volume, host name or environment.
    pub depends_on_slot: bool,
    /// Whether the engine chooses a published port for each task.
    pub has_random_host_port: bool,
    /// The keys of the driver options of all networks.
    pub driver_options: Vec<String>,
    pub stop_grace: Duration,
    /// The time for which a task may fail its health check after its start.
    pub start_period: Duration,
    /// The time for which an update watches a new task.
    pub monitor: Duration,
    /// The container's specification, which is only compared.
    pub container_spec: Document,
    /// Present while a move controls the service.
    pub saved: Option<Saved>,
    document: Document,
}

/// The settings that a move has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Saved {
    pub mode: Mode,
    /// The attachments. The moving network's has its name in place of its id.
    networks: Vec<Document>,
    /// The constraints that keep the tasks on their nodes. Release 0.5.0 adds none.
    pins: Vec<String>,
    /// Whether the move has begun to start the service again.
    is_pinned: bool,
    /// Whether release 0.5.0 has stopped the service. It does not refuse finished services.
    pub is_unexamined: bool,
    document: Document,
}

impl Saved {
    /// A pinned service runs, so the operator can change its replicas and networks. Those changes
    /// replace the saved settings.
    fn read(mut saved: Document, spec: &Document) -> Self {
        let is_pinned = saved.has("Started");
        if is_pinned {
            saved.set_items("Networks", attachments(spec));
            if saved.number("Started") != spec.number(REPLICAS) {
                saved.set("Mode", spec.part("Mode").0);
            }
        }
        Self {
            mode: Mode::read(&saved),
            networks: saved.items("Networks"),
            pins: saved.texts("Pins", ""),
            is_pinned,
            is_unexamined: !saved.has("Pins"),
            document: saved,
        }
    }
}

impl Service {
    pub(crate) fn read(service: &Document) -> Self {
        let update = match service.text("UpdateStatus/State").as_str() {
            "" | "completed" | "rollback_completed" => Update::Finished,
            "paused" => Update::Paused,
            "rollback_started" | "rollback_paused" => Update::RollingBack,
            _ => Update::Running,
        };
        let previous = Some(service.part("PreviousSpec")).filter(|spec| spec.has(""));
        let virtual_ips = service.texts("Endpoint/VirtualIPs", "Addr");
        Self {
            id: service.text("ID"),
            version: service.number("Version/Index"),
            spec: ServiceSpec::read(service.part("Spec")),
            previous: previous.map(ServiceSpec::read),
            update,
            virtual_ips: virtual_ips.iter().filter_map(|it| address(it)).collect(),
        }
    }
}

impl Mode {
    fn read(spec: &Document) -> Self {
        if spec.has("Mode/Replicated") {
            Self::Replicated(spec.number(REPLICAS))
        } else if spec.has("Mode/Global") {
            Self::Global
        } else {
            Self::Job
        }
    }
}

impl Mount {
    fn read(mount: &Document) -> Self {
        let kind = match mount.text("Type").as_str() {
            "volume" if mount.text("Source").is_empty() => MountKind::Anonymous,
            "volume" | "bind" | "" => MountKind::Persistent,
            _ => MountKind::Other,
        };
        Self { kind, target: mount.text("Target") }
    }
}

impl ServiceSpec {
    pub(crate) fn read(spec: Document) -> Self {
        let (task, attachments) = (spec.part("TaskTemplate"), attachments(&spec));
        let container = task.part("ContainerSpec");
        let is_limited = task.number("RestartPolicy/MaxAttempts") > 0;
        let restart = match task.text("RestartPolicy/Condition").as_str() {
            "none" => Restart::Never,
            "on-failure" if is_limited => Restart::LimitedOnFailure,
            "on-failure" => Restart::OnFailure,
            _ if is_limited => Restart::Limited,
            _ => Restart::Always,
        };
        let saved = Document::parse(&spec.text(&label())).map(|saved| Saved::read(saved, &spec));
        let is_random = |port: &Document| {
            port.text("PublishMode") == "host" && port.number("PublishedPort") == 0
        };
        let mut driver_options = Vec::new();
        for attachment in &attachments {
            driver_options.extend(attachment.entries("DriverOpts").into_iter().map(|it| it.0));
        }
        let duration = |of: &Document, path: &str| Duration::from_nanos(of.number(path));
        Self {
            name: spec.text("Name"),
            mode: Mode::read(&spec),
            image: container.text("Image"),
            restart,
            mounts: container.items("Mounts").iter().map(Mount::read).collect(),
            networks: attachments.iter().map(|one| one.text("Target")).collect(),
            constraints: spec.texts(CONSTRAINTS, ""),
            has_placement_preferences: task.has("Placement/Preferences"),
            depends_on_slot: container.0.to_string().contains(".Task.Slot"),
            has_random_host_port: spec.items("EndpointSpec/Ports").iter().any(is_random),
            driver_options,
            stop_grace: duration(&container, "StopGracePeriod").max(DEFAULT_STOP_GRACE),
            start_period: duration(&container, "Healthcheck/StartPeriod"),
            monitor: duration(&spec, "UpdateConfig/Monitor"),
            container_spec: container,
            saved,
            document: spec,
        }
    }

    pub(crate) fn json(&self) -> &Value {
        &self.document.0
    }

    pub(crate) fn uses(&self, network_id: &str) -> bool {
        self.networks.iter().any(|id| id == network_id)
    }

    pub(crate) fn has_mount(&self, kind: MountKind) -> bool {
        self.mounts.iter().any(|mount| mount.kind == kind)
    }

    /// Returns the mode that the service has outside a move.
    pub(crate) fn own_mode(&self) -> Mode {
        self.saved.as_ref().map_or(self.mode, |saved| saved.mode)
    }

    /// Whether a move has stopped the service, and has not begun to start it again.
    pub(crate) fn is_stopped(&self) -> bool {
        self.saved.as_ref().is_some_and(|saved| !saved.is_pinned)
            && (self.mode == Mode::Replicated(0) || self.constraints.iter().any(|it| it == NO_NODE))
    }

    pub(crate) fn scaled(&self, replicas: u64) -> Self {
        let mut spec = self.document.clone();
        spec.set(REPLICAS, replicas.into());
        Self::read(spec)
    }

    /// Makes the Swarm replace all tasks, as `docker service update --force` does.
    pub(crate) fn forced(&self) -> Self {
        let mut spec = self.document.clone();
        spec.set(FORCE_UPDATE, (spec.number(FORCE_UPDATE) + 1).into());
        Self::read(spec)
    }

    /// Adds a constraint that stays after the move.
    pub(crate) fn constrained(&self, constraint: &str) -> Self {
        let (mut spec, mut constraints) = (self.document.clone(), self.constraints.clone());
        if !constraints.iter().any(|it| it == constraint) {
            constraints.push(constraint.to_owned());
        }
        spec.set(CONSTRAINTS, constraints.into());
        Self::read(spec)
    }

    /// Keeps all tasks from running, also after the move.
    pub(crate) fn finished(&self) -> Self {
        match self.mode {
            Mode::Replicated(_) => self.scaled(0),
            Mode::Global | Mode::Job => self.constrained(FINISHED),
        }
    }

    /// Stops the service, and saves its settings unless an earlier run has.
    pub(crate) fn stopped(&self, network_id: &str, network_name: &str) -> Self {
        if self.saved.as_ref().is_some_and(|saved| saved.is_pinned) {
            return self.released().stopped(network_id, network_name);
        }
        let mut spec = self.document.clone();
        if self.saved.is_none() {
            let (mut saved, mut networks) = (Document::object(), attachments(&spec));
            // The Swarm cannot update the deprecated field that older clients use instead.
            spec.set_items(NETWORKS, networks.clone());
            for attachment in networks.iter_mut().filter(|it| it.text("Target") == network_id) {
                attachment.set("Target", network_name.into());
            }
            saved.set("Mode", spec.part("Mode").0);
            saved.set_items("Networks", networks);
            saved.set_items("Pins", Vec::new());
            spec.set(&label(), saved.0.to_string().into());
        }
        match self.mode {
            Mode::Replicated(_) => Self::read(spec).scaled(0),
            Mode::Global | Mode::Job => Self::read(spec).constrained(NO_NODE),
        }
    }

    pub(crate) fn detached(&self, network_id: &str) -> Self {
        let (mut spec, mut others) = (self.document.clone(), attachments(&self.document));
        others.retain(|one| one.text("Target") != network_id);
        spec.set_items(NETWORKS, others);
        spec.remove("Networks");
        Self::read(spec)
    }

    /// Starts some replicas of a stopped service under additional constraints.
    pub(crate) fn pinned(&self, replicas: u64, mut pins: Vec<String>) -> Self {
        let Some(saved) = &self.saved else { return self.clone() };
        let (released, mut saved) = (self.released(), saved.document.clone());
        pins.retain(|pin| !released.constraints.contains(pin));
        let mut spec = released.document;
        spec.set(CONSTRAINTS, [released.constraints, pins.clone()].concat().into());
        saved.set("Pins", pins.into());
        saved.set("Started", replicas.into());
        spec.set(&label(), saved.0.to_string().into());
        spec.set(REPLICAS, replicas.into());
        Self::read(spec)
    }

    /// Restores the saved settings. A running task stays if only its constraints change.
    pub(crate) fn released(&self) -> Self {
        let Some(saved) = &self.saved else { return self.clone() };
        let (mut spec, mut constraints) = (self.document.clone(), self.constraints.clone());
        constraints.retain(|it| it != NO_NODE && !saved.pins.contains(it));
        // The placement must stay, even if it is empty. Older engines crash when they compare a
        // task's placement with a missing one.
        spec.set(CONSTRAINTS, constraints.into());
        spec.set("Mode", saved.document.part("Mode").0);
        spec.set_items(NETWORKS, saved.networks.clone());
        spec.remove(&label());
        Self::read(spec)
    }
}

/// Returns the constraint that keeps tasks off a node.
pub(crate) fn excluding(node_id: &str) -> String {
    format!("node.id!={node_id}")
}

/// The path of the label with the saved settings. Agents reserve the labels `weft.*`.
fn label() -> String {
    format!("Labels/{ADOPTION}")
}

fn attachments(spec: &Document) -> Vec<Document> {
    let current = spec.items(NETWORKS);
    if current.is_empty() { spec.items("Networks") } else { current }
}
