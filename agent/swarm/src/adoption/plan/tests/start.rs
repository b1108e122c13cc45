//! Starting the services on their former nodes, and deciding whether they stay up.

use std::time::Duration;

use super::*;
use crate::adoption::plan::{Start, Status};
use crate::adoption::swarm::{Mode, ServiceSpec, TaskState, Update};

/// A service that a move has stopped, and the record of that move.
struct Stopped {
    swarm: Swarm,
    record: Record,
    start: Start,
}

impl Stopped {
    fn new(volume: Option<&str>, nodes: &[&str]) -> Self {
        let mounts = Vec::from_iter(volume.map(|name| json!({"Type": "volume", "Source": name})));
        let service = service(&[
            ("Spec/Mode/Replicated/Replicas", json!(nodes.len())),
            ("Spec/TaskTemplate/ContainerSpec/Mounts", json!(mounts)),
        ]);
        let mut swarm = swarm_with(service, nodes);
        let plan = plan(&swarm, Driver::Weft);
        swarm.services[0].spec = plan.stops[0].stopped.detached(NETWORK_ID);
        swarm.tasks.clear();
        Self { swarm, record: stored(&plan.record).expect("a record"), start: Start::default() }
    }

    fn next(&self, seconds: u64) -> Option<ServiceSpec> {
        let elapsed = Duration::from_secs(seconds);
        Start::next_spec(&self.swarm, &self.record, &self.swarm.services[0], elapsed)
    }

    /// Makes the next update, and describes it.
    fn advance(&mut self, seconds: u64) -> String {
        let Some(spec) = self.next(seconds) else { return "no update".to_owned() };
        let state = if spec.saved.is_some() { "pinned" } else { "released" };
        let description = format!("{state} {:?} {}", spec.mode, spec.constraints.join(" "));
        self.swarm.services[0].spec = spec;
        description.trim().to_owned()
    }

    fn add_task(&mut self, slot: u64, node: &str, state: &str) {
        self.swarm.tasks.push(task(&self.swarm.services[0], slot, node, state));
    }

    /// Changes the service's specification, as the operator would.
    fn edit(&mut self, fields: &[(&str, Value)]) {
        let spec = &mut self.swarm.services[0].spec;
        *spec = ServiceSpec::read(with(spec.json().clone(), fields));
    }

    fn last(&self, are_all_up: bool) -> Option<ServiceSpec> {
        Start::last_spec(&self.swarm, &self.record, &self.swarm.services[0], are_all_up)
    }

    fn status(&mut self, seconds: u64) -> Status {
        self.start.observe(&self.swarm, &self.record, Duration::from_secs(seconds))
    }
}

#[test]
fn a_service_without_volumes_is_released_once_its_tasks_have_their_nodes() {
    let mut web = Stopped::new(None, &["h2", "h1"]);
    assert_eq!(web.advance(0), "pinned Replicated(2) node.id!=h3");
    web.add_task(1, "h1", "preparing");
    assert_eq!(web.advance(0), "no update");
    assert!(web.next(10).is_some_and(|spec| spec.saved.is_none()), "other nodes may have room");
    web.add_task(2, "h2", "preparing");
    assert_eq!(web.advance(0), "released Replicated(2)");
    assert_eq!(web.advance(0), "no update");
}

#[test]
fn a_service_with_a_volume_stays_pinned_until_its_node_is_lost() {
    let mut db = Stopped::new(Some("data"), &["h2"]);
    assert_eq!(db.advance(0), "pinned Replicated(1) node.id!=h1 node.id!=h3");
    assert_eq!(db.advance(200), "no update");
    db.add_task(1, "h2", "running");
    assert_eq!(db.advance(200), "no update");
    db.swarm.nodes[1].is_down = true;
    assert_eq!(db.advance(200), "released Replicated(1)");
}

#[test]
fn a_resumed_move_keeps_a_service_on_the_paused_node_that_has_its_volume() {
    let mut db = Stopped::new(Some("data"), &["h2"]);
    db.swarm.nodes[1].is_active = false;
    db.record = plan(&Swarm { record: Some(db.record), ..db.swarm.clone() }, Driver::Weft).record;
    assert_eq!(db.advance(0), "pinned Replicated(1) node.id!=h1 node.id!=h3");
    db.add_task(1, "", "pending");
    assert_eq!(db.advance(200), "no update");
    let status = db.status(310);
    assert!(status.is_overdue && status.missing[0].cause.ends_with("keep it on h2"));
    assert_eq!(db.last(false), None);
}

