//! The fixture of the plan's tests: the overlay `shop` with the service `web`, in a Swarm of three
//! nodes. The command runs on `h1`.

mod addresses;
mod fields;
mod moves;
mod start;
mod tasks;

use serde_json::{Value, json};
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_client::engine::tasks::TaskContainer;

use super::{Kind, Plan, Request};
use crate::adoption::swarm::{
    Attachment, Container, ContainerState, Document, Driver, Network, Record, Service, Swarm, Task,
};

const NETWORK_ID: &str = "oldnetworkid0123456789abc";
const IMAGE: &str = "web:1@sha256:1";
/// The time at which the tasks have started, in seconds since 1970.
const STARTED: i64 = 0;

/// Sets fields of an object.
fn with(object: Value, fields: &[(&str, Value)]) -> Document {
    let mut object = Document(object);
    fields.iter().for_each(|(path, value)| object.set(path, value.clone()));
    object
}

fn overlay(fields: &[(&str, Value)]) -> Network {
    let ipam = json!({"Driver": "default", "Config": [{"Subnet": "10.9.0.0/24"}]});
    let network = json!({"Id": NETWORK_ID, "Name": "shop", "Driver": "overlay", "IPAM": ipam});
    Network::read(&with(network, fields))
}

fn service(fields: &[(&str, Value)]) -> Service {
    let task = json!({
        "ContainerSpec": {"Image": IMAGE},
        "Placement": {"Constraints": []},
        "Networks": [{"Target": NETWORK_ID}],
    });
    let mode = json!({"Replicated": {"Replicas": 1}});
    let spec = json!({"Name": "web", "Labels": {}, "TaskTemplate": task, "Mode": mode});
    Service::read(&with(json!({"ID": "web-id", "Spec": spec}), fields))
}

/// Returns a task that runs the service's specification, or has ended in `state`.
fn task(service: &Service, slot: u64, node: &str, state: &str) -> Task {
    let has_ended = matches!(state, "complete" | "failed" | "shutdown");
    Task::read(&Document(json!({
        "ID": format!("{}.{slot}.{state}", service.spec.name),
        "ServiceID": service.id,
        "Slot": slot,
        "NodeID": node,
        "Status": {"State": state},
        "DesiredState": if has_ended { "shutdown" } else { "running" },
        "Spec": service.spec.json()["TaskTemplate"],
    })))
}

/// Returns a running container with these fields in the engine's file of its endpoint.
fn container(name: &str, fields: &[(&str, Value)]) -> Container {
    let endpoint = with(json!({"EndpointID": "endpoint"}), fields).0;
    let stored = Document(json!({
        "Name": format!("/{name}"),
        "State": {"Running": true},
        "NetworkSettings": {"Networks": {"shop": endpoint}},
    }));
    Container {
        id: format!("{name}-id"),
        depends_on_id: false,
        state: ContainerState::read(&stored, "shop"),
        attachment: Some(Attachment::read_stored(&stored, "shop")),
    }
}

fn task_container(task: &Task) -> TaskContainer {
    TaskContainer {
        task_id: task.id.clone(),
        image_id: "sha256:a".to_owned(),
        named_image_id: Some("sha256:a".to_owned()),
        volumes: Vec::new(),
    }
}

/// Returns the Swarm in which `service` has one running task on each of these nodes.
fn swarm_with(service: Service, nodes: &[&str]) -> Swarm {
    let node = |name: &str| SwarmNode {
        id: name.to_owned(),
        name: name.to_owned(),
        is_ready: true,
        is_active: true,
        is_manager: true,
        ..SwarmNode::default()
    };
    let tasks = (1..).zip(nodes).map(|(slot, node)| task(&service, slot, node, "running"));
    let tasks = Vec::from_iter(tasks);
    Swarm {
        node_id: "h1".to_owned(),
        host: "h1".to_owned(),
        now: STARTED + 3600,
        nodes: ["h1", "h2", "h3"].map(node).into(),
        network: Some(overlay(&[])),
        task_containers: tasks.iter().map(task_container).collect(),
        tasks,
        services: vec![service],
        ..Swarm::default()
    }
}

fn shop() -> Swarm {
    swarm_with(service(&[]), &["h1"])
}

/// Replaces the overlay with its Weft network. The id stays, so that the services still use it.
fn adopted(mut swarm: Swarm) -> Swarm {
    let spec = swarm.network.expect("a network").spec.adopted(false);
    swarm.network = Some(Network::read(&with(spec.json().clone(), &[("Id", json!(NETWORK_ID))])));
    swarm
}

/// Returns a record as a later run reads it from the config.
fn stored(record: &Record) -> Option<Record> {
    Record::read(&Document(json!({"Spec": record.config_spec(), "Version": {"Index": 7}})))
}

fn request(target: Driver, is_forced: bool) -> Request {
    Request { network: "shop".to_owned(), target, is_forced }
}

fn plan(swarm: &Swarm, target: Driver) -> Plan {
    Plan::new(swarm, &request(target, false)).expect("no failure").expect("a plan")
}

fn forced(swarm: &Swarm) -> Plan {
    let swarm = adopted(swarm.clone());
    Plan::new(&swarm, &request(Driver::Overlay, true)).expect("no failure").expect("a plan")
}

/// What a move does about a field or a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// The value is the same after the move.
    Keep,
    /// The engine computes the value again.
    Renew,
    Warn(Kind),
    Refuse(Kind),
}

fn verdicts(plan: &Plan) -> Vec<Verdict> {
    let verdict = |kind| {
        if plan.concerns.refuses(kind) { Verdict::Refuse(kind) } else { Verdict::Warn(kind) }
    };
    plan.concerns.all.iter().map(|concern| verdict(concern.kind)).collect()
}

/// Returns the verdicts, which must be the same in both directions.
#[track_caller]
fn judge(swarm: &Swarm) -> Vec<Verdict> {
    let forward = verdicts(&plan(swarm, Driver::Weft));
    assert_eq!(verdicts(&plan(&adopted(swarm.clone()), Driver::Overlay)), forward);
    forward
}

fn hint(swarm: &Swarm) -> String {
    let refusal = plan(swarm, Driver::Weft).concerns.refusal(false).expect("a refusal");
    refusal.hint().expect("a hint").to_owned()
}
