//! The owner of all eBPF programs and their filters (ADR 46).
//!
//! A program's failure fails no kernel operation, unless a new link must stay down. It shows in the
//! program's health, and each scan retries it.

mod engine_bridges;
mod engine_links;
mod fast_path;
mod operations;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use weft_api::NetworkId;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::observed::{Observed, ObservedNamespace};
use weft_planner::op::{FdbEntry, Neighbour, Vxlan};
use weft_planner::{Planner, names};
use weft_policy::Table;

pub use self::engine_bridges::{GATEWAY_BRIDGE, engine_interfaces, set_engine_links_down};
use self::engine_links::EngineLinks;
pub use self::engine_links::{EngineSandboxes, Trigger};
pub use self::status::{BalancerStatus, PolicyStatus, ProgramStatus};
use crate::bpf::attachments::{self, LinkRole, Placement, Target, Wanted};
pub use crate::bpf::capacity::Capacities;
use crate::bpf::desired::{Desired, DesiredServices, Devices, FastPathMode};
pub use crate::bpf::lifecycle::Health;
use crate::bpf::lifecycle::Lifecycle;
use crate::bpf::probe;
use crate::bpf::program::{Change, Program, Spec};
use crate::connections::{Connections, ignore_missing_namespace};
use crate::firewall::services::ServiceBackends;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::tc::{self, Qdisc};
use crate::kernel::{fdb, link, neigh};
use crate::programs::ALL;
pub use crate::programs::policy::FlowReader;

/// Marks the refusal of a link that a scan sets up later. Failing its operation would undo the
/// restoration of a running container.
pub(crate) const POSTPONED: io::ErrorKind = io::ErrorKind::NetworkDown;

/// The eBPF programs of one host.
#[derive(Debug)]
pub struct Filters {
    programs: Vec<Lifecycle>,
    desired: Arc<Desired>,
    /// By namespace.
    networks: SortedMap<String, Devices>,
    /// The addresses behind the ports of the next `EnsureHanded` operations, which lack them.
    engine_addresses: SortedMap<(String, String), Vec<IpAddr>>,
    engine_links: EngineLinks,
    /// The previous agent's filters have been read. No program loads before that, because it would
    /// start with empty connection tables.
    has_inherited: bool,
    /// The networks in which a program has started without the planner's state.
    awaiting_planner: BTreeSet<String>,
    /// Something that can affect any network has changed since the last [`Self::sync`].
    is_outdated: bool,
    /// The networks that have changed since then.
    outdated: BTreeSet<String>,
    /// Policy tables have been replaced since then, which affects no other program.
    has_new_tables: bool,
}

impl Filters {
    /// `scratch` is an unused path for a temporary mount.
    pub(crate) fn new(scratch: &Path) -> Self {
        let unsupported = probe::missing_support();
        if let Some(cause) = &unsupported {
            tracing::warn!(cause, "no port filter: containers can use each other's addresses");
        }
        let program = |spec| Lifecycle::new(spec, unsupported.clone(), scratch.to_owned());
        Self {
            programs: ALL.iter().copied().map(program).collect(),
            desired: Arc::default(),
            networks: SortedMap::new(),
            engine_addresses: SortedMap::new(),
            engine_links: EngineLinks::default(),
            has_inherited: false,
            awaiting_planner: BTreeSet::new(),
            is_outdated: true,
            outdated: BTreeSet::new(),
            has_new_tables: false,
        }
    }

    /// Sets the compiled policies. Set a network's table before its devices are created.
    pub fn set_policies(&mut self, tables: BTreeMap<NetworkId, Arc<Table>>) {
        let named = tables.into_iter().map(|(id, table)| (names::namespace(id), (id, table)));
        let named: SortedMap<_, _> = named.collect();
        let before = self.desired.policies.as_ref();
        self.is_outdated |= before.is_none_or(|before| before.keys().ne(named.keys()));
        self.has_new_tables = true;
        Arc::make_mut(&mut self.desired).policies = Some(named);
        self.programs.iter_mut().for_each(Lifecycle::retry_all);
    }

