//! One network's policies and containers, and their compiled table.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex};

use weft_api::control::{AgentError, Answer};
use weft_api::{EndpointId, Mac, NetworkId};
use weft_collections::{SortedMap, SortedSet};
use weft_node::policies::perimeter::{HostAddresses, PerimeterSource};
use weft_node::policies::{self, TopologySource, Versions};
use weft_node::{State, access};
use weft_policy::{
    Compiler, Member, Mode, Perimeter, Policy, PolicySet, Port, Table, TooLarge, Topology, Verdict,
};

use super::Networks;
use super::dns::ServerCache;
use crate::runtime::locks::locked;

/// A topology that is built when it is first read. Most are replaced before that.
pub(crate) type LazyTopology = Arc<LazyLock<Topology, Box<dyn FnOnce() -> Topology + Send>>>;

fn lazily(build: impl FnOnce() -> Topology + Send + 'static) -> LazyTopology {
    Arc::new(LazyLock::new(Box::new(build)))
}

/// A decoded policy or the decoding error, with the hash of its JSON.
type Decoded = (u64, Result<Arc<Policy>, String>);

/// The policies of one network, as this host enforces them.
#[derive(Debug, Clone)]
pub(crate) struct Enforced {
    /// The network's name.
    pub(crate) name: String,
    pub(crate) topology: LazyTopology,
    pub(crate) perimeter: Arc<Perimeter>,
    /// Why `table` is not the current policies' table. It is then the last good one, or a fallback.
    pub(crate) error: Option<String>,
    pub(super) table: Arc<Table>,
    pub(super) last_good: Option<Arc<Compiled>>,
    /// Until this agent first compiles the policies: the containers that have not changed since
    /// the previous agent stopped. Its table in the kernel stays valid for them.
    unchanged: Option<SortedSet<Mac>>,
    source: Source,
    decoded: SortedMap<String, Decoded>,
    pub(super) compilation: Arc<Compilation>,
}

/// The state that a table passes on to the result of its next update.
#[derive(Debug, Default)]
pub(super) struct Compilation {
    /// `None` if the next change needs a full compilation.
    compiler: Mutex<Option<Compiler>>,
    pub(super) servers: Mutex<ServerCache>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    topology: TopologySource,
    perimeter: Arc<PerimeterSource>,
    /// The revision at which `perimeter` was read.
    revision: access::Revision,
}

impl Source {
    fn build(&self) -> (Topology, Perimeter) {
        let mut topology = self.topology.build();
        let perimeter = self.perimeter.build(&mut topology);
        (topology, perimeter)
    }
}

/// A table, and what it was compiled from.
#[derive(Debug)]
pub(super) struct Compiled {
    pub(super) policies: Vec<Arc<Policy>>,
    pub(super) topology: LazyTopology,
    pub(super) perimeter: Arc<Perimeter>,
    pub(super) table: Arc<Table>,
}

impl Compiled {
    fn new(
        policies: Vec<Arc<Policy>>,
        topology: LazyTopology,
        perimeter: Arc<Perimeter>,
    ) -> Result<(Arc<Self>, Compiler), String> {
        let built =
            Compiler::new(&policies.iter().map(Arc::as_ref).collect(), &topology, &perimeter);
        let (compiler, table) = built.map_err(|error| error.to_string())?;
        Ok((Arc::new(Self { policies, topology, perimeter, table: Arc::new(table) }), compiler))
    }

    /// Returns the table without the containers that have since left or changed.
    fn restricted_to(&self, topology: &Topology) -> Table {
        let current: SortedMap<_, _> =
            topology.members.iter().map(|one| (one.mac, without_extensions(one))).collect();
        let members = self.topology.members.iter();
        self.table.without(
            members.filter(|member| current.get(&member.mac) != Some(&without_extensions(member))),
        )
    }
}

/// The inputs of a network's last good table, as the previous agent stored them.
pub(super) type StoredInputs = (Vec<Policy>, Topology, Perimeter);

/// What the previous agent left for one network.
#[derive(Debug, Clone, Default)]
pub(super) struct Inherited {
    pub(super) table: Option<StoredInputs>,
    /// The containers that it knew last.
    pub(super) endpoints: BTreeSet<EndpointId>,
}

