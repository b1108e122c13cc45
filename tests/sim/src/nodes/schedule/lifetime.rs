//! Creates and deletes uniquely named stacks for a long time (ADR 74).
//!
//! Partitions and replacements recur. One node is down and one is isolated for most of the run, and
//! a backup from the same time is restored at the end. None of them may bring anything back.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use rand_chacha::ChaCha8Rng;
use weft_api::NetworkId;
use weft_api::access::Publication;
use weft_networkdb::{MemberState, Reach, RecordError, RecordKind};
use weft_node::access::{self, Published};
use weft_node::{Node, policies};
use weft_policy::Policy;

use super::{CONVERGENCE_TIMEOUT, Knobs};
use crate::nodes::invariant::{Invariant, ensure};
use crate::nodes::{Crash, Mutation, Nodes};

pub(super) const HOSTS: usize = 7;
const ACTIVE: [usize; 5] = [0, 1, 2, 3, 4];
const DOWN: usize = 5;
const ISOLATED: usize = 6;
/// The limit on records, which the stacks' removal markers would reach after 300 stacks.
const RECORDS_MAX: usize = 800;
/// A stack is removed once this many newer ones exist.
const LIFETIME: u32 = 1;
/// The number of stacks after which the nodes go away.
const DEPARTURE: u32 = 8;
/// Each period of this many stacks has a partition, and every fourth a replacement.
const PERIOD: u32 = 250;
const PAUSE: Duration = Duration::from_secs(2);
/// Long enough for every removal marker to be archived.
const ARCHIVING: Duration = Duration::from_secs(300);

struct Operator<'a> {
    nodes: &'a mut Nodes,
    rng: &'a mut ChaCha8Rng,
    /// A network that is never deleted, in which each stack also has a service.
    shared: NetworkId,
}

pub(super) fn run(nodes: &mut Nodes, rng: &mut ChaCha8Rng, knobs: &Knobs) -> Duration {
    nodes.vnis = 4096..=0xff_ffff;
    nodes.records_max = (!nodes.planted.is(Mutation::NeverArchives)).then_some(RECORDS_MAX);
    nodes.network.loss = knobs.loss.min(0.02);
    nodes.init(0);
    (1..HOSTS).for_each(|host| nodes.join(host, &[0]));
    nodes.quiet(CONVERGENCE_TIMEOUT);
    nodes.create(0, "shared", None);
    nodes.quiet(CONVERGENCE_TIMEOUT);
    let shared = nodes.network_named(0, "shared").expect("the network exists");
    (0..HOSTS).for_each(|host| nodes.attach(host, shared));
    let mut operator = Operator { nodes, rng, shared };
    operator.configure(0, shared, "kept");
    (0..DEPARTURE).for_each(|stack| operator.deploy(stack));

    let backup = operator.nodes.snapshot(DOWN);
    operator.nodes.crash(DOWN, Crash::Now);
    operator.reconnect();
    let mut stack = DEPARTURE;
    // A creation fails while a node is unreachable but not yet declared failed.
    while operator.nodes.ledger.defined.len() <= knobs.networks as usize {
        match stack % PERIOD {
            50 => operator.partition(),
            150 => operator.reconnect(),
            200 if stack < 2 * PERIOD || (stack / PERIOD).is_multiple_of(4) => operator.replace(),
            _ => {}
        }
        operator.deploy(stack);
        stack += 1;
        operator.check(stack < 2 * knobs.networks + PERIOD, || "creations keep failing".to_owned());
    }
    operator.reconnect();
    for host in ACTIVE.into_iter().cycle().take(4 * ACTIVE.len()) {
        operator.remove_stacks(host, u32::MAX);
        operator.nodes.run(4 * PAUSE);
    }
    operator.nodes.run(ARCHIVING);
    operator.check_size();

    operator.nodes.heal();
    operator.nodes.restart(DOWN);
    operator.check_nothing_returns();
    operator.nodes.roll_back(DOWN, &backup);
    operator.check_nothing_returns();
    operator.nodes.mend();
    operator.nodes.run(ARCHIVING);
    let quiet_after = operator.nodes.quiet(CONVERGENCE_TIMEOUT);
    operator.check_reuse();
    quiet_after
}

/// Returns the number in a stack's name.
fn number(name: &str) -> Option<u32> {
    name.strip_prefix("stack-")?.parse().ok()
}