    pub(crate) fn policy_tables(&self) -> Vec<&Table> {
        self.desired.policies.iter().flatten().map(|(_, (_, table))| &**table).collect()
    }

    /// Sets the sizes of the maps. Call it before any program is loaded.
    pub fn set_capacities(&mut self, capacities: Capacities) {
        self.desired_mut().capacities = capacities;
    }

    /// Sets the backends of all services.
    pub fn set_services(&mut self, services: DesiredServices) {
        let desired = self.desired_mut();
        desired.balanced = services.backends.keys().copied().map(names::namespace).collect();
        let before = std::mem::replace(&mut desired.services, services);
        let (desired, none) = (self.desired.clone(), ServiceBackends::new());
        for id in
            SortedSet::from_iter(before.backends.keys().chain(desired.services.backends.keys()))
        {
            let [old, new] =
                [&before, &desired.services].map(|it| it.backends.get(id).unwrap_or(&none));
            self.apply(&names::namespace(*id), Change::Backends(&differing_keys(old, new)));
        }
    }

    /// Sets the networks that are exposed or have a published service, and updates their maps.
    pub(crate) fn set_accessed(&mut self, namespaces: BTreeSet<String>) {
        if self.desired.accessed.as_ref() == Some(&namespaces) {
            self.outdated.extend(namespaces);
        } else {
            self.desired_mut().accessed = Some(namespaces);
        }
    }

    /// Updates all networks at the next opportunity. Call it after a change of the planner that
    /// causes no kernel operation.
    pub const fn invalidate(&mut self) {
        self.is_outdated = true;
    }

    pub(crate) fn desired_mut(&mut self) -> &mut Desired {
        self.is_outdated = true;
        Arc::make_mut(&mut self.desired)
    }

    /// Does the programs' periodic work, and drops the unused programs.
    pub fn maintain(&mut self, planner: &Planner, now: Instant) {
        self.programs.iter_mut().for_each(|program| program.maintain(planner, now));
    }

    /// Reads the filters that the previous agent left on all links, unless that is done.
    pub(crate) async fn inherit(&mut self, sockets: &mut Connections) -> Result<(), NetlinkError> {
        if self.has_inherited {
            return Ok(());
        }
        for namespace in sockets.network_names()? {
            let connection = match sockets.network(&namespace).await {
                Ok(network) => &mut network.connection,
                Err(error) => {
                    ignore_missing_namespace(error)?;
                    continue;
                }
            };
            let devices = self.networks.entry(namespace.clone()).or_default();
            for link in Target::list(connection).await? {
                for program in &mut self.programs {
                    for hook in program.hooks(link.role) {
                        let found = tc::programs_in(connection, &[(link.index, hook.slot)]).await?;
                        if let [Some(filter)] = found[..] {
                            program.inherit(&namespace, hook, filter);
                        }
                    }
                }
                if link.role == LinkRole::Port && !devices.ports.contains_key(&link.name) {
                    devices.unrestored.insert(link.name);
                }
            }
        }
        (self.has_inherited, self.is_outdated) = (true, true);
        Ok(())
    }

    /// Loads a program ahead of its first use.
    pub(crate) async fn load(
        &mut self,
        sockets: &mut Connections,
        spec: &Spec,
    ) -> Result<(), NetlinkError> {
        self.inherit(sockets).await?;
        let program = &mut self.programs[position(spec)];
        program.end_pause();
        program.load(&self.desired).await
    }

