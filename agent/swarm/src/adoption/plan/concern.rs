//! The refusals and warnings of a plan, and their wording.

use weft_agent_client::failure::Failure;
use weft_collections::SortedSet;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    UpdateRunning,
    UpdatePaused,
    RollbackUnfinished,
    Job,
    Finished,
    OneShot,
    PausedNode,
    VolumeUnreachable,
    ImageMissing,
    ForeignContainer,
    ContainerOnLostNode,
    NetworkId,
    FailedConnection,
    NoIpv6Subnet,
    RollbackTarget,
    MayHaveFinished,
    VolumeMayMove,
    Renumbered,
    AnonymousVolume,
    ImageNeedsPull,
    ImageChanged,
    Unexamined,
    Crashing,
    MayExit,
    RandomPort,
    SlowStop,
    DriverOptions,
    AddressAtRisk,
}

/// The wording of one kind of concern. A list of subjects follows `problem` and `loss`. In `hint`,
/// the subjects' commands replace `{}`.
enum Wording {
    /// A refusal that `--force` turns into a warning.
    Overridable {
        problem: &'static str,
        hint: &'static str,
        loss: &'static str,
    },
    Refusal {
        problem: &'static str,
        hint: &'static str,
    },
    Warning {
        loss: &'static str,
    },
}