/// Lists the names of a node's networks, policies and published services.
fn objects(node: &Node) -> BTreeSet<String> {
    let networks = node.db().definitions().map(|one| format!("network {}", one.name));
    let active = policies::versions(node).into_values().flatten();
    let active = active.filter(|(_, version)| version.digest.is_some()).map(|(name, _)| name);
    let waiting = policies::waiting::unbound(node).into_iter().map(|one| one.name);
    let services = access::published(node).into_keys().map(|(_, name)| format!("service {name}"));
    let policies = active.chain(waiting).map(|name| format!("policy {name}"));
    networks.chain(policies).chain(services).collect()
}

impl Operator<'_> {
    fn check(&self, holds: bool, what: impl FnOnce() -> String) {
        self.nodes.hold(ensure(holds, Invariant::NothingAccumulates, what));
    }

    fn command(
        &mut self,
        host: usize,
        run: impl FnOnce(&mut Node, std::time::Instant) -> Result<(), RecordError>,
    ) {
        let now = self.nodes.local(host);
        let result = run(&mut self.nodes.process_mut(host).node, now);
        self.check(result.is_ok(), || format!("host {host} refuses a command: {result:?}"));
        self.nodes.drain(host);
    }

    fn deploy(&mut self, stack: u32) {
        let host = *ACTIVE.choose(self.rng).expect("a host");
        let name = format!("stack-{stack}");
        let pool = format!("10.{}.{}.0/24", stack / 256 % 100, stack % 256);
        self.nodes.create(host, &name, Some(pool.parse().expect("a subnet")));
        self.nodes.run(PAUSE / 2);
        if let Some(network) = self.nodes.network_named(host, &name) {
            self.configure(host, network, &name);
            self.publish(host, self.shared, &name, true);
        }
        let host = *ACTIVE.choose(self.rng).expect("a host");
        self.remove_stacks(host, stack.saturating_sub(LIFETIME));
        self.nodes.run(PAUSE / 2);
        let records = self.nodes.node(host).db().record_store();
        let (counted, is_archiving) = (records.counted(), records.is_archiving());
        self.check(!is_archiving || counted < RECORDS_MAX * 3 / 4, || {
            format!("host {host} counts {counted} records after {stack} stacks")
        });
        if is_archiving {
            let most = &mut self.nodes.ledger.tally.records_max;
            *most = (counted as u64).max(*most);
        }
    }

    /// Gives a network a policy and a published service.
    fn configure(&mut self, host: usize, network: NetworkId, name: &str) {
        let policy = Policy { name: name.to_owned(), ..Policy::default() };
        self.command(host, |node, now| {
            node.write(policies::edit(node, (network, name), Some(&policy)).1, now)
        });
        self.publish(host, network, name, true);
    }

    fn publish(&mut self, host: usize, network: NetworkId, name: &str, is_on: bool) {
        let mut publication = Publication::default();
        publication.ports.push("8080:80".parse().expect("a port"));
        let published = is_on.then_some(Published { publication, labels_of: None });
        self.command(host, |node, now| {
            node.write(access::set_published(node, (network, name), published), now)
        });
    }

    /// Removes what a host knows of the stacks before `end`. A policy is removed either before its
    /// network, or later while it waits.
    fn remove_stacks(&mut self, host: usize, end: u32) {
        let is_old = |name: &str| number(name).is_some_and(|stack| stack < end);
        let node = self.nodes.node(host);
        let waiting = policies::waiting::unbound(node);
        let services = access::published(node);
        let networks = node.db().definitions().filter(|one| !node.db().is_barred(one.id));
        let networks: Vec<_> = networks.map(|one| (one.id, one.name.clone())).collect();
        for one in waiting.iter().filter(|one| is_old(&one.network)) {
            self.command(host, |node, now| {
                node.write(policies::waiting::remove_all(node, &one.network), now)
            });
        }
        for (network, name) in services.keys().filter(|(_, name)| is_old(name)) {
            self.publish(host, *network, name, false);
        }
        for (network, name) in networks.iter().filter(|(_, name)| is_old(name)) {
            if self.rng.random_bool(0.5) {
                self.command(host, |node, now| {
                    node.write(policies::edit(node, (*network, name), None).1, now)
                });
            }
            self.nodes.delete(host, *network);
        }
    }

    fn partition(&mut self) {
        let mut hosts = ACTIVE;
        hosts.shuffle(self.rng);
        let (one, other) = hosts.split_at(self.rng.random_range(1..=2));
        self.nodes.split(one, other);
    }

    /// Ends the partition of the active hosts.
    fn reconnect(&mut self) {
        self.nodes.heal();
        self.nodes.split(&[ISOLATED], &[&ACTIVE[..], &[DOWN]].concat());
    }

    fn replace(&mut self) {
        let mut hosts = ACTIVE;
        hosts.shuffle(self.rng);
        let [old, peer, ..] = hosts;
        let id = self.nodes.node(old).id();
        self.nodes.ledger.tally.replacements += 1;
        self.nodes.run(5 * PAUSE);
        self.nodes.destroy(old);
        let is_in = |nodes: &Nodes, state| nodes.node(peer).db().standing(id) == Some(state);
        self.nodes.until(CONVERGENCE_TIMEOUT, "it fails", |it| is_in(it, MemberState::Failed));
        self.nodes.run(5 * PAUSE);
        self.nodes.forget_nodes(peer, vec![id], Reach::Everyone);
        self.nodes.until(CONVERGENCE_TIMEOUT, "removal", |it| is_in(it, MemberState::Forgotten));
        self.nodes.join(old, &[peer]);
        self.nodes.run(10 * PAUSE);
        self.nodes.until(CONVERGENCE_TIMEOUT, "it is ready", |it| it.node(old).db().is_ready());
        self.nodes.attach(old, self.shared);
    }

    /// Checks the size of the records once no stack is left.
    fn check_size(&mut self) {
        let db = self.nodes.node(0).db();
        let deleted = self.nodes.ledger.defined.len() - 1;
        let bytes = |kind| db.records(kind).map(|(_, state)| state.len()).sum::<usize>();
        let (networks, names) = (RecordKind::ARCHIVED_NETWORKS, RecordKind::ARCHIVED_RECORDS);
        // A stack has a policy by name, a service in `shared`, and at most two edits of it.
        let holds = bytes(networks) == 20 * deleted && bytes(names) <= 4 * 16 * deleted;
        self.check(holds, || format!("{deleted} stacks take {:?}", [networks, names].map(bytes)));
        let [records, ..] = self.nodes.node(0).usage();
        let kinds =
            [RecordKind::DELETED, RecordKind::POLICY, RecordKind::ACCESS, RecordKind::TUNNEL_END];
        let counts = kinds.map(|kind| db.records(kind).count());
        self.check(records.used < 40 && counts.iter().sum::<usize>() < 30, || {
            format!("{records:?} remain, and of {kinds:?}: {counts:?}")
        });
        let ranges = bytes(RecordKind::RANGES);
        self.nodes.ledger.tally.range_bytes = ranges as u64;
    }

    /// Checks that the active hosts never see a removed object, and that the others drop theirs.
    fn check_nothing_returns(&mut self) {
        let kept = ["network shared", "policy kept", "service kept"].map(str::to_owned).into();
        for step in (0..600).rev() {
            self.nodes.run(Duration::from_millis(100));
            for host in self.nodes.members().filter(|host| step == 0 || ACTIVE.contains(host)) {
                let objects = objects(self.nodes.node(host));
                self.nodes.hold(ensure(objects == kept, Invariant::NothingResurrects, || {
                    format!("host {host} has {objects:?}")
                }));
            }
        }
    }

    /// Checks that an archived name can be used again, on a node whose Lamport time is behind.
    fn check_reuse(&mut self) {
        let name = format!("stack-{DEPARTURE}0");
        self.nodes.create(ISOLATED, &name, None);
        self.nodes.quiet(CONVERGENCE_TIMEOUT);
        let network = self.nodes.network_named(ISOLATED, &name).expect("the network exists");
        self.configure(ISOLATED, network, &name);
        self.publish(ISOLATED, self.shared, &name, true);
        self.nodes.run(ARCHIVING);
        self.nodes.quiet(CONVERGENCE_TIMEOUT);
        let node = self.nodes.node(0);
        let exists = policies::read(node, network, &name).is_some()
            && access::published(node).contains_key(&(self.shared, name.clone()));
        self.check(exists, || format!("the policy or service of the new `{name}` is missing"));
    }
}