impl Enforced {
    /// Applies the changes of containers. Returns `None` if that needs a full compilation.
    fn updated(&self, source: &Source) -> Option<Self> {
        let mut compiler = locked(&self.compilation.compiler).take()?;
        let policies = self.last_good.as_ref()?.policies.clone();
        let changes = source.topology.changes_since(&self.source.topology);
        let is_same = changes.is_empty()
            && source.perimeter == self.source.perimeter
            && source.topology.has_hosts_of(&self.source.topology);
        let (source, copy) = (source.clone(), source.clone());
        let mut new = Self { topology: lazily(move || copy.build().0), source, ..self.clone() };
        if !is_same {
            let (perimeter, hosts) = new.source.perimeter.build_from(&new.source.topology);
            let inputs = (&policies.iter().map(Arc::as_ref).collect(), &hosts, &perimeter);
            let table;
            (compiler, table) = compiler.update(&self.table, &changes, inputs)?;
            (new.table, new.perimeter) = (Arc::new(table), Arc::new(perimeter));
            let Self { topology, perimeter, table, .. } = new.clone();
            new.last_good = Some(Arc::new(Compiled { policies, topology, perimeter, table }));
        }
        // If the caller is cancelled, the advanced compiler must be dropped with its table.
        let servers = std::mem::take(&mut *locked(&self.compilation.servers)).into();
        new.compilation = Arc::new(Compilation { compiler: Some(compiler).into(), servers });
        Some(new)
    }

    /// Returns the containers of `unchanged` that are still the same in a later topology.
    fn unchanged_in(&self, topology: &Topology) -> Option<SortedSet<Mac>> {
        let identity = |one: &Member| without_extensions(one).identity;
        let known: SortedMap<_, _> =
            self.topology.members.iter().map(|one| (one.endpoint, identity(one))).collect();
        let same = macs_of(topology, |one| known.get(&one.endpoint) == Some(&identity(one)));
        Some(self.unchanged.as_ref()? & &same)
    }

    /// Returns whether the installed table denies a new connection.
    pub(crate) fn denies(&self, from: IpAddr, to: IpAddr, port: Port) -> bool {
        self.table.verdict(from, to, port) == Verdict::Denied
    }

    pub(crate) fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.decoded.values().filter_map(|(_, policy)| policy.as_deref().ok())
    }
}

/// Labels gain their extensions when their node is upgraded, which does not change the container.
fn without_extensions(member: &Member) -> Member {
    let mut member = member.clone();
    if let Some(identity) = &mut member.identity {
        identity.labels = identity.labels.split().0;
    }
    member
}

/// Returns the MAC addresses that only selected containers have.
fn macs_of(topology: &Topology, selects: impl Fn(&Member) -> bool) -> SortedSet<Mac> {
    let others = topology.members.iter().filter(|one| !selects(one));
    let others: SortedSet<_> = others.map(|one| one.mac).collect();
    topology.members.iter().map(|one| one.mac).filter(|mac| !others.contains(mac)).collect()
}

/// What a network's table is compiled from.
#[derive(Debug)]
pub(super) struct Inputs {
    name: String,
    source: Source,
    /// Each policy's hash, and its JSON unless it is already decoded.
    policies: SortedMap<String, (u64, Option<Vec<u8>>)>,
}

impl Inputs {
    /// Reads the inputs of all networks that have a policy.
    pub(super) fn of_all(
        state: &State,
        versions: &Versions,
        known: &Networks,
        own: &HostAddresses,
    ) -> SortedMap<NetworkId, Self> {
        let inputs = versions.iter().filter_map(|(id, versions)| {
            let present = versions.iter().filter_map(|(name, version)| {
                let decoded = known.get(id).and_then(|network| network.decoded.get(name));
                let is_known = decoded.map(|(digest, _)| *digest) == version.digest;
                let json = if is_known { None } else { policies::read(state, *id, name) };
                Some((name.clone(), (version.digest?, json)))
            });
            let present: SortedMap<_, _> = present.collect();
            let network = state.definition(*id).filter(|_| !present.is_empty())?;
            let revision = access::revision(state);
            let last = known.get(id).map(|it| &it.source).filter(|it| it.revision == revision);
            let last = last.filter(|it| it.perimeter.addresses.get(&state.id()) == Some(own));
            let read = || Arc::new(PerimeterSource::of(state, *id, own));
            let perimeter = last.map_or_else(read, |it| it.perimeter.clone());
            let source =
                Source { topology: TopologySource::of(state, network), perimeter, revision };
            Some((*id, Self { name: network.name.clone(), source, policies: present }))
        });
        inputs.collect()
    }