impl Kind {
    fn wording(self) -> Wording {
        let overridable = |problem, hint, loss| Wording::Overridable { problem, hint, loss };
        let refusal = |problem, hint| Wording::Refusal { problem, hint };
        let warning = |loss| Wording::Warning { loss };
        let old_version = "these services lose the tasks and the definition of their other \
                           version, and may not start";
        match self {
            Self::UpdateRunning => overridable(
                "services are being updated",
                "run {}, or wait until the update has ended",
                old_version,
            ),
            Self::UpdatePaused => overridable(
                "services have a paused update",
                "run {}, or deploy a version that works",
                old_version,
            ),
            Self::RollbackUnfinished => overridable(
                "services have an unfinished rollback",
                "complete it with {}",
                old_version,
            ),
            Self::Job => overridable(
                "the move would run jobs again",
                "run {}",
                "these jobs stop, and get the constraint `node.id==weft-finished`",
            ),
            Self::Finished => overridable(
                "the move would run finished services again",
                "run {}",
                "these services lose their finished tasks, by fewer replicas or a constraint; if the \
                 replicas differ by their slot, they lose all later slots too",
            ),
            Self::OneShot => overridable(
                "the move would interrupt and repeat services that must not restart",
                "if they may restart, run {}, or wait until they have finished",
                "these services restart although their restart condition is `none`",
            ),
            Self::PausedNode => overridable(
                "tasks could not start again on paused nodes",
                "run {}",
                "the tasks of these paused nodes start elsewhere without their volumes, if at all",
            ),
            Self::VolumeUnreachable => overridable(
                "services have volumes on nodes that do not respond",
                "start those nodes, or wait until `docker node ls` shows them as down",
                "these services may start on other nodes, without their volumes",
            ),
            Self::ImageMissing => overridable(
                "nodes no longer have the images of services",
                "run {}",
                "these services may not start, because their nodes no longer have their images",
            ),
            Self::ForeignContainer => refusal(
                "standalone containers on other nodes use the network",
                "run {}, and connect them after the move; a drained node must be active for that",
            ),
            Self::ContainerOnLostNode => refusal(
                "standalone containers on nodes that are down use the network",
                "start those nodes, or run {}",
            ),
            Self::NetworkId => refusal(
                "containers depend on the network's ID",
                "create them again, with the network's name in --network",
            ),
            Self::FailedConnection => refusal(
                "Docker cannot disconnect containers whose connection has failed",
                "run {}, repeat this command, and start them again",
            ),
            Self::NoIpv6Subnet => refusal(
                "the network has no IPv6 subnet",
                "Weft needs one with --ipv6; move the services to a network that has one",
            ),
            Self::RollbackTarget => warning(
                "`docker service rollback` will no longer return these services to their previous \
                 version",
            ),
            Self::VolumeMayMove => {
                warning("replicas of these services may change nodes, and leave a volume behind")
            }
            Self::MayHaveFinished => warning(
                "these services may have finished before release 0.5.0 stopped them, so they get 0 \
                 replicas or the constraint `node.id==weft-finished`",
            ),
            Self::Renumbered => warning("replicas of these services get other slot numbers"),
            Self::AnonymousVolume => {
                warning("the Swarm deletes the anonymous volumes of these services")
            }
            Self::ImageNeedsPull => {
                warning("the nodes must pull the images of these services again")
            }
            Self::ImageChanged => {
                warning("these services restart with another image, because their tag has changed")
            }
            Self::Unexamined => {
                warning("no agent has reported the images and volumes of these tasks")
            }
            Self::Crashing => {
                warning("these services are already failing, and may not run after the move")
            }
            Self::MayExit => warning(
                "these services stay down if they exit with status 0 while a dependency starts, \
                 until you run `docker service update --force SERVICE`",
            ),
            Self::RandomPort => warning("these services get new random ports on their hosts"),
            Self::SlowStop => {
                warning("the long stop grace periods of these services extend the downtime of all")
            }
            Self::DriverOptions => {
                warning("Weft applies the `weft.*` driver options of these services and containers")
            }
            Self::AddressAtRisk => {
                warning("the Swarm may give the fixed addresses of these containers to others")
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Concern {
    pub kind: Kind,
    /// The name of the service, container or node, with details.
    pub subject: String,
    /// The command that resolves the concern, in backticks.
    pub command: String,
}

#[derive(Debug, Clone)]
pub(crate) struct Concerns {
    pub all: Vec<Concern>,
    is_forced: bool,
}

impl Concerns {
    pub(super) fn new(is_forced: bool) -> Self {
        Self { all: Vec::new(), is_forced }
    }

    pub(super) fn add(&mut self, kind: Kind, subject: &str, command: &str) {
        self.all.push(Concern { kind, subject: subject.to_owned(), command: command.to_owned() });
    }

    /// Whether the move is refused because of this kind of concern.
    pub(crate) fn refuses(&self, kind: Kind) -> bool {
        let is_refusal = match kind.wording() {
            Wording::Overridable { .. } => !self.is_forced,
            Wording::Refusal { .. } => true,
            Wording::Warning { .. } => false,
        };
        is_refusal && self.all.iter().any(|concern| concern.kind == kind)
    }

    /// Returns all refusals as one failure. `can_force` adds the hint at `--force`.
    pub(crate) fn refusal(&self, can_force: bool) -> Option<Failure> {
        let (mut problems, mut hints, mut is_overridable) = (Vec::new(), Vec::new(), can_force);
        for (kind, subjects, commands) in self.groups() {
            let (problem, hint) = match kind.wording() {
                Wording::Overridable { problem, hint, .. } if !self.is_forced => (problem, hint),
                Wording::Refusal { problem, hint } => {
                    is_overridable = false;
                    (problem, hint)
                }
                Wording::Overridable { .. } | Wording::Warning { .. } => continue,
            };
            problems.push(format!("{problem}: {subjects}"));
            hints.push(hint.replace("{}", &commands));
        }
        if is_overridable {
            hints.push("or add --force, which names what is lost".to_owned());
        }
        let failure = Failure::failed(problems.join("; ")).with_hint(hints.join("; "));
        (!problems.is_empty()).then_some(failure)
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (kind, subjects, _) in self.groups() {
            match kind.wording() {
                Wording::Overridable { .. } if !self.is_forced => {}
                Wording::Overridable { loss, .. } | Wording::Warning { loss } => {
                    warnings.push(format!("{loss}: {subjects}"));
                }
                Wording::Refusal { .. } => {}
            }
        }
        warnings
    }

    /// Lists each kind once, with its subjects and their commands.
    fn groups(&self) -> Vec<(Kind, String, String)> {
        let mut groups: Vec<(Kind, String, String)> = Vec::new();
        for &Concern { kind, .. } in &self.all {
            if groups.iter().any(|group| group.0 == kind) {
                continue;
            }
            let (mut subjects, mut commands) = (Vec::new(), Vec::new());
            for concern in self.all.iter().filter(|concern| concern.kind == kind) {
                subjects.push(concern.subject.clone());
                commands.push(concern.command.clone());
            }
            groups.push((kind, list(subjects), list(commands)));
        }
        groups
    }
}

/// Joins names in alphabetical order, without repetitions.
pub(crate) fn list(names: Vec<String>) -> String {
    let names = Vec::from_iter(SortedSet::from_iter(names));
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}
