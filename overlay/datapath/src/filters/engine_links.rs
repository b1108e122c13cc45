//! Determines the policy filters of the veths that Docker gives containers (ADR 53).
//!
//! A veth has one filter per direction for each of its container's networks that has a policy with
//! `interfaces: all`.

use std::path::PathBuf;

use nix::errno::Errno;
use weft_api::{EndpointId, Mac, NetworkId};
use weft_collections::{SortedMap, SortedSet};
use weft_planner::names;

use super::engine_bridges::{Ingress, Ports};
use super::{Filters, position};
use crate::bpf::attachments::{self, LinkRole, Wanted};
use crate::bpf::program::Hook;
use crate::connections::Connections;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link;
use crate::kernel::namespace::Namespace;
use crate::kernel::tc::{self, Qdisc};
use crate::programs::policy::{EngineBridge, EnginePorts, PolicyFilter, SPEC};

/// The number of no network. With this class id, the program drops every packet.
const CLOSED: u16 = 0;
static HOOK: Hook = Hook::new(LinkRole::Engine, tc::POLICY, "policy");

/// The endpoints of the Docker Engine.
#[derive(Debug)]
pub struct EngineSandboxes<'a> {
    /// Each endpoint with its network and its sandbox's key.
    pub endpoints: Vec<(NetworkId, EndpointId, &'a str)>,
    /// The sandboxes whose veths on `docker_gwbridge` drop all packets, because Docker is about to
    /// remove them. Each has the MAC address of the endpoint that has left.
    pub closed: Vec<(Mac, &'a str)>,
    /// Opens a sandbox, if it exists yet.
    pub open: fn(&str) -> Result<Option<Namespace>, NetlinkError>,
}

/// The sandboxes that need filters, by network number and the container's MAC address there.
type Covered = SortedMap<(u16, Mac), String>;

/// What the last pass has found.
#[derive(Debug, Default)]
pub(super) struct EngineLinks {
    /// `None` unless that pass succeeded.
    covered: Option<Covered>,
    /// Each port's index, the id of its peer's namespace, and its carrier.
    ports: SortedMap<EngineBridge, SortedSet<(u32, Option<i32>, bool)>>,
    /// The directory of Docker's namespaces.
    directory: Option<PathBuf>,
    /// The namespace of the ingress network.
    mesh: Option<PathBuf>,
    pub(super) error: Option<String>,
}

/// Why the filters are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// The endpoints or the policies may have changed.
    Request,
    /// The engine may have added a veth.
    LinkEvent,
    /// Another program may have removed a filter.
    Scan,
}

impl Filters {
    /// Whether changes of the host's links can need a new filter.
    pub fn follows_engine_links(&self) -> bool {
        self.engine_links.covered.as_ref().is_none_or(|covered| !covered.is_empty())
    }

    /// Whether the last update of the filters on Docker's veths failed.
    pub fn engine_links_failed(&self) -> bool {
        self.engine_links.error.is_some()
    }

    fn covers_all(&self, namespace: &str) -> bool {
        let tables = self.desired.policies.as_ref();
        tables.and_then(|all| all.get(namespace)).is_some_and(|(_, table)| table.covers_all())
    }

