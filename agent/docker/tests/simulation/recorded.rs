//! Compares the model with recordings of real engines.
//!
//! `recorded/` has the events and responses of Engine 20.10 for the steps of [`replay`], with
//! Docker's own drivers. Fields that name the machine are removed.

use serde_json::{Value, json};
use weft_agent_client::engine::swarm::Membership;
use weft_agent_docker::engine::{ContainerSummary, Event, Inspection, Network, Service};

use crate::api::decode;
use crate::containers::SIGTERM;
use crate::world::World;

const EVENTS: &str = include_str!("recorded/events.jsonl");
const RESPONSES: &str = include_str!("recorded/responses.json");
const CALLS: [&str; 3] = [
    include_str!("../../../../tests/fixtures/docker/standalone-a.jsonl"),
    include_str!("../../../../tests/fixtures/docker/swarm-service-c.jsonl"),
    include_str!("../../../../tests/fixtures/docker/swarm-service-rm-network-rm-a.jsonl"),
];

fn parse(text: &str) -> Value {
    serde_json::from_str(text).expect("a recording is JSON")
}

/// Repeats the recorded steps in the model. Returns the world, and responses under the same keys.
fn replay() -> (World, Value) {
    let (mut world, mut responses) = (World::new(0, 1), json!({}));
    world.start_agent(0);
    world.create_docker_network("blue");
    world.create_docker_network("red");
    world.run(7000);
    let id = world.run_container(0).expect("the engine has the network");
    world.container(id).health = Some("starting");
    let mut step = |world: &mut World, [list, inspection]: [&str; 2]| {
        world.run(1600);
        let engine = &world.engines[0];
        responses[list] = engine.list();
        responses[inspection] = engine.containers[&id.1].inspection(engine);
    };
    step(&mut world, ["starting_list", ""]);
    world.set_health(id, "healthy");
    step(&mut world, ["list", "container"]);
    world.rename(id);
    world.toggle_pause(id);
    step(&mut world, ["paused_list", ""]);
    world.toggle_pause(id);
    let red = world.engines[0].network("red").expect("the engine has the network");
    world.connect(id, red.clone(), None);
    world.run(1000);
    let second = world.container(id).attachments[1].endpoint;
    world.disconnect(id, second);
    world.signal(id, SIGTERM);
    step(&mut world, ["", "exited"]);
    world.remove(id);
    world.create_swarm(1);
    world.create_service("web", Some("8080:80".to_owned()));
    world.swarm().services.values_mut().for_each(|service| service.has_health_check = false);
    world.run(5000);
    let (engine, swarm) = (&world.engines[0], world.swarm.as_ref().expect("it was created"));
    let task = engine.running().next().unwrap_or_else(|| panic!("no task: {:#?}", world.history));
    responses["task"] = task.inspection(engine);
    responses["services"] = json!([swarm.service_json(&swarm.services["web"])]);
    responses["networks"] = json!([swarm.mesh.json(), red.json()]);
    responses["membership"] = swarm.membership(0);
    world.update_service("web", |service| service.replicas = 0);
    world.run(6000);
    world.remove_service("web");
    (world, responses)
}

/// Checks that each field of the model's JSON exists in the engine's, with the same type.
fn assert_shape(model: &Value, real: &Value, path: &str) {
    assert_eq!(std::mem::discriminant(model), std::mem::discriminant(real), "{path}: {real}");
    for (index, item) in model.as_array().into_iter().flatten().enumerate() {
        if let Some(real) = real.get(index) {
            assert_shape(item, real, &format!("{path}.{index}"));
        }
    }
    // The keys of labels and options are data.
    let has_fields = !path.ends_with(".Labels") && !path.ends_with(".Options");
    for (key, value) in model.as_object().filter(|_| has_fields).into_iter().flatten() {
        let key = if key == "mesh" { "green" } else { key };
        let path = format!("{path}.{key}");
        assert_shape(value, real.get(key).unwrap_or_else(|| panic!("no {path}")), &path);
    }
}

#[test]
fn the_production_types_decode_a_real_engines_json() {
    let real = parse(RESPONSES);
    let inspect = |key: &str| decode::<Inspection>(real[key].clone()).into_container(&[]);
    let (container, task, exited) = (inspect("container"), inspect("task"), inspect("exited"));
    assert_eq!(container.places[0].names[..2], ["one", "app"]);
    assert_eq!(container.details.unwrap().labels["weft.service"], "app");
    assert_eq!(task.places[0].service.as_deref(), Some("web"));
    assert!(exited.details.is_none() && exited.places.is_empty());
    assert_eq!(decode::<Vec<ContainerSummary>>(real["list"].clone()).len(), 1);
    assert_eq!(decode::<Vec<Network>>(real["networks"].clone()).len(), 2);
    assert_eq!(decode::<Vec<Service>>(real["services"].clone()).len(), 1);
    assert!(decode::<Membership>(real["membership"].clone()).swarm_id().is_some());
    assert!(EVENTS.lines().all(|line| decode::<Event>(parse(line)).time_ns.is_some()));
}

#[test]
fn the_models_responses_have_the_shape_of_a_real_engines() {
    let (model, real) = (replay().1, parse(RESPONSES));
    for (key, response) in real.as_object().unwrap() {
        assert_shape(&model[key], response, key);
    }
    for key in ["starting_list", "list", "paused_list"] {
        let state =
            |all: &Value| all[key][0]["Status"].to_string().split('(').nth(1).map(String::from);
        assert_eq!(state(&model), state(&real));
    }
}

#[test]
fn the_models_events_have_the_order_and_shape_of_a_real_engines() {
    let world = replay().0;
    // The agent does not subscribe to `stop`, and lists the networks after any of their events.
    let is_compared = |event: &Value| match event["Type"].as_str() {
        Some("network") => event["Action"].as_str().is_some_and(|it| it.ends_with("connect")),
        _ => event["Action"] != "stop",
    };
    let mut real: Vec<_> = EVENTS.lines().map(parse).filter(is_compared).collect();
    // This engine announces `docker network disconnect` twice.
    real.dedup_by(|one, other| one["Action"] == "disconnect" && other["Action"] == "disconnect");
    let model = world.engines[0].events.iter().map(|(_, event)| event.json.clone());
    let model: Vec<_> = model.filter(is_compared).collect();
    let actions = |all: &[Value]| -> Vec<_> {
        all.iter().map(|event| format!("{} {}", event["Type"], event["Action"])).collect()
    };
    assert_eq!(actions(&model), actions(&real));
    model.iter().zip(&real).for_each(|(model, real)| assert_shape(model, real, "event"));
}

#[test]
fn the_models_plugin_calls_have_the_order_of_a_real_engines() {
    const COMPARED: [&str; 5] =
        ["CreateNetwork", "CreateEndpoint", "Join", "Leave", "DeleteEndpoint"];
    let mut model = replay().0.engines.remove(0).calls;
    model.retain(|call| COMPARED.contains(call));
    let real = |text: &str| -> Vec<_> {
        let paths = text.lines().map(|line| parse(line)["path"].clone());
        let is_call = |path: &Value, call: &str| *path == format!("NetworkDriver.{call}");
        paths.filter_map(|path| COMPARED.into_iter().find(|call| is_call(&path, call))).collect()
    };
    // The recording also has two endpoints, of which the second is deleted first.
    assert_eq!(model[1..8], real(CALLS[0])[..7]);
    assert_eq!(model[10..], [real(CALLS[1]), real(CALLS[2])].concat());
}
