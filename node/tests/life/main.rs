//! Tests of a single node, with a simulated disk and a scripted driver.

mod full_records;
mod swarm_services;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_api::control::{AgentError, AttachmentKey, NetworkCreate};
use weft_api::{Boot, ClusterId, Definition, EndpointId, Mac, NodeId, Space, Write};
use weft_ipam::{BlockPool, ClusterPools};
use weft_names::Membership;
use weft_networkdb::{Key, KeyRing};
use weft_node::endpoints::{
    AddressPlan, AllocatedBy, Answer, Call, Container, CreateEndpoint, Done, End, EndpointCommand,
    EngineEndpoint, FamilyPolicy, Leave, Operation, Place, PlacedBy, Refusal, Reply,
};
use weft_node::labels::EngineLabels;
use weft_node::migrations::is_membership_unknown;
use weft_node::projects::COMPOSE_PROJECT;
use weft_node::{Effect, HOSTNAMES_TABLE, Hostnames, Node, NodeConfig, ReservationRequest};
use weft_policy::Labels;

const SECOND: Duration = Duration::from_secs(1);

/// A host, and the operations that its driver received.
struct Host {
    node: Node,
    now: Instant,
    disk: BTreeMap<(Space, Vec<u8>), Vec<u8>>,
    answers: BTreeMap<Call, Answer>,
    operations: Vec<&'static str>,
    /// The operation that the driver fails.
    refuses: Option<&'static str>,
    /// The agent is killed after this many operations.
    dies_after: usize,
    calls: u64,
}

#[expect(clippy::disallowed_methods, reason = "the start of virtual time has no other source")]
fn origin() -> Instant {
    Instant::now()
}

fn start(disk: &BTreeMap<(Space, Vec<u8>), Vec<u8>>, boot: u64, now: Instant) -> Node {
    let config = NodeConfig {
        cluster: ClusterId::from_bytes([1; 16]),
        node: NodeId::from_bytes([2; 16]),
        boot: Boot { counter: boot, nonce: boot },
        name: "one".to_owned(),
        advertise: "192.0.2.1:7946".parse().expect("a constant"),
        keys: KeyRing::new(1, Key::from_bytes([3; 32])),
        seed: [4; 32],
        rest: Duration::ZERO,
    };
    let records = disk.iter().map(|((space, key), value)| (*space, key.clone(), value.clone()));
    Node::new(config, records.collect(), now).expect("its own records")
}

const fn name_of(work: &Operation) -> &'static str {
    match work {
        Operation::MakeNetwork(_) => "make network",
        Operation::EndNetwork(_) => "end network",
        Operation::LetGo(_) => "let go",
        Operation::Allocate { .. } => "allocate",
        Operation::MakeEndpoint { .. } => "make",
        Operation::EndEndpoint { .. } => "end",
        Operation::Join { .. } => "join",
        Operation::Leave { .. } => "leave",
        Operation::Publish { .. } => "publish",
        Operation::Unpublish { .. } => "unpublish",
    }
}

fn done(work: Operation) -> Done {
    if let Operation::MakeEndpoint { endpoint, .. } = work {
        Done::Made(endpoint.mac)
    } else if let Operation::Join { sandbox, .. } = work {
        Done::Joined(sandbox, Vec::new())
    } else if let Operation::Publish { ports, .. } = work {
        Done::Published(ports)
    } else {
        Done::Whole
    }
}

impl Host {
    fn new() -> Self {
        let (now, disk) = (origin(), BTreeMap::new());
        let mut host = Self {
            node: start(&disk, 1, now),
            now,
            disk,
            answers: BTreeMap::new(),
            operations: Vec::new(),
            refuses: None,
            dies_after: usize::MAX,
            calls: 0,
        };
        let pool = |pool: &str, block_prefix| BlockPool {
            pool: pool.parse().expect("a constant"),
            block_prefix,
        };
        let pools = ClusterPools {
            vnis: 1000..=1999,
            default4: pool("10.128.0.0/20", 28),
            default6: pool("fd00:1::/56", 64),
        };
        host.node.found_cluster(&pools, now);
        // Advance the clock until the new node, which has no peers to wait for, becomes ready.
        for _ in 0..20 {
            host.pass(SECOND / 10);
        }
        host
    }