#[test]
fn a_service_leaves_a_paused_node_only_without_volumes_or_with_force() {
    let mut web = Stopped::new(None, &["h2"]);
    web.swarm.nodes[1].is_active = false;
    assert_eq!(web.advance(0), "released Replicated(1)");

    let mut db = Stopped::new(Some("data"), &["h2"]);
    db.swarm.nodes[1].is_active = false;
    let undo = forced(&Swarm { record: Some(db.record), ..db.swarm.clone() });
    assert_eq!(verdicts(&undo), [Verdict::Warn(Kind::PausedNode)]);
    db.record = undo.record;
    assert_eq!(db.advance(0), "released Replicated(1)");
}

#[test]
fn slots_with_their_own_volumes_start_one_at_a_time() {
    let mut db = Stopped::new(Some("data{{.Task.Slot}}"), &["h3", "h1", "h2"]);
    assert_eq!(db.advance(0), "pinned Replicated(1) node.id!=h1 node.id!=h2");
    assert_eq!(db.advance(0), "no update");
    db.add_task(1, "h3", "preparing");
    assert_eq!(db.advance(0), "pinned Replicated(2) node.id!=h2");
    db.add_task(2, "h1", "preparing");
    assert_eq!(db.advance(0), "released Replicated(3)");
}

#[test]
fn a_task_does_not_start_while_its_predecessor_has_the_volume() {
    let mut db = Stopped::new(Some("data"), &["h2"]);
    db.add_task(1, "h2", "running");
    db.swarm.tasks[0].is_desired = false;
    // A new leader does not know the node's state yet.
    db.swarm.nodes[1].is_ready = false;
    assert_eq!(db.advance(0), "no update");
    assert_eq!(db.status(0).missing.len(), 1);
}

#[test]
fn a_task_that_need_not_stay_up_still_gets_its_node_before_the_release() {
    let mut db = Stopped::new(Some("data"), &["h2"]);
    db.record.services.values_mut().for_each(|service| service.running = 0);
    db.advance(0);
    assert_eq!(db.status(0).missing.len(), 1);
    db.add_task(1, "h2", "preparing");
    assert_eq!(db.status(0), Status::default());
}

#[test]
fn a_record_without_nodes_starts_the_service_anywhere() {
    let mut db = Stopped::new(Some("data"), &["h2"]);
    db.record.services.values_mut().for_each(|service| service.nodes.clear());
    assert_eq!(db.advance(0), "released Replicated(1)");
}

/// Returns a released service whose task runs.
fn started() -> Stopped {
    let mut web = Stopped::new(None, &["h1"]);
    web.advance(0);
    web.add_task(1, "h1", "running");
    web.advance(0);
    web
}

#[test]
fn a_task_is_up_after_ten_seconds_without_a_restart() {
    let mut web = started();
    assert_eq!(web.status(1).missing.len(), 1);
    web.swarm.tasks[0].id = "successor".to_owned();
    assert_eq!(web.status(11).missing.len(), 1);
    assert_eq!(web.status(20).missing.len(), 1);
    assert_eq!(web.status(21), Status::default());
}

#[test]
fn a_crashing_service_is_given_up_earlier_than_a_slow_one() {
    let mut web = started();
    web.swarm.tasks[0].state = TaskState::Starting;
    assert!(!web.status(300).is_overdue && web.status(310).is_overdue);
    web.start = Start::default();
    for _ in 0..3 {
        web.add_task(1, "h1", "failed");
    }
    web.swarm.tasks[3].error = "task: non-zero exit (1)".to_owned();
    assert!(!web.status(60).is_overdue);
    let status = web.status(70);
    assert!(status.is_overdue);
    assert_eq!(status.missing[0].cause, "on h1: task: non-zero exit (1)");
}

#[test]
fn scaling_a_failed_service_to_zero_ends_the_wait() {
    let mut web = started();
    web.swarm.tasks.clear();
    web.swarm.services[0].spec = web.swarm.services[0].spec.scaled(0);
    assert_eq!(web.swarm.services[0].spec.mode, Mode::Replicated(0));
    assert_eq!(web.status(0), Status::default());
}

