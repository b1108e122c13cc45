//! Executes kernel operations in order, and continues after a failure.

mod address_claims;
mod announcements;
mod batch;
mod bridge_guard;
mod encryption;
mod entries;
mod flooding;
mod host_access;
mod mesh;
mod migrations;
mod multihoming;
mod netfilter;
mod offloads;
mod peer_counters;
mod programs;
mod repair;
mod tunnels;
mod untracked;
mod wireguard_device;
mod wireguard_source;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use weft_api::EndpointId;
use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_planner::observed::Observed;
use weft_planner::op::{Egress, KernelOp, Origin, Place, Vxlan};
use weft_planner::publish::{PortRequest, PublishedPort};

use self::batch::Batch;
use self::entries::Entry;
use self::flooding::Flooding;
pub use self::host_access::AccessStatus;
use self::host_access::HostAccess;
use self::netfilter::Netfilter;
pub use self::wireguard_device::WireguardFailure;
use self::wireguard_source::WireguardSource;
pub use crate::bpf::desired::DesiredServices;
use crate::connections::{Connections, HostAndNetwork, ignore_missing_namespace};
pub use crate::filters::{BalancerStatus, PolicyStatus};
use crate::filters::{Filters, POSTPONED};
use crate::firewall::gateway::Gateway;
use crate::firewall::guard::NetworkGuard;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, Link};
use crate::kernel::namespace::{self, Namespace};
use crate::kernel::ports::Ports;
use crate::kernel::{bridge, endpoint, qdisc, sysctl, vxlan, wireguard};
use crate::observe;
pub use crate::programs::connection_table::{Eviction, TableKind};
pub use crate::programs::policy::{Denials, FlowEnd, FlowRecord};
use crate::routing::egress;
use crate::routing::forwarding::Forwarding;

/// Makes all changes to this host's network configuration.
///
/// ```no_run
/// use weft_datapath::executor::Executor;
/// use weft_planner::op::KernelOp;
///
/// # async fn example() -> Result<(), weft_datapath::kernel::error::NetlinkError> {
/// let mut executor = Executor::new("/run/weft")?;
/// let op = KernelOp::EnsureNamespace { name: "weft-0123456789".to_owned() };
/// for (index, error) in executor.apply(vec![op]).await {
///     eprintln!("operation {index}: {error}");
/// }
/// assert!(executor.observe().await?.namespaces.contains_key("weft-0123456789"));
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Executor {
    connections: Connections,
    ports: Ports,
    filters: Filters,
    flooding: Flooding,
    netfilter: Netfilter,
    /// The gateways' rules that could not be written, by namespace.
    pending_guards: SortedMap<String, NetworkGuard>,
    access: HostAccess,
    forwarding: Forwarding,
    wireguard_source: WireguardSource,
    mesh: mesh::Mesh,
    wireguard_failure: Option<WireguardFailure>,
    counts: peer_counters::Counts,
    precedence: egress::precedence::Precedence,
}

impl Executor {
    /// Creates an executor for this thread's namespace. Network namespaces are pinned in the
    /// `netns` folder of the run directory.
    ///
    /// # Errors
    /// Without root.
    pub fn new(run_dir: impl AsRef<Path>) -> Result<Self, NetlinkError> {
        Self::new_in(Namespace::current()?, run_dir)
    }

    /// Creates an executor for another host namespace, so one process can run several hosts.
    ///
    /// # Errors
    /// Without root.
    pub fn new_in(host: Namespace, run_dir: impl AsRef<Path>) -> Result<Self, NetlinkError> {
        let pins = run_dir.as_ref().join("netns");
        namespace::prepare_directory(&pins)?;
        Ok(Self {
            connections: Connections::new(host, pins),
            ports: Ports::default(),
            filters: Filters::new(&run_dir.as_ref().join("bpf")),
            flooding: Flooding::default(),
            netfilter: Netfilter::default(),
            pending_guards: SortedMap::new(),
            access: HostAccess::default(),
            forwarding: Forwarding::default(),
            wireguard_source: WireguardSource::default(),
            mesh: mesh::Mesh::default(),
            wireguard_failure: None,
            counts: peer_counters::Counts::default(),
            precedence: Default::default(),
        })
    }

    /// The host's namespace.
    pub fn host(&self) -> &Namespace {
        &self.connections.host
    }