    /// Performs the actions that the state machine requests, in the agent's order: disk writes
    /// first, then the rest. Stops after `dies_after` driver operations, to simulate a crash.
    fn drain(&mut self) {
        loop {
            let mut outputs = Vec::new();
            while let Some(output) = self.node.poll_effect() {
                let Effect::Persist(Write { space, key, value }) = output else {
                    outputs.push(output);
                    continue;
                };
                match value {
                    Some(value) => self.disk.insert((space, key), value),
                    None => self.disk.remove(&(space, key)),
                };
            }
            if outputs.is_empty() {
                return;
            }
            for output in outputs {
                if let Effect::Answered { call, answer } = output {
                    let earlier = self.answers.insert(call, *answer);
                    assert_eq!(earlier, None, "a call was answered twice");
                } else if let Effect::Operation { id, operation: work } = output {
                    if self.operations.len() >= self.dies_after {
                        return;
                    }
                    let name = name_of(&work);
                    self.operations.push(name);
                    let outcome = if self.refuses == Some(name) {
                        Err(AgentError::forbidden("no room"))
                    } else {
                        Ok(done(*work))
                    };
                    self.node.worked(id, outcome, self.now);
                }
            }
        }
    }

    /// Makes a call and returns its response, if there was one.
    fn ask(&mut self, ask: impl FnOnce(&mut Node, Call, Instant)) -> Option<Answer> {
        self.calls += 1;
        let call = Call(self.calls);
        ask(&mut self.node, call, self.now);
        self.drain();
        self.answers.get(&call).cloned()
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.node.handle_timeout(self.now);
        self.drain();
    }

    /// Kills the agent and restarts it from its disk.
    fn restart(&mut self) {
        assert_eq!(self.restart_with(None), []);
    }

    /// Restarts with a driver that fails one operation. Returns the objects that were not restored.
    fn restart_with(&mut self, refuses: Option<&'static str>) -> Vec<Option<EndpointId>> {
        self.node = start(&self.disk, self.calls + 2, self.now);
        (self.dies_after, self.refuses) = (usize::MAX, refuses);
        self.operations.clear();
        self.drain();
        match self.ask(|node, call, now| node.resume(&[].into(), call, now)) {
            Some(Ok(Reply::Resumed(failed))) => failed.into_iter().map(|(_, id, _)| id).collect(),
            other => panic!("{other:?}"),
        }
    }

    fn network(&mut self) -> Definition {
        let mut request = NetworkCreate::named("blue");
        let subnet = "10.1.0.0/29".parse().expect("a constant");
        request.subnets.push(weft_api::control::SubnetRequest::of(subnet));
        let id = weft_api::NetworkId::from_bytes([9; 16]);
        match self.ask(|node, call, now| node.define_network(id, request, Vec::new(), call, now)) {
            Some(Ok(Reply::Network(definition))) => *definition,
            other => panic!("{other:?}"),
        }
    }

    /// The number of addresses in the network that can still be allocated.
    fn free(&self) -> u128 {
        let subnets = self.node.ipam().holdings().into_iter();
        let subnets = subnets.filter(|one| matches!(one.space, weft_ipam::Space::Subnet { .. }));
        subnets.filter_map(|one| one.local).map(|local| local.free + local.resting).sum()
    }
}

fn make(definition: &Definition, id: u8) -> CreateEndpoint {
    CreateEndpoint {
        id: EndpointId::from_bytes([id; 16]),
        network: definition.id,
        name: Some(format!("e{id}")),
        addresses: AddressPlan::of(definition, &[], &[], FamilyPolicy::Given)
            .expect("nothing is asked for"),
        mac: None,
        options: BTreeMap::new(),
        engine: None,
        container: None,
        place: Some(place(id)),
    }
}

fn place(id: u8) -> Box<Place> {
    Box::new(Place {
        key: format!("/netns/{id}"),
        ifname: "eth0".to_owned(),
        is_named: true,
        default_route: true,
        there: Vec::new(),
        id: id.to_string(),
        boot: None,
        placed_by: PlacedBy::Driver,
    })
}

fn of_engine(definition: &Definition, id: u8, addresses: &[std::net::IpAddr]) -> CreateEndpoint {
    let engine = EngineEndpoint {
        engine_network: "n".to_owned(),
        engine_endpoint: format!("engine's {id}"),
        borrowed: Vec::new(),
        named: Vec::new(),
        published: None,
    };
    let addresses = AddressPlan::of(definition, addresses, &[], FamilyPolicy::LeftOut)
        .expect("addresses of the network");
    CreateEndpoint { addresses, engine: Some(engine), place: None, ..make(definition, id) }
}

