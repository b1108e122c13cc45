//! The verdicts that depend on a service's tasks, nodes and images.

use super::Verdict::{Refuse, Warn};
use super::*;
use crate::adoption::swarm::Mode;

const CONDITION: &str = "Spec/TaskTemplate/RestartPolicy/Condition";
const MOUNTS: &str = "Spec/TaskTemplate/ContainerSpec/Mounts";
const REPLICAS: &str = "Spec/Mode/Replicated/Replicas";

fn with_states(service: Service, states: &[&str]) -> Swarm {
    let tasks = (1..).zip(states).map(|(slot, state)| task(&service, slot, "h1", state));
    let tasks = Vec::from_iter(tasks);
    let task_containers = tasks.iter().map(task_container).collect();
    Swarm { tasks, task_containers, ..swarm_with(service, &[]) }
}

fn volume(source: &str) -> (&'static str, Value) {
    (MOUNTS, json!([{"Type": "volume", "Source": source, "Target": "/data/"}]))
}

fn must_run(swarm: &Swarm) -> u64 {
    plan(swarm, Driver::Weft).record.services["web-id"].running
}

#[test]
fn a_task_that_has_ended_for_good_is_refused() {
    for (condition, attempts, state, expected) in [
        ("none", 0, "complete", Refuse(Kind::Finished)),
        ("none", 0, "failed", Refuse(Kind::Finished)),
        ("none", 0, "shutdown", Refuse(Kind::Finished)),
        ("on-failure", 0, "complete", Refuse(Kind::Finished)),
        ("any", 2, "complete", Refuse(Kind::Finished)),
        ("on-failure", 2, "failed", Refuse(Kind::Finished)),
        ("any", 2, "failed", Refuse(Kind::Finished)),
        ("on-failure", 0, "failed", Warn(Kind::Crashing)),
        ("any", 0, "complete", Warn(Kind::Crashing)),
    ] {
        let policy = json!({"Condition": condition, "MaxAttempts": attempts});
        let swarm = with_states(service(&[("Spec/TaskTemplate/RestartPolicy", policy)]), &[state]);
        assert_eq!(judge(&swarm), [expected], "{condition}, {state}");
    }
}

#[test]
fn the_hint_for_finished_tasks_keeps_the_running_ones() {
    let partly = service(&[(CONDITION, json!("on-failure")), (REPLICAS, json!(3))]);
    let swarm = with_states(partly, &["running", "complete", "running"]);
    assert_eq!(hint(&swarm), "run `docker service scale --detach web=2`");
    assert_eq!(forced(&swarm).stops[0].stopped.released().mode, Mode::Replicated(2));
}

#[test]
fn a_service_without_replicas_is_never_refused() {
    let fields =
        [(REPLICAS, json!(0)), (CONDITION, json!("none")), ("UpdateStatus/State", json!("paused"))];
    assert_eq!(judge(&with_states(service(&fields), &["complete"])), []);
}

#[test]
fn force_keeps_jobs_and_finished_global_tasks_from_running_again() {
    let constraints = |swarm: &Swarm| {
        let plan = forced(swarm);
        assert!(plan.concerns.refusal(true).is_none());
        assert!(plan.concerns.warnings()[0].contains("constraint"));
        plan.stops[0].stopped.released().constraints
    };
    let job = service(&[("Spec/Mode", json!({"GlobalJob": {}}))]);
    assert_eq!(constraints(&swarm_with(job, &[])), ["node.id==weft-finished"]);
    let global = service(&[("Spec/Mode", json!({"Global": {}})), (CONDITION, json!("on-failure"))]);
    let mut swarm = swarm_with(global.clone(), &[]);
    swarm.tasks.push(task(&global, 0, "h2", "complete"));
    assert_eq!(constraints(&swarm), ["node.id==weft-finished"]);
    swarm.tasks.push(task(&global, 0, "h1", "running"));
    assert_eq!(constraints(&swarm), ["node.id!=h2"]);
}

#[test]
fn a_task_of_another_version_is_refused_without_an_update_status() {
    let mut swarm = shop();
    swarm.services = vec![service(&[("Spec/TaskTemplate/ContainerSpec/Args", json!(["new"]))])];
    assert_eq!(judge(&swarm), [Refuse(Kind::UpdateRunning)]);
    assert_eq!(forced(&swarm).record.services["web-id"].running, 0);
}

#[test]
fn a_crashing_task_need_not_stay_up_until_it_has_outlived_its_predecessor() {
    let mut swarm = shop();
    let failed = task(&swarm.services[0], 1, "h1", "failed");
    swarm.tasks.push(Task { created: STARTED - 8, ..failed });
    assert_eq!((judge(&swarm), must_run(&swarm)), (vec![], 1));
    swarm.now = STARTED + 10;
    assert_eq!((judge(&swarm), must_run(&swarm)), (vec![Warn(Kind::Crashing)], 0));
    // The failure of a version that was rolled back does not count.
    swarm.tasks[1].container_spec = Document::default();
    assert_eq!((judge(&swarm), must_run(&swarm)), (vec![], 1));
}

#[test]
fn a_paused_node_is_refused() {
    let mut swarm = swarm_with(service(&[]), &["h2"]);
    swarm.nodes[1].is_active = false;
    assert_eq!(judge(&swarm), [Refuse(Kind::PausedNode)]);
    assert_eq!(hint(&swarm), "run `docker node update --availability active h2`");
}

#[test]
fn a_silent_node_is_refused_only_if_it_has_a_volume() {
    for (fields, expected) in
        [(vec![], vec![]), (vec![volume("data")], vec![Refuse(Kind::VolumeUnreachable)])]
    {
        let mut swarm = swarm_with(service(&fields), &["h2"]);
        swarm.nodes[1].is_ready = false;
        assert_eq!((judge(&swarm), must_run(&swarm)), (expected, 1));
    }
}