    /// Where a network's namespace is pinned.
    pub fn pin_path(&self, name: &str) -> PathBuf {
        self.connections.pin_path(name)
    }

    /// Executes the operations in order. Consecutive FDB and neighbour operations are batched, and
    /// so are announcements. Returns the failures by index; all other operations succeeded.
    pub async fn apply(&mut self, ops: Vec<KernelOp>) -> Vec<(usize, NetlinkError)> {
        let mut failures = Vec::new();
        let (mut position, mut batch) = (0, Batch::default());
        while position < ops.len() {
            let rest = &ops[position..];
            let entries = rest.iter().take_while(|op| Entry::of(op).is_some()).count();
            if entries > 0 {
                self.apply_entries(position, &rest[..entries], &mut failures).await;
                position += entries;
                continue;
            }
            let announced = rest.iter().take_while(|op| announcements::place(op).is_some()).count();
            if announced > 0 {
                self.announce(position, &rest[..announced], &mut failures).await;
                position += announced;
                continue;
            }
            let applied = self.apply_one(&ops[position], &mut batch).await;
            failures.extend(applied.err().map(|it| (position, it)));
            position += 1;
        }
        if failures.iter().any(|(_, error)| error.lost_responses()) {
            self.connections.reset();
        }
        if ops.iter().any(repair::changes_egress) {
            self.adapt_to_host().await;
        }
        failures.shared_sort_by_key(|(position, _)| *position);
        failures
    }

    async fn announce(
        &mut self,
        first: usize,
        ops: &[KernelOp],
        failures: &mut Vec<(usize, NetlinkError)>,
    ) {
        for (namespace, ops) in by_namespace(first, ops, |op| Some((announcements::place(op)?, op)))
        {
            let outcome = match self.connections.network(namespace).await {
                Ok(network) => announcements::apply(network, &ops, failures).await,
                Err(error) => ignore_missing_namespace(error),
            };
            failures.extend(outcome.err().zip(ops.first()).map(|(error, (at, _))| (*at, error)));
        }
    }

    async fn apply_entries(
        &mut self,
        first: usize,
        ops: &[KernelOp],
        failures: &mut Vec<(usize, NetlinkError)>,
    ) {
        let before = failures.len();
        let read = |op| Entry::of(op).map(|entry| (entry.namespace, entry));
        for (namespace, ops) in by_namespace(first, ops, read) {
            match self.connections.network(namespace).await {
                Ok(network) => entries::apply(&mut network.connection, &ops, failures).await,
                Err(error) => failures.extend(entries::unreachable(&ops, &error)),
            }
        }
        let failed: SortedSet<_> = failures[before..].iter().map(|(at, _)| at - first).collect();
        let mut done = SortedMap::<_, Vec<_>>::new();
        for (at, op) in ops.iter().enumerate() {
            if let Some(entry) = Entry::of(op).filter(|_| !failed.contains(&at)) {
                done.entry(entry.namespace).or_default().push(op);
            }
        }
        self.flooding.after_entries(&mut self.connections, &done).await;
        self.filters.after_entries(&mut self.connections, &done).await;
    }

    async fn apply_one(&mut self, op: &KernelOp, batch: &mut Batch) -> Result<(), NetlinkError> {
        batch.before(op);
        self.filters.before(&mut self.connections, op).await;
        match self.execute(op, batch).await {
            Err(NetlinkError::Io { source, .. }) if source.kind() == POSTPONED => return Ok(()),
            done => done?,
        }
        offloads::after(&mut self.connections, op).await;
        self.netfilter.after(&mut self.connections, op, batch).await;
        self.filters.after(&mut self.connections, op).await;
        self.flooding.after(&mut self.connections, op).await
    }