const fn book(definition: &Definition, pool: ipnetwork::IpNetwork, id: u8) -> ReservationRequest {
    ReservationRequest {
        network: definition.id,
        pool,
        address: None,
        within: None,
        mac: Some(Mac::from_bytes([2, 0, 0, 0, 0, id])),
        by: AllocatedBy::ThisNode,
        endpoint: EndpointId::from_bytes([id; 16]),
        now_s: 0,
    }
}

#[test]
fn deletion_undoes_each_step_of_creation() {
    let mut host = Host::new();
    let blue = host.network();
    let free = host.free();
    let id = EndpointId::from_bytes([1; 16]);
    let made = host.ask(|node, call, now| node.make_endpoint(make(&blue, 1), call, now));
    let Some(Ok(Reply::Endpoint(endpoint))) = made else { panic!("{made:?}") };
    assert_eq!(host.operations, ["make network", "make", "join"]);
    assert!(endpoint.address.is_some() && endpoint.mac.is_some() && endpoint.sandbox.is_some());
    assert_eq!(host.free(), free - 1);
    host.operations.clear();
    let apart = host
        .ask(|node, call, now| node.order(id, EndpointCommand::End(End::Apart), Some(call), now));
    assert!(matches!(apart, Some(Err(Refusal::Joined(..)))), "{apart:?}");
    let end = EndpointCommand::End(End::Always);
    assert_eq!(
        host.ask(|node, call, now| node.order(id, end, Some(call), now)),
        Some(Ok(Reply::Done))
    );
    assert_eq!(host.operations, ["leave", "end", "end network"]);
    assert_eq!(host.free(), free);
    assert!(host.node.endpoints().is_empty() && host.node.is_at_rest());
}

#[test]
fn driver_failure_leaves_nothing_behind() {
    for (refuses, operations) in [
        ("make network", &["make network"][..]),
        ("make", &["make network", "make", "end network"]),
        ("join", &["make network", "make", "join", "end", "end network"]),
    ] {
        let mut host = Host::new();
        let blue = host.network();
        let (free, disk) = (host.free(), host.disk.clone());
        host.refuses = Some(refuses);
        let made = host.ask(|node, call, now| node.make_endpoint(make(&blue, 1), call, now));
        assert!(matches!(made, Some(Err(Refusal::Driver(_)))), "{refuses}: {made:?}");
        assert_eq!(host.operations, operations);
        assert_eq!(host.free(), free, "{refuses}");
        let kept = |disk: &BTreeMap<(Space, Vec<u8>), Vec<u8>>| -> Vec<Vec<u8>> {
            let of = disk.keys().filter(|(space, _)| *space == Space::Controller);
            of.map(|(_, key)| key.clone()).collect()
        };
        assert_eq!(kept(&host.disk), kept(&disk), "{refuses}");
    }
}

#[test]
fn endpoint_creation_is_atomic_across_a_crash() {
    for steps in 0..=3 {
        let mut host = Host::new();
        let blue = host.network();
        let free = host.free();
        host.dies_after = steps;
        let made = host.ask(|node, call, now| node.make_endpoint(make(&blue, 1), call, now));
        assert_eq!(made.is_some(), steps == 3, "after {steps}");
        host.restart();
        let there = host.node.endpoints().all().count();
        assert_eq!(there, usize::from(steps == 3), "after {steps}");
        assert_eq!(host.free(), free - there as u128, "after {steps}");
        assert_eq!(host.operations.len(), 3 * there, "after {steps}: {:?}", host.operations);
    }
}