    /// Applies the changes of the desired state and of the planner's state.
    pub(crate) async fn sync(&mut self, sockets: &mut Connections, planner: &Planner) {
        let mut outdated = std::mem::take(&mut self.outdated);
        let has_new_tables = std::mem::take(&mut self.has_new_tables);
        // A change in one network can load a program that has failed in others.
        let may_retry = (has_new_tables || !outdated.is_empty())
            && self.programs.iter().any(|it| it.error().is_some());
        if std::mem::take(&mut self.is_outdated) || may_retry {
            outdated = self.networks.keys().cloned().collect();
        }
        let others = self.networks.keys().filter(|it| has_new_tables && !outdated.contains(*it));
        for namespace in Vec::from_iter(others.cloned()) {
            if self.is_settled(&namespace) {
                self.configure(&namespace, None).await;
            } else {
                outdated.insert(namespace);
            }
        }
        outdated.retain(|namespace| self.networks.contains_key(namespace));
        if outdated.is_empty() {
            return;
        }
        tracing::trace!(networks = outdated.len(), "updating eBPF programs");
        let built = planner.built_networks().filter(|it| outdated.contains(&it.namespace));
        let built: SortedMap<_, _> = built.map(|it| (&it.namespace, it)).collect();
        for namespace in outdated {
            let planned = built.get(&namespace).map(|network| Change::Planned(planner, network));
            if !self.awaiting_planner.remove(&namespace) && self.is_settled(&namespace) {
                self.configure(&namespace, planned).await;
                continue;
            }
            let settled = async {
                let connection = &mut sockets.network(&namespace).await?.connection;
                self.settle((&namespace, connection), planned).await
            };
            let settled = settled.await;
            self.report(sockets, &namespace, settled);
        }
    }

    /// Repairs all maps and filters, and retries whatever has failed.
    pub(crate) async fn verify(&mut self, sockets: &mut Connections, observed: &Observed) {
        self.is_outdated = true;
        self.programs.iter_mut().for_each(Lifecycle::retry_all);
        for (namespace, found) in &observed.namespaces {
            self.networks.entry(namespace.clone()).or_default();
            let verified = async {
                self.inherit(sockets).await?;
                let connection = &mut sockets.network(namespace).await?.connection;
                self.verify_network((namespace, connection), found).await
            };
            let verified = verified.await;
            self.report(sockets, namespace, verified);
        }
        self.verify_fast_path(sockets, observed).await;
    }

    async fn verify_network(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
        found: &ObservedNamespace,
    ) -> Result<(), NetlinkError> {
        for name in self.networks[namespace].tunnels.keys().cloned().collect::<Vec<_>>() {
            let tunnel = found.vxlans.get(&name);
            let working = tunnel.map(|it| Change::Tunnel(&it.shape, &it.fdb, &it.neighbours));
            self.apply(namespace, working.unwrap_or(Change::TunnelDown(&name)));
        }
        if !self.is_settled(namespace) || !self.networks[namespace].unrestored.is_empty() {
            return self.settle((namespace, connection), None).await;
        }
        let links = self.list_links((namespace, connection)).await?;
        let changed = self.attach((namespace, connection), &links).await?;
        for index in changed.iter().collect::<SortedSet<_>>() {
            let program = &mut self.programs[*index];
            program.repairs += changed.iter().filter(|other| *other == index).count() as u64;
            tracing::warn!(program = program.spec.name, namespace, "eBPF filters repaired");
        }
        Ok(())
    }

    /// Whether exactly the programs that a network needs run there.
    fn is_settled(&self, namespace: &str) -> bool {
        let scope = (namespace, &self.networks[namespace], &self.desired);
        !self.programs.iter().any(|program| program.must_start(scope) || program.must_stop(scope))
    }