#[test]
fn the_suggested_constraint_ends_the_wait_for_a_global_service() {
    let mut swarm = swarm_with(service(&[("Spec/Mode", json!({"Global": {}}))]), &["h1"]);
    let record = plan(&swarm, Driver::Weft).record;
    swarm.tasks.clear();
    let mut logs = Stopped { swarm, record, start: Start::default() };
    assert!(logs.status(0).missing[0].stop_command.ends_with("-add node.id==none web"));
    logs.swarm.services[0].spec = logs.swarm.services[0].spec.constrained("node.id==none");
    assert_eq!(logs.status(0), Status::default());
}

#[test]
fn a_service_that_cannot_start_beside_its_volume_stays_pinned_until_it_is_scaled_to_zero() {
    let mut db = Stopped::new(Some("data"), &["h2"]);
    db.record.services.values_mut().for_each(|service| service.running = 0);
    assert_eq!(db.last(false), None);
    db.advance(0);
    db.add_task(1, "", "pending");
    let status = db.status(310);
    assert!(status.is_overdue && status.missing[0].cause.ends_with("keep it on h2"));
    assert_eq!(db.last(false), None);
    assert!(db.last(true).is_some_and(|spec| spec.constraints.is_empty()));
    db.edit(&[("Mode/Replicated/Replicas", json!(0))]);
    assert_eq!(db.advance(0), "released Replicated(0)");
    assert_eq!(db.status(0), Status::default());
    assert!(Stopped::new(None, &["h2"]).last(false).is_some());
}

#[test]
fn the_operators_changes_to_a_pinned_service_stay() {
    let mut db = Stopped::new(Some("data"), &["h2"]);
    db.advance(0);
    let networks = json!([{"Target": NETWORK_ID}, {"Target": "added"}]);
    db.edit(&[("Mode/Replicated/Replicas", json!(3)), ("TaskTemplate/Networks", networks)]);
    let released = db.last(true).expect("an update");
    assert_eq!(released.mode, Mode::Replicated(3));
    assert_eq!(released.networks, [NETWORK_ID, "added"]);

    db.add_task(1, "h2", "running");
    db.swarm.services[0].update = Update::Paused;
    let undo = plan(&adopted(Swarm { record: Some(db.record), ..db.swarm }), Driver::Overlay);
    assert!(undo.concerns.refuses(Kind::UpdatePaused));
    let stopped = &undo.stops[0].stopped;
    assert!(stopped.is_stopped() && stopped.own_mode() == Mode::Replicated(3));
    assert_eq!(stopped.detached(NETWORK_ID).released().networks, ["shop", "added"]);
}

#[test]
fn a_crashing_service_gets_a_minute_after_a_slow_dependency() {
    let mut app = started();
    let db = service(&[("ID", json!("db-id")), ("Spec/Name", json!("db"))]);
    app.record.services.insert(db.id.clone(), app.record.services["web-id"].clone());
    app.swarm.tasks = vec![task(&db, 1, "h1", "running")];
    app.swarm.services.push(db);
    for _ in 0..3 {
        app.add_task(1, "h1", "failed");
    }
    assert_eq!((app.status(65).missing.len(), app.status(74).missing.len()), (2, 2));
    let status = app.status(75);
    assert!(status.missing.len() == 1 && !status.is_overdue);
    assert!(app.status(144).is_overdue);
}

#[test]
fn tasks_that_ended_in_the_old_network_do_not_count() {
    let mut web = started();
    web.edit(&[("TaskTemplate/RestartPolicy/Condition", json!("on-failure"))]);
    let old = |state| task(&service(&[]), 1, "h1", state);
    web.swarm.tasks = ["complete", "failed", "failed", "failed"].map(old).into();
    let status = web.status(100);
    assert!(status.missing.len() == 1 && !status.is_overdue);
    web.add_task(1, "h1", "complete");
    assert_eq!(web.status(101).finished, ["web"]);
}

#[test]
fn a_finished_service_that_release_0_5_0_has_stopped_does_not_run_again() {
    let mut job = Stopped::new(None, &["h1"]);
    job.record.services.values_mut().for_each(|service| *service = Default::default());
    job.edit(&[("TaskTemplate/RestartPolicy/Condition", json!("none"))]);
    assert_eq!(job.next(0).expect("an update").mode, Mode::Replicated(1));
    let saved = json!({"Mode": {"Replicated": {"Replicas": 1}}, "Networks": [{"Target": "shop"}]});
    job.edit(&[("Labels/weft-adoption", json!(saved.to_string()))]);
    let resumed = Swarm { record: Some(job.record.clone()), ..job.swarm.clone() };
    assert_eq!(judge(&resumed), [Verdict::Warn(Kind::MayHaveFinished)]);
    assert_eq!(job.last(false).expect("an update").mode, Mode::Replicated(0));
    assert_eq!(job.advance(0), "released Replicated(0)");
}