#[test]
fn repeated_engine_calls_are_idempotent() {
    let mut host = Host::new();
    let blue = host.network();
    let pool = blue.subnets[0].pool;
    let book = || book(&blue, pool, 5);
    let first = host.ask(|node, call, now| node.book_address(book(), call, now));
    assert_eq!(host.ask(|node, call, now| node.book_address(book(), call, now)), first);
    let Some(Ok(Reply::Address(address))) = first else { panic!("{first:?}") };
    let make = || of_engine(&blue, 5, &[address.ip()]);
    let made = host.ask(|node, call, now| node.make_endpoint(make(), call, now));
    assert!(matches!(made, Some(Ok(Reply::Endpoint(_)))), "{made:?}");
    let operations = host.operations.len();
    assert_eq!(host.ask(|node, call, now| node.make_endpoint(make(), call, now)), made);
    assert_eq!(host.operations.len(), operations);
    let other = of_engine(&blue, 5, &["10.1.0.6".parse().unwrap()]);
    let other = host.ask(|node, call, now| node.make_endpoint(other, call, now));
    assert!(matches!(other, Some(Err(Refusal::Differs(_)))), "{other:?}");
}

#[test]
fn leaving_releases_unused_reservations() {
    let mut host = Host::new();
    let blue = host.network();
    let free = host.free();
    let pool = blue.subnets[0].pool;
    let booked = host.ask(|node, call, now| node.book_address(book(&blue, pool, 5), call, now));
    assert!(matches!(booked, Some(Ok(_))), "{booked:?}");
    assert_eq!(host.free(), free - 1);
    host.node.leave(host.now);
    host.drain();
    assert_eq!(host.free(), free);
    let late = host.ask(|node, call, now| node.book_address(book(&blue, pool, 6), call, now));
    assert_eq!(late, Some(Err(Refusal::Leaving)));
}

#[test]
fn a_network_is_kept_for_a_moment_after_its_last_container_and_used_by_the_next() {
    let mut host = Host::new();
    let blue = host.network();
    let container = |id: u8| {
        let key = AttachmentKey { container_id: format!("c{id}"), ifname: "eth0".to_owned() };
        let container =
            Container { key, configuration: String::new(), named: Vec::new(), names: Vec::new() };
        CreateEndpoint { container: Some(container), ..make(&blue, id) }
    };
    for id in 1..=2 {
        let made = host.ask(|node, call, now| node.make_endpoint(container(id), call, now));
        assert!(matches!(made, Some(Ok(_))), "{made:?}");
        let (id, end) = (EndpointId::from_bytes([id; 16]), EndpointCommand::End(End::Always));
        host.ask(|node, call, now| node.order(id, end, Some(call), now));
    }
    assert_eq!(
        host.operations,
        ["make network", "make", "join", "leave", "end", "make", "join", "leave", "end"]
    );
    host.pass(3 * SECOND);
    assert_eq!(host.operations.last(), Some(&"end network"));
}

#[test]
fn commands_queued_during_creation_run_afterwards() {
    let mut host = Host::new();
    let blue = host.network();
    let id = EndpointId::from_bytes([1; 16]);
    // Both commands are queued before the driver receives an operation.
    host.node.make_endpoint(make(&blue, 1), Call(100), host.now);
    host.node.order(id, EndpointCommand::End(End::Always), Some(Call(101)), host.now);
    host.drain();
    assert!(matches!(host.answers[&Call(100)], Ok(Reply::Endpoint(_))));
    assert_eq!(host.answers[&Call(101)], Ok(Reply::Done));
    assert_eq!(host.operations, ["make network", "make", "join", "leave", "end", "end network"]);
}

#[test]
fn driver_failure_at_a_restart_keeps_endpoints() {
    let mut host = Host::new();
    let blue = host.network();
    let id = EndpointId::from_bytes([1; 16]);
    for refuses in ["make network", "make"] {
        host.ask(|node, call, now| node.make_endpoint(make(&blue, 1), call, now));
        assert_eq!(host.restart_with(Some(refuses)), [Some(id)]);
        let endpoint = host.node.endpoints().get(id).expect("the endpoint exists");
        assert!(endpoint.sandbox.is_some() && !endpoint.stale, "{endpoint:?}");
        // Once the driver works again, the endpoint is restored without another restart.
        host.refuses = None;
        host.operations.clear();
        host.pass(11 * SECOND);
        assert_eq!(host.operations.last(), Some(&"join"), "{refuses}");
        assert!(host.node.endpoints().get(id).is_some_and(|one| one.sandbox.is_some()));
        // The endpoint can also be deleted before the retry.
        host.restart_with(Some(refuses));
        let end = EndpointCommand::End(End::Always);
        let ended = host.ask(|node, call, now| node.order(id, end, Some(call), now));
        assert_eq!(ended, Some(Ok(Reply::Done)));
        host.pass(11 * SECOND);
        assert!(host.node.endpoints().is_empty());
        host.refuses = None;
    }
}