    /// Starts and stops programs in a network. Map entries are written before their filters are
    /// attached, and deleted after their filters are removed.
    async fn settle(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
        planned: Option<Change<'_>>,
    ) -> Result<(), NetlinkError> {
        if !self.has_inherited {
            return Err(NetlinkError::io("read the existing filters", nix::errno::Errno::EAGAIN));
        }
        let links = self.list_links((namespace, connection)).await?;
        let scope @ (_, devices, _) = (namespace, &self.networks[namespace], &self.desired);
        for program in &mut self.programs {
            if program.must_stop(scope) {
                program.clear_error(namespace);
            } else if program.must_start(scope) && program.start(scope).await {
                self.awaiting_planner.extend(planned.is_none().then(|| namespace.to_owned()));
                devices.bridges.values().for_each(|it| program.apply(scope, Change::Bridge(it)));
                for vxlan in devices.tunnels.values() {
                    let (fdb, neighbours) = read_entries(connection, vxlan).await?;
                    program.apply(scope, Change::Tunnel(vxlan, &fdb, &neighbours));
                }
                devices.ports.values().for_each(|it| program.apply(scope, Change::Port(it)));
            }
        }
        self.configure(namespace, planned).await;
        self.attach((namespace, connection), &links).await?;
        let scope = (namespace, &self.networks[namespace], &self.desired);
        for program in &mut self.programs {
            if program.must_stop(scope) && !program.has_error(namespace) {
                program.stop(namespace).await;
            }
        }
        Ok(())
    }

    async fn configure(&mut self, namespace: &str, planned: Option<Change<'_>>) {
        for program in &mut self.programs {
            if !program.has_error(namespace) {
                program.configure(namespace, &self.desired).await;
            }
        }
        if let Some(planned) = planned {
            self.apply(namespace, planned);
        }
    }

    /// Lists a network's links, and forgets the ports that have disappeared.
    async fn list_links(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
    ) -> Result<Vec<Target>, NetlinkError> {
        let links = Target::list(connection).await?;
        let indexes: SortedMap<_, _> = links.iter().map(|link| (&link.name, link.index)).collect();
        let devices = self.networks.entry(namespace.to_owned()).or_default();
        let first = |role| links.iter().find(|it| it.role == role).map(|it| it.index);
        devices.gateway = first(LinkRole::Gateway);
        devices.first_tunnel = first(LinkRole::Tunnel);
        if let Some(link) = devices.gateway.filter(|_| !devices.can_filter_gateway)
            && matches!(self.desired.fast_path, FastPathMode::On(_))
        {
            let qdisc = tc::qdisc(connection, link).await;
            devices.can_filter_gateway = matches!(qdisc, Ok(Some(Qdisc::Clsact)));
        }
        devices.unrestored.retain(|name| indexes.contains_key(name));
        let gone = devices.ports.extract_if(.., |name, it| indexes.get(name) != Some(&it.index));
        for (_, port) in gone.collect::<Vec<_>>() {
            self.apply(namespace, Change::PortRemoved(&port));
        }
        self.apply(namespace, Change::Links(&links));
        Ok(links)
    }

    /// Passes a change to the programs that run in a network.
    fn apply(&mut self, namespace: &str, change: Change<'_>) {
        let Some(devices) = self.networks.get(namespace) else { return };
        for program in &mut self.programs {
            program.apply((namespace, devices, &self.desired), change);
        }
    }

    /// Reconciles the filters of a network's links. Returns the program of each changed filter.
    async fn attach(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
        links: &[Target],
    ) -> Result<Vec<usize>, NetlinkError> {
        let scope = (namespace, &self.networks[namespace], &self.desired);
        let mut placements = Vec::new();
        for link in links {
            let programs = self.programs.iter().enumerate();
            placements.extend(programs.map(|(index, it)| (index, link, it.placement(scope, link))));
        }
        self.place((namespace, connection), placements).await
    }

    async fn place(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
        placements: Vec<(usize, &Target, Placement<u16>)>,
    ) -> Result<Vec<usize>, NetlinkError> {
        let mut wanted = Vec::new();
        for (program, link, placement) in placements {
            let is_required = (self.programs[program].spec.fails_closed)(&self.desired, namespace);
            for hook in self.programs[program].hooks(link.role) {
                let filter = match (placement, self.programs[program].entry(hook)) {
                    (Placement::Attach(number), Some(it)) => Some((it, hook.first_class + number)),
                    (Placement::Remove, _) => None,
                    (Placement::Attach(_) | Placement::Keep, _) => continue,
                };
                let (link, slot) = (link.index, hook.slot);
                wanted.push(Wanted { program, is_required, link, hook, slot, filter });
            }
        }
        let mut changed = Vec::new();
        for (index, done) in attachments::reconcile(connection, wanted, self.port_qdisc()).await? {
            changed.extend(done.is_ok().then_some(index));
            self.programs[index].report_filter(namespace, done);
        }
        Ok(changed)
    }

