//! What the operator has declared, and who must therefore reach whom. The model never reads the
//! state of an engine or an agent.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::plan::{Change, Step};

pub(super) const HOSTS: usize = 3;
/// The stack whose network sets only the driver.
pub(super) const SHOP: usize = 0;
/// The stack whose network has a fixed subnet, and Weft's IPAM driver and gateway.
pub(super) const BLOG: usize = 1;
pub(super) const WEB: usize = 0;
pub(super) const DB: usize = 1;
/// An alias of each service that never changes.
pub(super) const FIXED_ALIASES: [&str; 2] = ["site", "store"];
pub(super) const PORTS: [u16; 2] = [80, 81];
/// Every container listens on this port, and no policy allows it.
pub(super) const ADMIN_PORT: u16 = 9000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Swarm,
    Compose,
    /// A Swarm without Weft. It has no policies or labels, and no virtual IPs, which need IPVS.
    Overlay,
}

/// The clients that a policy lets connect to the database. All clients may connect to `site`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Policy {
    /// The service `web`, which a rename removes.
    ByName,
    /// Containers with the label `trusted`.
    ByLabel,
}

/// A label that steps add and remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Label {
    Service,
    Publish,
    /// Restricts the published port to clients that do not exist.
    From,
    Sticky,
    PreferLocal,
    Misspelt,
    Trusted,
}

impl Label {
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Service => "weft.service",
            Self::Publish => "weft.publish",
            Self::From => "weft.publish.from",
            Self::Sticky => "weft.publish.sticky",
            Self::PreferLocal => "weft.publish.prefer-local",
            Self::Misspelt => "weft.sevrice",
            Self::Trusted => "trusted",
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) alias: String,
    pub(super) image: u8,
    pub(super) port: u16,
    pub(super) replicas: usize,
    pub(super) stop_seconds: u8,
    pub(super) starts_first: bool,
    pub(super) is_dnsrr: bool,
    pub(super) labels: BTreeSet<Label>,
    pub(super) has_deploy_labels: bool,
    /// The port for `weft.publish`. Each service alternates between two adjacent ports.
    pub(super) public_port: u16,
    /// The last octet of `weft.service.ip`.
    pub(super) fixed_vip: Option<u8>,
}

#[derive(Debug, Clone)]
pub(super) struct Stack {
    pub(super) name: &'static str,
    pub(super) is_deployed: bool,
    pub(super) services: [Service; 2],
    /// The service that a rollback restores, with its index.
    pub(super) previous: Option<(usize, Service)>,
    pub(super) policy: Option<Policy>,
    pub(super) exposed: BTreeSet<usize>,
}

#[derive(Debug, Clone)]
pub(super) struct Model {
    pub(super) mode: Mode,
    pub(super) stacks: [Stack; 2],
    pub(super) powered_off: Option<usize>,
    /// `None` if all nodes are managers, and with Compose.
    pub(super) only_manager: Option<usize>,
    /// The stack whose network comes from `weft network create --docker`, with every third seed.
    pub(super) external_stack: Option<usize>,
    pub(super) is_encrypted: bool,
    /// Every service name and alias that a stack has ever had.
    pub(super) used_names: BTreeSet<String>,
}

fn toggle<T: Ord + Copy>(set: &mut BTreeSet<T>, member: T) {
    if !set.insert(member) {
        set.remove(&member);
    }
}

/// Alternates between `NAME` and `NAME2`.
pub(super) fn other_name(name: &str) -> String {
    name.strip_suffix('2').map_or_else(|| format!("{name}2"), str::to_owned)
}

impl Service {
    pub(super) fn has(&self, label: Label) -> bool {
        self.labels.contains(&label)
    }

    pub(super) fn change(&mut self, change: Change) {
        match change {
            Change::Scale(replicas) => self.replicas = replicas,
            Change::Image => self.image ^= 1,
            Change::Port => self.port ^= 1,
            Change::PublicPort => self.public_port ^= 1,
            Change::Alias => self.alias = other_name(&self.alias),
            // The old service outlives its containers, and keeps its virtual IP.
            Change::Rename => (self.name, self.fixed_vip) = (other_name(&self.name), None),
            Change::StopSeconds(seconds) => self.stop_seconds = seconds,
            Change::UpdateOrder => self.starts_first ^= true,
            Change::Toggle(label) => toggle(&mut self.labels, label),
            Change::MoveLabels => self.has_deploy_labels ^= true,
            Change::FixedVip(octet) => self.fixed_vip = Some(octet),
        }
    }

    pub(super) fn has_vip(&self, mode: Mode) -> bool {
        match mode {
            Mode::Swarm => !self.is_dnsrr,
            Mode::Compose => self.has(Label::Service) || self.has(Label::Publish),
            Mode::Overlay => false,
        }
    }

    pub(super) fn is_published(&self, mode: Mode) -> bool {
        self.has(Label::Publish) && self.has_vip(mode)
    }

    /// The keys of the labels that have no effect.
    pub(super) fn mistakes(&self, mode: Mode) -> Vec<&'static str> {
        let unused = self.labels.iter().filter(|label| match label {
            Label::Service => mode != Mode::Compose,
            Label::Publish | Label::From | Label::Sticky | Label::PreferLocal => {
                !self.is_published(mode)
            }
            Label::Misspelt => true,
            Label::Trusted => false,
        });
        let vip = self.fixed_vip.filter(|_| mode != Mode::Compose || !self.has_vip(mode));
        unused.map(|label| label.key()).chain(vip.map(|_| "weft.service.ip")).collect()
    }
}