#[test]
fn port_conflict_at_a_restart_is_reported() {
    let mut host = Host::new();
    let blue = host.network();
    let (id, ports) = (EndpointId::from_bytes([5; 16]), serde_json::json!([{"HostPort": 80}]));
    host.ask(|node, call, now| {
        node.make_endpoint(of_engine(&blue, 5, &["10.1.0.4".parse().unwrap()]), call, now)
    });
    let place = Box::new(Place { placed_by: PlacedBy::Engine, ..*place(5) });
    host.ask(|node, call, now| node.order(id, EndpointCommand::Join(place), Some(call), now));
    let publish = EndpointCommand::Publish(ports);
    let published = host.ask(|node, call, now| node.order(id, publish, Some(call), now));
    assert!(matches!(published, Some(Ok(_))), "{published:?}");
    assert_eq!(host.restart_with(Some("publish")), [Some(id)]);
    assert!(host.node.endpoints().get(id).is_some_and(|one| one.sandbox.is_some() && !one.stale));
}

#[test]
fn an_endpoint_is_found_by_its_names_while_it_is_in_a_sandbox() {
    let mut host = Host::new();
    let blue = host.network();
    let id = EndpointId::from_bytes([5; 16]);
    let called = |host: &Host| {
        let entries = host.node.db().walk(blue.id, HOSTNAMES_TABLE);
        let all = entries.map(|entry| Hostnames::decode(&entry.value).expect("names").names);
        all.collect::<Vec<_>>()
    };
    // A manually created endpoint resolves by its own name.
    host.ask(|node, call, now| node.make_endpoint(make(&blue, 1), call, now));
    assert_eq!(called(&host), [["e1"]]);
    host.ask(|node, call, now| {
        node.order(
            EndpointId::from_bytes([1; 16]),
            EndpointCommand::End(End::Always),
            Some(call),
            now,
        );
    });
    let order = |host: &mut Host, order: EndpointCommand| {
        let done = host.ask(|node, call, now| node.order(id, order, Some(call), now));
        assert!(matches!(done, Some(Ok(_))), "{done:?}");
    };
    let names = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
    host.ask(|node, call, now| {
        node.make_endpoint(of_engine(&blue, 5, &["10.1.0.4".parse().unwrap()]), call, now)
    });
    order(&mut host, EndpointCommand::Rename(names(&["web"])));
    assert_eq!(called(&host), [[""; 0]; 0], "not in a sandbox yet");
    let place = Box::new(Place { placed_by: PlacedBy::Engine, ..*place(5) });
    order(&mut host, EndpointCommand::Join(place.clone()));
    assert_eq!(called(&host), [["web"]]);
    order(&mut host, EndpointCommand::Rename(names(&["shop", "no name", "api"])));
    assert_eq!(called(&host), [["shop", "api"]]);
    // The entry survives restarts without being duplicated.
    host.restart();
    host.restart();
    assert_eq!(called(&host), [["shop", "api"]]);
    let entries = |host: &Host| {
        let sandbox = host.node.endpoints().get(id).and_then(|one| one.sandbox.clone());
        sandbox.expect("it is joined").entries.len()
    };
    assert_eq!(entries(&host), 1);
    order(&mut host, EndpointCommand::Rename(Vec::new()));
    assert_eq!((called(&host).len(), entries(&host)), (0, 0));
    order(&mut host, EndpointCommand::Rename(names(&["web"])));
    order(&mut host, EndpointCommand::Leave(Leave::Any));
    assert_eq!(called(&host).len(), 0, "no longer in a sandbox");
    order(&mut host, EndpointCommand::Join(place));
    assert_eq!(called(&host), [["web"]]);
}