    /// Compiles the table. Returns `before` itself if nothing has changed.
    pub(super) async fn compile(
        self,
        before: Option<&Arc<Enforced>>,
        inherited: Inherited,
    ) -> Arc<Enforced> {
        let is_current = |it: &&Arc<Enforced>| it.source == self.source && self.has_policies_of(it);
        if let Some(before) = before.filter(is_current) {
            return before.clone();
        }
        let before = before.cloned();
        match tokio::task::spawn_blocking(move || self.build(before.as_deref(), inherited)).await {
            Ok(enforced) => Arc::new(enforced),
            // The runtime is shutting down, or the compiler has panicked and so ends the agent.
            Err(_) => std::future::pending().await,
        }
    }

    fn has_policies_of(&self, before: &Enforced) -> bool {
        before.decoded.keys().eq(self.policies.keys())
            && self.policies.values().all(|(_, json)| json.is_none())
    }

    fn build(self, before: Option<&Enforced>, inherited: Inherited) -> Enforced {
        let same_policies = before.filter(|it| self.has_policies_of(it));
        if let Some(updated) = same_policies.and_then(|it| it.updated(&self.source)) {
            return updated;
        }
        let (topology, perimeter) = self.source.build();
        let (topology, perimeter) = (lazily(move || topology), Arc::new(perimeter));
        if let Some(same) =
            same_policies.filter(|it| **it.topology == **topology && it.perimeter == perimeter)
        {
            return Enforced { source: self.source, ..same.clone() };
        }
        let decode = |(name, (digest, json)): (String, (u64, Option<Vec<u8>>))| {
            let known =
                before.and_then(|before| before.decoded.get(&name)).filter(|_| json.is_none());
            let policy = known.map(|(_, policy)| policy.clone()).unwrap_or_else(|| {
                let decoded = Policy::from_record(&json.unwrap_or_default()).map(Arc::new);
                decoded
                    .map_err(|error| format!("this release cannot read policy `{name}`: {error}"))
            });
            (name, (digest, policy))
        };
        let decoded: SortedMap<String, Decoded> = self.policies.into_iter().map(decode).collect();
        let policies: Result<Vec<_>, _> =
            decoded.values().map(|(_, policy)| policy.clone()).collect();
        let compiled = policies
            .clone()
            .and_then(|all| Compiled::new(all, topology.clone(), perimeter.clone()));
        let error = compiled.as_ref().err().cloned();
        let (compiled, mut compiler) = compiled.ok().unzip();
        // Among containers with one address, any change can decide which of them are omitted.
        compiler.take_if(|it| !it.can_update() || self.source.topology.has_omissions(&topology));
        let last_good = compiled.or_else(|| before?.last_good.clone()).or_else(|| {
            let (policies, topology, perimeter) = inherited.table?;
            let policies = policies.into_iter().map(Arc::new).collect();
            Some(Compiled::new(policies, lazily(move || topology), Arc::new(perimeter)).ok()?.0)
        });
        let mut table = match &last_good {
            Some(current) if error.is_none() => current.table.clone(),
            Some(earlier) => Arc::new(earlier.restricted_to(&topology)),
            None => Arc::new(fallback(&decoded, &topology, &perimeter)),
        };
        let unchanged = error.as_ref().and_then(|_| match before {
            Some(before) => before.unchanged_in(&topology),
            None => Some(macs_of(&topology, |one| inherited.endpoints.contains(&one.endpoint))),
        });
        if let (Ok(policies), Some(members)) = (&policies, &unchanged) {
            let policies = PolicySet::from_iter(policies.iter().map(Arc::as_ref));
            Arc::make_mut(&mut table).prefer_installed(&policies, members.clone());
        }
        Enforced {
            name: self.name,
            topology,
            perimeter,
            error,
            table,
            last_good,
            unchanged,
            source: self.source,
            decoded,
            compilation: Arc::new(Compilation { compiler: compiler.into(), ..Default::default() }),
        }
    }
}