    async fn execute(&mut self, op: &KernelOp, batch: &mut Batch) -> Result<(), NetlinkError> {
        match op {
            KernelOp::EnsureNamespace { name } => self.ensure_namespace(name).await,
            KernelOp::RemoveNamespace { name } => self.remove_namespace(name).await,
            KernelOp::EnsureWireguard { device, moved } => {
                self.wireguard_source = WireguardSource::of(Some(device));
                self.ensure_wireguard(device, moved).await
            }
            KernelOp::RemoveWireguard => self.remove_wireguard().await,
            KernelOp::EnsureBridge { namespace, bridge } => {
                let network = self.connections.network(namespace).await?;
                bridge::ensure(&mut network.connection, bridge).await
            }
            KernelOp::EnsureVxlan { namespace, vxlan } => self.ensure_vxlan(namespace, vxlan).await,
            KernelOp::EnsureEndpoint { namespace, link } => {
                let sandbox = self.open_place(&link.sandbox)?;
                let network = &mut self.connections.network(namespace).await?.connection;
                let filters = self.filters.for_port(namespace, op);
                endpoint::ensure(network, &sandbox, link, filters).await
            }
            KernelOp::EnsureHanded { namespace, link } => {
                let both = self.connections.both(namespace).await?;
                let host = (both.host.connection, both.host.namespace);
                let filters = self.filters.for_port(namespace, op);
                let network = both.network.connection;
                endpoint::ensure_filtered_for_engine(network, host, both.peers, link, filters).await
            }
            KernelOp::EnsureLimits { namespace, port, shaper, limits } => {
                let network = self.connections.network(namespace).await?;
                qdisc::ensure_limits(&mut network.connection, port, shaper, limits).await
            }
            KernelOp::EnsureWayOut { namespace, way: egress } => {
                let rules = batch.host_rules(&mut self.connections, egress).await?;
                let ensured = self.ensure_egress(namespace, egress, rules).await;
                // The cleanup after a failure can remove shared rules.
                ensured.inspect_err(|_| *batch = Batch::default())
            }
            KernelOp::RemoveWayOut { way: egress, .. } => {
                Forwarding::release(&mut self.connections, Some(&egress.host_link)).await?;
                let (host, firewall) = self.connections.outside().await?;
                egress::remove(host, firewall, &egress.host_link, &egress.pools).await
            }
            KernelOp::EnsurePublished { endpoint, ports } => {
                self.ports.hold(&self.connections.host, *endpoint, ports)?;
                let firewall = self.connections.outside().await?.1;
                Gateway::publish(firewall, &SortedMap::from([(*endpoint, ports)])).await
            }
            KernelOp::RemovePublished { endpoint } => {
                let (firewall, none) = (self.connections.outside().await?.1, BTreeSet::new());
                let removed =
                    Gateway::publish(firewall, &SortedMap::from([(*endpoint, &none)])).await;
                self.ports.release(*endpoint);
                removed
            }
            KernelOp::RemoveLink { place, name } => self.remove_link(place, name).await,
            KernelOp::ReplaceFdb { .. }
            | KernelOp::RemoveFdb { .. }
            | KernelOp::ReplaceNeighbour { .. }
            | KernelOp::RemoveNeighbour { .. } => {
                unreachable!("`apply_entries` handles FDB and neighbour operations")
            }
            KernelOp::Announce { .. } => unreachable!("`announce` handles announcements"),
        }
    }

    /// Chooses host ports for an endpoint, and reserves them until the endpoint's ports are
    /// unpublished. Matching ports that the endpoint already holds are reused. If a request fails,
    /// no reservation changes.
    ///
    /// # Errors
    /// [`NetlinkError::PortTaken`] names the last port that was tried.
    pub fn choose_ports(
        &mut self,
        endpoint: EndpointId,
        requests: &[PortRequest],
    ) -> Result<Vec<PublishedPort>, NetlinkError> {
        self.ports.choose(&self.connections.host, endpoint, requests)
    }

    async fn ensure_namespace(&mut self, name: &str) -> Result<(), NetlinkError> {
        let path = self.pin_path(name);
        let made = tokio::task::spawn_blocking(move || {
            let made = namespace::make_pinned(path)?;
            sysctl::write_all(&made, &network_settings())
        });
        made.await
            .map_err(|e| NetlinkError::io("create a namespace", std::io::Error::other(e)))??;
        let network = self.connections.network(name).await?;
        link::set_up(&mut network.connection, "lo").await
    }

    /// Removes a network's namespace. Its links are deleted first, because the kernel destroys a
    /// namespace asynchronously, and the VNIs would stay in use until then.
    async fn remove_namespace(&mut self, name: &str) -> Result<(), NetlinkError> {
        let path = self.pin_path(name);
        let mut outcome = Ok(());
        if namespace::is_pinned(&path) {
            let network = self.connections.network(name).await?;
            for link in link::list(&mut network.connection).await? {
                if matches!(link.kind.as_str(), "vxlan" | "veth" | "bridge") {
                    let removed = link::remove(&mut network.connection, &link.name).await;
                    outcome = outcome.and(removed);
                }
            }
        }
        self.connections.forget(name);
        outcome.and(namespace::unpin(path))
    }