    /// Only the fast path needs `clsact`.
    fn port_qdisc(&self) -> Qdisc {
        match self.desired.fast_path {
            FastPathMode::On(_) | FastPathMode::Removing(Some(_)) => Qdisc::Clsact,
            _ => Qdisc::Ingress,
        }
    }

    /// Records an error that affects all programs of a network.
    fn report(&mut self, sockets: &mut Connections, name: &str, done: Result<(), NetlinkError>) {
        let Err(error) = done.or_else(ignore_missing_namespace) else { return };
        sockets.reset_after(&error);
        self.fail(name, &error);
    }

    fn fail(&mut self, namespace: &str, error: &NetlinkError) {
        let Some(devices) = self.networks.get(namespace) else { return };
        for program in &mut self.programs {
            if program.is_needed((namespace, devices, &self.desired)) {
                program.report(namespace, Err(error));
            }
        }
    }

    /// Fails if a link with this role must not carry packets, because it may lack a filter.
    fn admit(&self, namespace: &str, role: LinkRole) -> Result<(), NetlinkError> {
        let scope @ (_, devices, _) = (namespace, &self.networks[namespace], &self.desired);
        let Some(cause) = self.programs.iter().find_map(|it| it.refusal(scope, role)) else {
            return Ok(());
        };
        let can_wait = role != LinkRole::Port && !devices.unrestored.is_empty();
        let kind = if can_wait { POSTPONED } else { io::ErrorKind::Other };
        Err(NetlinkError::io("filter a new link", io::Error::new(kind, cause.clone())))
    }

    pub(crate) fn lifecycle(&self, spec: &Spec) -> &Lifecycle {
        &self.programs[position(spec)]
    }

    /// The loaded program of this type.
    pub(crate) fn program<P: Program>(&self) -> Option<&P> {
        self.programs.iter().find_map(Lifecycle::program)
    }

    pub(crate) fn program_mut<P: Program>(&mut self) -> Option<&mut P> {
        self.programs.iter_mut().find_map(Lifecycle::program_mut)
    }
}

/// Returns the virtual IPs whose backends differ, in one pass over both maps.
fn differing_keys(old: &ServiceBackends, new: &ServiceBackends) -> Vec<IpAddr> {
    let (mut keys, mut old) = (Vec::new(), old.iter().peekable());
    for entry @ (address, _) in new {
        keys.extend(std::iter::from_fn(|| old.next_if(|it| it.0 < address)).map(|it| *it.0));
        if old.next_if(|it| it.0 == address) != Some(entry) {
            keys.push(*address);
        }
    }
    keys.extend(old.map(|it| *it.0));
    keys
}

fn position(spec: &Spec) -> usize {
    ALL.iter().position(|other| other.name == spec.name).expect("all programs are listed")
}

/// Reads a VXLAN device's entries from the kernel, because a restarted agent has not received the
/// remote endpoints' records yet.
async fn read_entries(
    network: &mut Connection,
    vxlan: &Vxlan,
) -> Result<(BTreeSet<FdbEntry>, BTreeSet<Neighbour>), NetlinkError> {
    let (mut entries, mut neighbours) = (BTreeSet::new(), BTreeSet::new());
    if let Some(device) = link::find(network, &vxlan.name).await? {
        entries.extend(fdb::list(network, device.index).await?);
    }
    if let Some(device) = link::find(network, vxlan.neighbours_on()).await? {
        neighbours.extend(neigh::list(network, device.index).await?);
    }
    Ok((entries, neighbours))
}