/// Returns a released service whose only task has failed, and has no attempts left.
fn abandoned(condition: &str) -> Stopped {
    let mut web = started();
    web.edit(&[("TaskTemplate/RestartPolicy", json!({"Condition": condition, "MaxAttempts": 1}))]);
    web.swarm.tasks.clear();
    web.add_task(1, "h1", "failed");
    web
}

/// Adds the service `db`, which ran before, with tasks in these states.
fn add_db(web: &mut Stopped, states: &[&str]) {
    let db = service(&[("ID", json!("db-id")), ("Spec/Name", json!("db"))]);
    web.record.services.insert(db.id.clone(), web.record.services["web-id"].clone());
    web.swarm.tasks.extend(states.iter().map(|state| task(&db, 1, "h1", state)));
    web.swarm.services.push(db);
}

#[test]
fn an_abandoned_service_restarts_once_the_others_are_up() {
    for condition in ["any", "on-failure"] {
        let mut web = abandoned(condition);
        add_db(&mut web, &["running"]);
        assert!(web.status(0).to_restart.is_empty() && web.status(9).to_restart.is_empty());
        assert_eq!(web.status(10).to_restart, ["web-id"]);
        assert!(web.status(25).to_restart.is_empty(), "the Swarm has not replaced the task yet");
        web.add_task(1, "h1", "running");
        assert_eq!(web.status(26).missing.len(), 1);
        assert_eq!(web.status(36), Status::default());
    }
}

#[test]
fn a_crashing_service_does_not_prevent_the_restart_of_its_dependency() {
    let mut web = abandoned("on-failure");
    add_db(&mut web, &["failed", "failed", "failed"]);
    assert!(web.status(29).to_restart.is_empty());
    assert_eq!(web.status(30).to_restart, ["web-id"]);
}

#[test]
fn the_wait_ends_as_soon_as_the_third_restart_has_failed() {
    let mut web = abandoned("on-failure");
    for seconds in [0, 10, 20] {
        let status = web.status(seconds);
        assert!(status.to_restart == ["web-id"] && !status.is_overdue);
        web.swarm.tasks[0].id = format!("successor-{seconds}");
        let status = web.status(seconds + 1);
        assert!(status.to_restart.is_empty() && status.missing[0].is_abandoned);
        assert_eq!(status.is_overdue, seconds == 20);
    }
}

#[test]
fn a_service_that_the_swarm_still_restarts_is_left_alone() {
    let mut web = abandoned("on-failure");
    web.swarm.services[0].update = Update::Running;
    assert!(web.status(0).to_restart.is_empty());
    web.swarm.services[0].update = Update::Finished;
    web.add_task(1, "h1", "ready");
    let status = web.status(40);
    assert!(status.to_restart.is_empty() && !status.is_overdue);
}

#[test]
fn a_task_that_may_have_finished_its_work_does_not_run_again() {
    let mut web = abandoned("on-failure");
    web.add_task(1, "h1", "complete");
    assert_eq!(web.status(0), Status { finished: vec!["web".to_owned()], ..Status::default() });

    web.edit(&[("Mode/Replicated/Replicas", json!(2))]);
    web.record.services.values_mut().for_each(|service| service.running = 2);
    web.add_task(2, "h1", "failed");
    for status in [web.status(1), abandoned("none").status(1)] {
        assert!(status.to_restart.is_empty() && status.is_overdue);
    }
}

#[test]
fn a_service_that_did_not_run_before_is_not_restarted() {
    let mut web = abandoned("on-failure");
    web.record.services.values_mut().for_each(|service| service.running = 0);
    assert_eq!(web.status(0), Status::default());
}

#[test]
fn a_restart_changes_only_the_counter_of_forced_updates() {
    let spec = service(&[]).spec;
    let expected = with(spec.json().clone(), &[("TaskTemplate/ForceUpdate", json!(2))]);
    assert_eq!(*spec.forced().forced().json(), expected.0);
}