    async fn ensure_vxlan(&mut self, namespace: &str, wanted: &Vxlan) -> Result<(), NetlinkError> {
        let both = self.connections.both(namespace).await?;
        let origin = match (wanted.origin, both.wireguard) {
            (Origin::Host, place) => (both.host.connection, place.map(|place| &place.namespace)),
            (Origin::Wireguard, Some(place)) => (&mut place.connection, Some(&place.namespace)),
            // An earlier operation failed to create the WireGuard device.
            (Origin::Wireguard, None) => return Err(NetlinkError::NoWireguard),
        };
        let (inside, filters) = (both.network, self.filters.for_link(namespace));
        let made =
            vxlan::ensure_from(origin, inside.connection, inside.namespace, wanted, filters).await;
        match made {
            Err(error) if error.is(Errno::EEXIST) => Err(self.vni_in_use(wanted).await),
            outcome => outcome,
        }
    }

    /// Builds the error for a VNI that is in use. The error names the leftover device that has the
    /// VNI, if the device is in the host's namespace or in one of Weft's.
    async fn vni_in_use(&mut self, wanted: &Vxlan) -> NetlinkError {
        let holder = self.find_holder(wanted).await.ok().flatten();
        let unknown = || "a device in an unknown namespace".to_owned();
        NetlinkError::VniInUse {
            vni: wanted.vni.into(),
            port: wanted.port,
            holder: holder.unwrap_or_else(unknown),
        }
    }

    async fn find_holder(&mut self, wanted: &Vxlan) -> Result<Option<String>, NetlinkError> {
        let has = |link: &&Link| {
            let shape = vxlan::Shape::of(link, None);
            shape.is_some_and(|s| s.vni == u32::from(wanted.vni) && s.port == wanted.port)
        };
        let links = link::list(self.connections.host().await?).await?;
        if let Some(link) = links.iter().find(has) {
            return Ok(Some(format!("`{}` in the host's namespace", link.name)));
        }
        for name in namespace::list_pinned(self.connections.pins())? {
            let network = self.connections.network(&name).await?;
            let links = link::list(&mut network.connection).await?;
            if let Some(link) = links.iter().find(has) {
                let path = self.pin_path(&name);
                return Ok(Some(format!("`{}` in `{}`", link.name, path.display())));
            }
        }
        Ok(None)
    }

    /// Whether a network's namespace is pinned and contains this link.
    ///
    /// # Errors
    /// When the kernel query fails.
    pub async fn has_link(&mut self, namespace: &str, name: &str) -> Result<bool, NetlinkError> {
        if !namespace::is_pinned(self.pin_path(namespace)) {
            return Ok(false);
        }
        let network = self.connections.network(namespace).await?;
        let found = link::find(&mut network.connection, name).await;
        Ok(found.inspect_err(|error| self.connections.reset_after(error))?.is_some())
    }

    async fn ensure_egress(
        &mut self,
        namespace: &str,
        egress: &Egress,
        rules: egress::HostRules,
    ) -> Result<(), NetlinkError> {
        let HostAndNetwork { host, network, firewall, .. } =
            self.connections.both(namespace).await?;
        let filters = self.filters.for_link(namespace);
        let ensured = egress::ensure(host, network, firewall, egress, rules, filters).await;
        if ensured.is_err() {
            // The cleanup may have removed the last egress link. Report the original error.
            return ensured.and(Forwarding::release(&mut self.connections, None).await);
        }
        self.forwarding.enable(&mut self.connections, egress).await
    }

    /// Removes a link. A missing namespace counts as success, because its links were deleted with
    /// it.
    async fn remove_link(&mut self, place: &Place, name: &str) -> Result<(), NetlinkError> {
        match place {
            Place::Host => {
                let host = self.connections.host().await?;
                match link::find(host, name).await? {
                    Some(found) if found.group == egress::GROUP => {
                        Forwarding::release(&mut self.connections, Some(name)).await?;
                        let (host, firewall) = self.connections.outside().await?;
                        egress::remove(host, firewall, name, &[]).await
                    }
                    Some(_) => link::remove(host, name).await,
                    None => Ok(()),
                }
            }
            Place::Network(network) => match self.connections.network(network).await {
                Ok(network) => {
                    link::remove_soon(&mut network.connection, &network.namespace, name).await
                }
                Err(error) => ignore_missing_namespace(error),
            },
            Place::Sandbox(path) => match Namespace::open(path) {
                Ok(sandbox) => link::remove(&mut Connection::open(&sandbox).await?, name).await,
                Err(error) => ignore_missing_namespace(error),
            },
        }
    }