#[test]
fn the_plan_warns_if_a_slot_may_not_return_to_its_volume() {
    let may_move = [Warn(Kind::VolumeMayMove)];
    let per_slot = service(&[volume("data{{.Task.Slot}}")]);
    assert_eq!(judge(&swarm_with(per_slot.clone(), &["h2", "h1", "h3"])), []);
    assert_eq!(judge(&swarm_with(per_slot.clone(), &["h2", "h2"])), []);
    assert_eq!(judge(&swarm_with(per_slot.clone(), &["h2", "h1", "h2"])), may_move);
    let mut renumbered = swarm_with(per_slot, &["h1", "h2"]);
    renumbered.tasks[1].slot = 3;
    assert_eq!(judge(&renumbered), may_move);

    assert_eq!(judge(&swarm_with(service(&[volume("data")]), &["h2", "h1", "h2"])), []);
    let preferences = ("Spec/TaskTemplate/Placement/Preferences", json!([{}]));
    assert_eq!(
        judge(&swarm_with(service(&[volume("data"), preferences]), &["h1", "h2"])),
        may_move
    );
}

#[test]
fn a_volume_that_only_the_image_declares_causes_a_warning() {
    let swarm = |fields: &[_]| {
        let mut swarm = swarm_with(service(fields), &["h2"]);
        swarm.task_containers[0].volumes.push("/data".to_owned());
        swarm
    };
    assert_eq!(judge(&swarm(&[])), [Warn(Kind::AnonymousVolume)]);
    assert_eq!(judge(&swarm(&[volume("data")])), []);
}

#[test]
fn the_plan_names_missing_and_changed_images() {
    let swarm = |image: &str, named_image_id: Option<&str>| {
        let service = service(&[("Spec/TaskTemplate/ContainerSpec/Image", json!(image))]);
        let mut swarm = swarm_with(service, &["h2"]);
        swarm.task_containers[0].named_image_id = named_image_id.map(str::to_owned);
        swarm
    };
    assert_eq!(judge(&swarm("web:1", Some("sha256:b"))), [Warn(Kind::ImageChanged)]);
    assert_eq!(judge(&swarm("web:1", None)), [Refuse(Kind::ImageMissing)]);
    assert_eq!(hint(&swarm("web:1", None)), "run `docker tag sha256:a web:1` on `h2`");
    assert_eq!(judge(&swarm(IMAGE, None)), [Warn(Kind::ImageNeedsPull)]);
    assert_eq!(judge(&Swarm { task_containers: Vec::new(), ..shop() }), [Warn(Kind::Unexamined)]);
}

#[test]
fn containers_that_cannot_be_reconnected_are_refused_even_with_force() {
    let mut swarm = shop();
    swarm.containers = vec![Container { depends_on_id: true, ..container("client", &[]) }];
    let attachment = |id: &str, node: &str| Task {
        attached_container: Some(id.to_owned()),
        service_id: String::new(),
        ..task(&service(&[]), 0, node, "running")
    };
    swarm.tasks.extend([attachment("client-id", "h1"), attachment("far", "h2")]);
    swarm.tasks.push(attachment("lost", "h3"));
    swarm.nodes[2].is_ready = false;
    let expected = [Kind::NetworkId, Kind::ForeignContainer, Kind::ContainerOnLostNode].map(Refuse);
    assert_eq!(judge(&swarm), expected);
    assert_eq!(verdicts(&forced(&swarm)), expected);
    let refusal = forced(&swarm).concerns.refusal(true).expect("a refusal").report();
    assert!(refusal.contains("`docker network disconnect shop far` on `h2`"), "{refusal}");
    assert!(!refusal.contains("add --force"), "{refusal}");
}

#[test]
fn a_failed_task_with_attempts_left_has_not_finished() {
    let policy = json!({"Condition": "on-failure", "MaxAttempts": 2});
    let limited = service(&[("Spec/TaskTemplate/RestartPolicy", policy)]);
    let mut swarm = with_states(limited.clone(), &["failed"]);
    swarm.tasks.push(task(&limited, 1, "h1", "ready"));
    assert_eq!(judge(&swarm), [Warn(Kind::Crashing)]);
}

#[test]
fn no_replica_gets_the_number_of_a_finished_slot() {
    let shard = ("Spec/TaskTemplate/ContainerSpec/Env", json!(["SHARD={{.Task.Slot}}"]));
    let shards = service(&[(CONDITION, json!("on-failure")), (REPLICAS, json!(3)), shard]);
    let mut swarm = with_states(shards, &["running", "complete", "running"]);
    assert_eq!(hint(&swarm), "run `docker service scale --detach web=1`");
    assert_eq!(forced(&swarm).stops[0].stopped.released().mode, Mode::Replicated(1));
    swarm.tasks.remove(1);
    assert_eq!(judge(&swarm), [Warn(Kind::MayExit), Warn(Kind::Renumbered)]);
}

#[test]
fn undo_names_the_agents_before_the_rollback_that_needs_them() {
    let swarm = swarm_with(service(&[("UpdateStatus/State", json!("paused"))]), &["h1"]);
    let hint = |plan: Plan| plan.refusal().unwrap().hint().unwrap().to_owned();
    assert!(hint(plan(&swarm, Driver::Weft)).starts_with("run `docker service rollback"));
    let undo = hint(plan(&adopted(swarm), Driver::Overlay));
    assert!(undo.starts_with("start any Weft agent"), "{undo}");
    assert!(undo.contains("then run `docker service rollback"), "{undo}");
}