/// Returns the table for policies that do not compile, if there is no last good one. With all
/// containers unidentified, the policies allow no more than otherwise, and need few classes.
fn fallback(
    decoded: &SortedMap<String, Decoded>,
    topology: &Topology,
    perimeter: &Perimeter,
) -> Table {
    let is_audit = |(_, one): &Decoded| one.as_ref().is_ok_and(|it| it.mode == Mode::Audit);
    let mode = if decoded.values().all(is_audit) { Mode::Audit } else { Mode::Enforce };
    let readable = decoded.values().filter_map(|(_, policy)| policy.as_deref().ok());
    let readable = PolicySet::from_iter(readable);
    let mut unidentified = topology.clone();
    unidentified.members.iter_mut().for_each(|member| member.identity = None);
    if decoded.values().all(|(_, policy)| policy.is_ok())
        && let Ok(mut table) = Table::build(&readable, &unidentified, perimeter)
    {
        // The data path must tell this table from a complete one, which it prefers.
        table.version = !table.version;
        return table;
    }
    Table::closed(topology, mode, readable.engine_mode())
}

/// Runs the compiler, which can take a while, off the runtime's threads.
pub(crate) async fn compiling<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TooLarge> + Send + 'static,
) -> Answer<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| AgentError::internal(error.to_string()))?.map_err(|error| {
        AgentError::invalid(error.to_string())
            .with_hint("merge CIDRs, or replace long lists of selectors with one label")
    })
}

#[cfg(test)]
mod tests {
    use weft_policy::{Identity, Verdict};

    use super::*;
    use crate::core::tests::Fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cancelled_update_leaves_no_compiler_that_is_ahead_of_its_table() {
        let fixture = Fixture::new().await;
        let (node, name) = (fixture.node(), "blue".to_owned());
        let topology = TopologySource::of(node, node.definitions().next().unwrap());
        let source =
            Source { topology, perimeter: Arc::default(), revision: access::revision(node) };
        let policies = [(Policy::ICC.to_owned(), (0, Some(Policy::without_icc(&name).to_json())))];
        let inputs = Inputs { name, source: source.clone(), policies: policies.into() };
        let first = inputs.build(None, Inherited::default());
        let second = first.updated(&source).unwrap();
        drop(second.updated(&source).unwrap());
        assert!(second.updated(&source).is_none());
    }

    #[test]
    fn policies_that_exceed_a_limit_still_allow_what_needs_no_identity() {
        let clients = (0..1500).map(|n| format!("172.20.{}.{}/32", n / 250, n % 250));
        let ports = (1..=1500).map(|number| (2 * number).to_string());
        let allow = serde_json::json!([
            {"from": Vec::from_iter(clients), "to": ["name:db"], "ports": Vec::from_iter(ports)},
            {"from": ["all"], "to": ["all"], "ports": ["81"]},
        ]);
        let isolate = serde_json::json!({"ingress": ["name:db"]});
        let json =
            serde_json::json!({"name": "p", "network": "n", "isolate": isolate, "allow": allow});
        let policy: Policy = serde_json::from_value(json).unwrap();
        let address = std::net::IpAddr::from([10, 1, 0, 2]);
        let db = Member {
            endpoint: EndpointId::from_bytes([2; 16]),
            node: Default::default(),
            name: "db".to_owned(),
            mac: "02:00:00:00:00:02".parse().unwrap(),
            addresses: vec![address],
            identity: Some(Identity { names: vec!["db".to_owned()], labels: Default::default() }),
        };
        let pools = vec!["10.1.0.0/24".parse().unwrap()];
        let topology = Topology { pools, members: vec![db], ..Topology::default() };
        assert!(
            Table::build(&PolicySet::from_iter([&policy]), &topology, &Perimeter::default())
                .is_err()
        );
        let allows = |decoded: &SortedMap<String, Decoded>| {
            let table = fallback(decoded, &topology, &Perimeter::default());
            let verdict =
                |port: &str| table.verdict([192, 0, 2, 1].into(), address, port.parse().unwrap());
            ["80/tcp", "81/tcp"].map(|port| verdict(port) == Verdict::Allowed)
        };
        let mut decoded = SortedMap::new();
        decoded.insert("p".to_owned(), (0, Ok(Arc::new(policy))));
        assert_eq!(allows(&decoded), [false, true]);
        decoded.insert("q".to_owned(), (0, Err("unreadable".to_owned())));
        assert_eq!(allows(&decoded), [false, false]);
    }
}