    pub(crate) async fn sync_engine_links(
        &mut self,
        sockets: &mut Connections,
        sandboxes: &EngineSandboxes<'_>,
        trigger: Trigger,
    ) {
        // The previous agent's filters would all look surplus. The programs report this failure.
        if self.inherit(sockets).await.is_err() {
            return;
        }
        let Some(tables) = &self.desired.policies else { return };
        let mut networks = SortedMap::new();
        for (namespace, (id, _)) in tables.iter().filter(|(name, _)| self.covers_all(name)) {
            let number = self.lifecycle(&SPEC).number(namespace);
            networks.extend(number.zip(self.networks.get(namespace)).map(|it| (*id, it)));
        }
        // The previous agent's filters stay while the program cannot be loaded.
        if !networks.is_empty() && self.program::<PolicyFilter>().is_none() {
            return;
        }
        let covered = sandboxes.endpoints.iter().filter_map(|(network, endpoint, key)| {
            let (number, devices) = networks.get(network)?;
            let mac = devices.ports.get(&names::port(*endpoint))?.container.mac;
            Some(((*number, mac), (*key).to_owned()))
        });
        let closed = sandboxes.closed.iter().map(|(mac, key)| ((CLOSED, *mac), (*key).to_owned()));
        let covered: Covered = covered.chain(closed).collect();
        let is_same = self.engine_links.covered.as_ref() == Some(&covered);
        if is_same && (covered.is_empty() || trigger == Trigger::Request) {
            return;
        }
        if self.engine_links.covered.is_none() || trigger == Trigger::Scan {
            self.engine_links.ports.clear();
        }
        let host = async {
            let bridge = (EngineBridge::Gateway, sockets.host().await?);
            self.sync_bridge(bridge, &covered, sandboxes).await
        };
        let done = host.await.and(self.sync_mesh(&covered, sandboxes).await);
        if let Err(error) = &done {
            sockets.reset_after(error);
        }
        let error = done.err().map(|error| format!("cannot filter Docker's interfaces: {error}"));
        if error.is_some() && error != self.engine_links.error {
            tracing::warn!(error, "a container can bypass its policy; retrying");
        }
        self.engine_links.covered = error.is_none().then_some(covered);
        self.engine_links.error = error;
    }

    async fn sync_mesh(
        &mut self,
        covered: &Covered,
        sandboxes: &EngineSandboxes<'_>,
    ) -> Result<(), NetlinkError> {
        let opened =
            || sandboxes.endpoints.iter().filter_map(|it| (sandboxes.open)(it.2).transpose());
        let any = opened().find(Result::is_ok).or_else(|| opened().next()).transpose()?;
        if let Some(directory) = any.as_ref().and_then(|sandbox| sandbox.path().parent()) {
            self.engine_links.directory = Some(directory.to_owned());
        }
        let Some(directory) = &self.engine_links.directory else { return Ok(()) };
        let known = self.engine_links.mesh.as_deref();
        let (path, mut mesh) = match Ingress::open(directory, known).await? {
            Ingress::Found(path, connection) => (path, connection),
            Ingress::Hidden(error) if covered.keys().any(|(number, _)| *number != CLOSED) => {
                return Err(error);
            }
            Ingress::Hidden(_) | Ingress::Absent => return Ok(()),
        };
        self.engine_links.mesh = Some(path);
        self.sync_bridge((EngineBridge::Mesh, &mut mesh), covered, sandboxes).await
    }