#[test]
fn a_container_that_release_0_5_has_stored_has_no_known_project_until_the_engine_reports_it() {
    let mut host = Host::new();
    let (blue, id) = (host.network(), EndpointId::from_bytes([5; 16]));
    let endpoint = of_engine(&blue, 5, &["10.1.0.4".parse().unwrap()]);
    host.ask(|node, call, now| node.make_endpoint(endpoint, call, now));
    let place = Box::new(Place { placed_by: PlacedBy::Engine, ..*place(5) });
    host.ask(|node, call, now| node.order(id, EndpointCommand::Join(place), Some(call), now));
    let mut is_unknown_with = |labels: Labels| {
        let membership = Membership::default();
        host.node
            .set_labels(id, EngineLabels { container: Some(labels), service: None, membership });
        let rename = EndpointCommand::Rename(vec!["blog-web-1".to_owned()]);
        host.ask(|node, call, now| node.order(id, rename, Some(call), now));
        host.restart();
        assert_eq!(host.node.catalog().container(blue.id, id).unwrap().project(), None);
        is_membership_unknown(host.node.endpoints().get(id).unwrap())
    };
    let reported = Labels::of([(COMPOSE_PROJECT, "blog")]).unwrap();
    let (of_release_0_5, _) = reported.clone().without_hashes();

    assert!(is_unknown_with(of_release_0_5));
    assert!(!is_unknown_with(reported), "the engine's report has no project");
}

#[test]
fn deletion_removes_entries_from_a_previous_run() {
    let mut host = Host::new();
    let blue = host.network();
    let id = EndpointId::from_bytes([1; 16]);
    host.ask(|node, call, now| node.make_endpoint(make(&blue, 1), call, now));
    assert!(host.node.db().entry(blue.id, HOSTNAMES_TABLE, &id.to_string()).is_some());
    // The sandbox is gone when the agent restarts, and the driver cannot restore the endpoint.
    host.node = start(&host.disk, 9, host.now);
    host.refuses = Some("make");
    host.ask(|node, call, now| node.resume(&[id].into(), call, now));
    host.refuses = None;
    let end = EndpointCommand::End(End::Always);
    let ended = host.ask(|node, call, now| node.order(id, end, Some(call), now));
    assert_eq!(ended, Some(Ok(Reply::Done)));
    assert!(host.node.db().entry(blue.id, HOSTNAMES_TABLE, &id.to_string()).is_none());
    assert!(host.node.db().own_attachments().is_empty(), "the node must be detached");
}

#[test]
fn revision_increases_only_for_the_endpoint_that_changes() {
    let mut host = Host::new();
    let blue = host.network();
    for id in [1, 2] {
        host.ask(|node, call, now| node.make_endpoint(make(&blue, id), call, now));
    }
    let revisions = |host: &Host| -> Vec<u64> {
        host.node.endpoints().revisions().map(|(_, revision)| revision).collect()
    };
    let before = revisions(&host);
    host.pass(SECOND * 60);
    assert_eq!(revisions(&host), before);
    let (first, leave) = (EndpointId::from_bytes([1; 16]), EndpointCommand::Leave(Leave::Lost));
    host.ask(|node, call, now| node.order(first, leave, Some(call), now));
    assert_eq!(host.node.endpoints().get(first).expect("it has only left").sandbox, None);
    let after = revisions(&host);
    assert!(after[0] > before[0] && after[1] == before[1], "{before:?}, then {after:?}");
}

#[test]
fn a_network_with_the_vni_of_a_local_network_is_refused_although_it_wins() {
    let mut host = Host::new();
    let blue = host.network();
    #[expect(clippy::result_large_err, reason = "the released type of an answer")]
    let attach = |host: &mut Host, network: &Definition, id| {
        host.ask(|node, call, now| node.make_endpoint(make(network, id), call, now)).unwrap()
    };
    attach(&mut host, &blue, 1).unwrap();
    let (id, stamp) = (weft_api::NetworkId::from_bytes([8; 16]), weft_api::Stamp::default());
    let mut red = Definition { id, stamp, name: "red".to_owned(), ..blue.clone() };
    (red.subnets[0].pool, red.subnets[0].gateway) = ("10.2.0.0/29".parse().unwrap(), None);
    let record = bincode::serde::encode_to_vec(&red, bincode::config::standard()).unwrap();
    let (kind, now) = (weft_networkdb::RecordKind::DEFINITION, host.now);
    host.node.with_db(now, |db| db.put_record(kind, id.as_bytes(), &record, now)).unwrap();
    host.drain();

    assert!(host.node.db().is_frozen(blue.id));
    assert_eq!(attach(&mut host, &red, 2), Err(Refusal::Frozen(id)));
    let cause = format!("VNI {}", blue.subnets[0].vni);
    assert_eq!(weft_node::conflicts::excluded_by(&host.node, id), Some((&blue, cause)));
    attach(&mut host, &blue, 3).unwrap();
}