impl Stack {
    fn new(name: &'static str, public_port: u16) -> Self {
        let service = |role: &str, replicas, public_port, labels: &[Label]| Service {
            name: role.to_owned(),
            alias: format!("{name}-{role}-alias"),
            port: PORTS[0],
            replicas,
            public_port,
            labels: labels.iter().copied().collect(),
            ..Service::default()
        };
        let web = service("web", 2, public_port, &[Label::Publish, Label::Trusted]);
        let services = [web, service("db", 1, public_port + 2, &[])];
        let exposed = BTreeSet::new();
        Self { name, is_deployed: false, services, previous: None, policy: None, exposed }
    }

    pub(super) fn network(&self) -> String {
        format!("{}_default", self.name)
    }
}

impl Model {
    /// A Swarm has one manager with odd seeds, and three with even seeds.
    pub(super) fn new(mode: Mode, seed: u64) -> Self {
        let mut stacks = [Stack::new("shop", 8080), Stack::new("blog", 8090)];
        stacks[SHOP].services[WEB].stop_seconds = 1;
        stacks[SHOP].services[DB].stop_seconds = 8;
        stacks[BLOG].services[WEB].starts_first = true;
        stacks[BLOG].services[DB].is_dnsrr = true;
        let only_manager = (mode != Mode::Compose && seed % 2 == 1).then_some(0);
        let external_stack = (mode != Mode::Overlay && seed.is_multiple_of(3)).then_some(SHOP);
        Self {
            mode,
            stacks,
            powered_off: None,
            only_manager,
            external_stack,
            is_encrypted: mode != Mode::Overlay && crate::seeds::is_encrypted(seed),
            used_names: BTreeSet::new(),
        }
    }

    pub(super) fn apply(&mut self, step: Step) {
        let services = self.stacks.iter().flat_map(|stack| &stack.services);
        self.used_names.extend(services.flat_map(|one| [one.name.clone(), one.alias.clone()]));
        match step {
            Step::Deploy(stack) | Step::Redeploy(stack, _) => self.set_deployed(stack, true),
            Step::Remove(stack) => self.set_deployed(stack, false),
            Step::Replace(stack) => {
                self.set_deployed(stack, false);
                self.set_deployed(1 - stack, true);
            }
            Step::Update(stack, service, change) => {
                let stack = &mut self.stacks[stack];
                let previous = (service, stack.services[service].clone());
                stack.previous = (change != Change::Rename).then_some(previous);
                stack.services[service].change(change);
            }
            Step::RollBack(stack) => {
                let stack = &mut self.stacks[stack];
                let (service, previous) = stack.previous.take().expect("an update to roll back");
                stack.services[service] = previous;
            }
            Step::AbortUpdate(stack, ..) => self.stacks[stack].previous = None,
            Step::SetPolicy(stack, policy) => self.stacks[stack].policy = policy,
            Step::ToggleExposure(stack, host) => toggle(&mut self.stacks[stack].exposed, host),
            Step::ChangeLeader => self.only_manager = self.only_manager.map(|h| (h + 1) % HOSTS),
            Step::PowerOff(host) => self.powered_off = Some(host),
            Step::PowerOn => self.powered_off = None,
            Step::RemoveAll => {
                for stack in &mut self.stacks {
                    (stack.is_deployed, stack.previous, stack.policy) = (false, None, None);
                    stack.exposed.clear();
                }
            }
            Step::Crash(..)
            | Step::RestartAgent(_)
            | Step::KillAgent(_)
            | Step::RestartEngine(_)
            | Step::Reboot(_) => {}
        }
    }

    fn set_deployed(&mut self, stack: usize, is_deployed: bool) {
        (self.stacks[stack].is_deployed, self.stacks[stack].previous) = (is_deployed, None);
    }

    pub(super) fn live_hosts(&self) -> Vec<usize> {
        (0..HOSTS).filter(|host| Some(*host) != self.powered_off).collect()
    }

    /// The number of a service's containers that Compose runs on a host.
    pub(super) fn replicas_on(&self, stack: usize, service: usize, host: usize) -> usize {
        let replicas = 0..self.stacks[stack].services[service].replicas;
        replicas.filter(|replica| (stack + 2 * service + replica) % HOSTS == host).count()
    }

    /// The number of a service's running containers. Only a Swarm replaces those of a lost host.
    pub(super) fn running(&self, stack: usize, service: usize) -> usize {
        let lost = self.powered_off.filter(|_| self.mode == Mode::Compose);
        let lost = lost.map_or(0, |host| self.replicas_on(stack, service, host));
        let stack = &self.stacks[stack];
        if stack.is_deployed { stack.services[service].replicas - lost } else { 0 }
    }

    /// Returns whether a connection to a service succeeds. The client is a service of the same
    /// stack, or `None` for a host or an outside client.
    pub(super) fn connects(&self, stack: usize, from: Option<usize>, to: usize, port: u16) -> bool {
        let stack = &self.stacks[stack];
        let is_service_port = port == stack.services[to].port;
        let Some(policy) = stack.policy.filter(|_| self.mode != Mode::Overlay) else {
            return is_service_port || port == ADMIN_PORT;
        };
        let is_selected = from.map(|from| &stack.services[from]).is_some_and(|from| match policy {
            Policy::ByName => from.name == "web",
            Policy::ByLabel => from.has(Label::Trusted),
        });
        is_service_port && (to == WEB || is_selected)
    }

    /// Returns whether the outside client reaches a service at its published port.
    pub(super) fn is_public(&self, stack: usize, index: usize) -> bool {
        let service = &self.stacks[stack].services[index];
        service.is_published(self.mode)
            && !service.has(Label::From)
            && self.connects(stack, None, index, service.port)
    }
}