    async fn sync_bridge(
        &mut self,
        (bridge, connection): (EngineBridge, &mut Connection),
        covered: &Covered,
        sandboxes: &EngineSandboxes<'_>,
    ) -> Result<(), NetlinkError> {
        let ports = Ports::list(connection, bridge).await?;
        let states = ports.0.iter().map(|port| (port.index, port.peer_namespace, port.carrier));
        let states: SortedSet<_> = states.collect();
        let seen = self.engine_links.ports.insert(bridge, states.clone()).unwrap_or_default();
        if seen == states && self.engine_links.covered.as_ref() == Some(covered) {
            return Ok(());
        }
        let filter = self.program::<PolicyFilter>();
        let before = filter.map(|it| it.tables.engine_ports(bridge)).unwrap_or_default();
        let mut wanted = self.still_wanted(before.clone(), &ports, covered);
        let found: SortedSet<_> = wanted.iter().map(|((number, _), mac)| (*number, *mac)).collect();
        let mut opened = Ok(());
        for (&(number, mac), key) in covered.iter().filter(|(it, _)| !found.contains(it)) {
            if ports.0.is_empty() || number == CLOSED && bridge == EngineBridge::Mesh {
                continue;
            }
            match (sandboxes.open)(key) {
                Ok(Some(sandbox)) => {
                    let own = ports.to(connection, &sandbox).await?;
                    wanted.extend(own.iter().map(|port| ((number, port.index), mac)));
                }
                Ok(None) => {}
                Err(error) => opened = Err(error),
            }
        }
        // Any veth may lead into a sandbox that was not opened, so this pass only adds filters.
        if opened.is_err() {
            wanted = before.clone().into_iter().chain(wanted).collect();
        }
        let mut changed: SortedSet<_> = states.difference(&seen).map(|state| state.0).collect();
        let keys = before.keys().chain(wanted.keys());
        changed.extend(keys.filter(|key| before.get(key) != wanted.get(key)).map(|key| key.1));
        let changed: Vec<_> = ports.0.iter().filter(|it| changed.contains(&it.index)).collect();
        let mut numbers = SortedMap::<u32, Vec<u16>>::new();
        wanted.keys().for_each(|(number, index)| numbers.entry(*index).or_default().push(*number));
        let mut peers = SortedMap::new();
        for port in changed.iter().filter(|it| it.carrier && numbers.contains_key(&it.index)) {
            match link::peer_of(connection, port).await {
                Err(error) if error.lost_responses() => return Err(error),
                Err(error) if error.is(Errno::ENOMEM) => opened = Err(error),
                peer => peers.extend(peer.ok().and_then(|it| it.mac).map(|mac| (port.index, mac))),
            }
        }
        if let Some(filter) = self.program_mut::<PolicyFilter>() {
            filter.tables.set_engine_ports(bridge, &wanted, &peers)?;
        }
        let mut slots = Vec::new();
        for port in changed {
            let numbers = numbers.remove(&port.index).unwrap_or_default();
            slots.extend(self.wanted_slots((bridge, connection), port.index, &numbers).await?);
        }
        slots.retain(|slot| slot.filter.is_some() || opened.is_ok());
        let outcomes = attachments::reconcile(connection, slots, Qdisc::Clsact).await?;
        opened.and(outcomes.into_iter().try_for_each(|(_, done)| done))
    }

    /// Drops the entries of deleted veths, and of containers that need no filter. A network whose
    /// endpoints are not all restored keeps its entries.
    fn still_wanted(&self, mut all: EnginePorts, ports: &Ports, covered: &Covered) -> EnginePorts {
        let restoring = self.networks.iter().filter(|(name, devices)| {
            !devices.unrestored.is_empty() && (devices.bridges.is_empty() || self.covers_all(name))
        });
        let restoring: SortedSet<_> =
            restoring.filter_map(|(name, _)| self.lifecycle(&SPEC).number(name)).collect();
        let indexes: SortedSet<_> = ports.0.iter().map(|port| port.index).collect();
        all.retain(|(number, index), mac| {
            indexes.contains(index)
                && (covered.contains_key(&(*number, *mac)) || restoring.contains(number))
        });
        all
    }

    /// Lists the slots of a veth that needs the filters of exactly these networks.
    async fn wanted_slots(
        &self,
        (bridge, connection): (EngineBridge, &mut Connection),
        link: u32,
        numbers: &[u16],
    ) -> Result<Vec<Wanted<'_>>, NetlinkError> {
        let (mut slots, entry) = (Vec::new(), self.lifecycle(&SPEC).entry(&HOOK));
        for to_container in [true, false] {
            let slot = |handle| tc::engine_policy(to_container, handle);
            let wanted = |handle, filter| {
                let (program, slot) = (position(&SPEC), slot(handle));
                Wanted { program, is_required: true, link, hook: &HOOK, slot, filter }
            };
            let mut surplus = tc::programs_beside(connection, link, slot(0)).await?;
            for &number in numbers {
                let (handle, class) = match number {
                    CLOSED => (u16::MAX, CLOSED),
                    number => (number, bridge.class(to_container, number)),
                };
                surplus.remove(&handle);
                slots.extend(entry.map(|entry| wanted(handle, Some((entry, class)))));
            }
            slots.extend(surplus.into_keys().map(|handle| wanted(handle, None)));
        }
        Ok(slots)
    }
}