    fn open_place(&self, place: &Place) -> Result<Namespace, NetlinkError> {
        match place {
            Place::Host => self.connections.host.try_clone(),
            Place::Network(name) => Namespace::open(self.pin_path(name)),
            Place::Sandbox(path) => Namespace::open(path),
        }
    }

    /// Reads all of Weft's kernel state. A device that is down or misconfigured is omitted, so that
    /// the reconciler repairs it.
    ///
    /// # Errors
    /// When the kernel query fails.
    pub async fn observe(&mut self) -> Result<Observed, NetlinkError> {
        let observed = self.read_all().await;
        match &observed {
            Ok(observed) => {
                let device = observed.wireguard.as_ref().map(|there| &there.device);
                self.wireguard_source = WireguardSource::of(device);
                if device.is_some() {
                    self.mesh.verify(&mut self.connections).await;
                }
                self.adapt_to_host().await;
                self.flooding.verify(&mut self.connections, observed).await;
                self.netfilter.verify(&mut self.connections, observed).await;
                self.filters.verify(&mut self.connections, observed).await;
            }
            Err(error) => self.connections.reset_after(error),
        }
        observed
    }

    async fn read_all(&mut self) -> Result<Observed, NetlinkError> {
        let namespace = self.connections.host.try_clone()?;
        let (connection, firewall) = self.connections.outside().await?;
        let mut host = observe::host(&namespace, connection, firewall).await?;
        let mut observed = Observed {
            host_links: host.names(),
            handed: host.handed.clone(),
            published: std::mem::take(&mut host.gateway.published),
            wireguard: None,
            namespaces: BTreeMap::new(),
        };
        let mut encrypted = None;
        if let Some(place) = self.connections.wireguard().await? {
            observed.wireguard = wireguard::observe(place).await?;
            encrypted = Some(place.namespace.try_clone()?);
        }
        for name in self.connections.network_names()? {
            let network = self.connections.network(&name).await?;
            let connection = &mut network.connection;
            let read = observe::network(connection, &host, encrypted.as_ref()).await?;
            observed.namespaces.insert(name, read);
        }
        Ok(observed)
    }
}

/// Groups operations by namespace, in order, each with its index.
fn by_namespace<'a, T>(
    first: usize,
    ops: &'a [KernelOp],
    read: impl Fn(&'a KernelOp) -> Option<(&'a str, T)>,
) -> SortedMap<&'a str, Vec<(usize, T)>> {
    let mut grouped: SortedMap<&str, Vec<(usize, T)>> = SortedMap::new();
    for (offset, op) in ops.iter().enumerate() {
        if let Some((namespace, op)) = read(op) {
            grouped.entry(namespace).or_default().push((first + offset, op));
        }
    }
    grouped
}

/// The sysctls of a network's namespace, which routes for its endpoints and sends no traffic of its
/// own.
fn network_settings() -> Vec<(String, &'static str)> {
    [
        ("ipv4/ip_forward", "1"),
        ("ipv6/conf/all/forwarding", "1"),
        // Skip duplicate address detection. Allocated addresses are already unique, and detection
        // takes a second, during which packets would be dropped.
        ("ipv6/conf/all/accept_dad", "0"),
        ("ipv6/conf/default/accept_dad", "0"),
        ("ipv6/conf/all/disable_ipv6", "0"),
        ("ipv6/conf/default/disable_ipv6", "0"),
        // Answer ARP for a gateway only on its own bridge.
        ("ipv4/conf/all/arp_ignore", "1"),
        ("ipv4/conf/all/rp_filter", "0"),
        ("ipv4/conf/default/rp_filter", "0"),
        ("ipv4/conf/all/send_redirects", "0"),
        ("ipv4/conf/default/send_redirects", "0"),
        // Bridged frames need no iptables filtering here, and are faster without it.
        ("bridge/bridge-nf-call-iptables", "0"),
        ("bridge/bridge-nf-call-ip6tables", "0"),
        ("bridge/bridge-nf-call-arptables", "0"),
    ]
    .map(|(key, value)| (key.to_owned(), value))
    .to_vec()
}
