//! The steps that start, resume and reverse a move.

use super::*;
use crate::adoption::plan::Step;

fn failure(swarm: &Swarm, target: Driver) -> String {
    Plan::new(swarm, &request(target, false)).expect_err("a failure").report()
}

/// Returns the Swarm after a run has stopped and detached the service.
fn interrupted(mut swarm: Swarm, first: &Plan) -> Swarm {
    swarm.record = stored(&first.record);
    swarm.services[0].spec = first.stops[0].stopped.detached(NETWORK_ID);
    swarm.tasks.clear();
    swarm
}

#[test]
fn a_failed_connection_that_only_its_task_shows_is_ended() {
    let mut swarm = Swarm { containers: vec![container("client", &[])], ..shop() };
    let first = plan(&swarm, Driver::Weft);
    swarm.containers[0].attachment = None;
    swarm.containers[0].state.is_attached = false;
    let mut swarm = adopted(interrupted(swarm, &first));
    assert_eq!(plan(&swarm, Driver::Overlay).disconnects, []);

    swarm.tasks.push(Task {
        attached_container: Some("client-id".to_owned()),
        service_id: String::new(),
        ..task(&service(&[]), 0, "h1", "running")
    });
    let disconnects = plan(&swarm, Driver::Overlay).disconnects;
    assert_eq!(disconnects, [("client-id".to_owned(), "shop".to_owned())]);
}

#[test]
fn a_temporary_connection_does_not_replace_the_saved_settings() {
    let client = container("client", &[("Aliases", json!(["www"]))]);
    let mut swarm = Swarm { containers: vec![client], ..shop() };
    let first = plan(&swarm, Driver::Weft);
    swarm.containers = vec![container("client", &[("DriverOpts", json!({"weft-adoption": ""}))])];
    let second = plan(&adopted(interrupted(swarm, &first)), Driver::Overlay);
    let saved = |plan: &Plan| plan.record.containers["client-id"].endpoint().clone();
    assert_eq!(saved(&second), saved(&first));
}

#[test]
fn a_complete_move_needs_no_plan() {
    let created = Swarm { network: Some(overlay(&[("Driver", json!("weft:latest"))])), ..shop() };
    for (swarm, target) in [
        (shop(), Driver::Overlay),
        (adopted(shop()), Driver::Weft),
        (created.clone(), Driver::Weft),
    ] {
        assert!(Plan::new(&swarm, &request(target, false)).unwrap().is_none());
    }
    assert!(failure(&created, Driver::Overlay).contains("was created with Weft's driver"));
}

#[test]
fn only_a_plain_overlay_is_adopted() {
    for field in [
        ("Driver", json!("macvlan")),
        ("Ingress", json!(true)),
        ("ConfigFrom/Network", json!("local")),
    ] {
        let swarm = Swarm { network: Some(overlay(&[field])), ..shop() };
        assert!(failure(&swarm, Driver::Weft).contains("is not an overlay"));
    }
    let swarm = Swarm { network: Some(overlay(&[("EnableIPv6", json!(true))])), ..shop() };
    assert_eq!(verdicts(&plan(&swarm, Driver::Weft)), [Verdict::Refuse(Kind::NoIpv6Subnet)]);
}

#[test]
fn undo_creates_the_original_overlay_with_a_label_that_a_recovery_omits() {
    let original = overlay(&[("Options/own", json!("1")), ("Labels/team", json!("a"))]);
    let swarm = adopted(Swarm { network: Some(original.clone()), ..shop() });
    let undone = plan(&swarm, Driver::Overlay).new;
    assert_eq!(undone.json()["Labels"], json!({"team": "a", "weft-adoption-undone": "true"}));
    assert_eq!(Network::read(&Document(undone.json().clone())).spec, original.spec);
    let recovered = |old: Network| {
        let failed = plan(&Swarm { network: Some(old), ..shop() }, Driver::Weft);
        Plan::recovery(&swarm, &failed).unwrap().unwrap().new
    };
    assert_eq!(recovered(original.clone()), original.spec);
    // The overlay of an earlier --undo keeps its label.
    assert_eq!(recovered(Network::read(&Document(undone.json().clone()))), undone);
}

#[test]
fn a_recovery_records_the_operators_command() {
    let failed = forced(&shop());
    let swarm = adopted(interrupted(shop(), &failed));
    let recovery = Plan::recovery(&swarm, &failed).unwrap().unwrap();
    assert_eq!(recovery.target, Driver::Weft);
    assert!(recovery.record.is_undo && recovery.record.is_forced);
}

#[test]
fn a_resumed_move_takes_only_the_missing_steps() {
    let first = plan(&shop(), Driver::Weft);
    let stopped = interrupted(shop(), &first);
    let removed = Swarm { network: None, ..stopped.clone() };
    for (swarm, target, removes, creates) in [
        (&stopped, Driver::Weft, true, true),
        (&stopped, Driver::Overlay, false, false),
        (&removed, Driver::Weft, false, true),
        (&removed, Driver::Overlay, false, true),
        (&adopted(stopped.clone()), Driver::Weft, false, false),
        (&adopted(stopped.clone()), Driver::Overlay, true, true),
    ] {
        let plan = plan(swarm, target);
        assert_eq!(plan.steps.contains(&Step::RemoveNetwork), removes);
        assert_eq!(plan.steps.contains(&Step::CreateNetwork), creates);
        assert_eq!(
            (&plan.record.services, &plan.restarted),
            (&first.record.services, &first.restarted)
        );
    }
}

#[test]
fn undo_replaces_an_overlay_that_a_platform_has_created_meanwhile() {
    let mut swarm = interrupted(shop(), &plan(&shop(), Driver::Weft));
    swarm.network = Some(overlay(&[("IPAM/Config", json!([{"Subnet": "10.0.1.0/24"}]))]));
    assert!(plan(&swarm, Driver::Overlay).old.is_some());
}

#[test]
fn a_service_that_has_failed_since_the_first_run_must_still_run_again() {
    let record = stored(&plan(&shop(), Driver::Weft).record);
    let swarm = adopted(Swarm { record, tasks: Vec::new(), ..shop() });
    assert_eq!(plan(&swarm, Driver::Overlay).record.services["web-id"].running, 1);
}

#[test]
fn force_lasts_until_the_direction_changes() {
    let swarm = adopted(interrupted(shop(), &forced(&shop())));
    assert!(plan(&swarm, Driver::Overlay).record.is_forced);
    assert!(!plan(&swarm, Driver::Weft).record.is_forced);
}

#[test]
fn another_manager_resumes_only_if_the_first_is_down() {
    let mut swarm = interrupted(shop(), &plan(&adopted(shop()), Driver::Overlay));
    swarm.host = "h2".to_owned();
    assert!(failure(&swarm, Driver::Weft).ends_with("run `weft swarm adopt shop --undo` on `h1`"));
    swarm.nodes[0].is_ready = false;
    assert!(failure(&swarm, Driver::Weft).contains("a move is unfinished"));
    swarm.nodes[0].is_down = true;
    assert_eq!(plan(&swarm, Driver::Weft).record.host, "h1");
}

#[test]
fn a_stacks_network_gets_the_lines_for_its_file() {
    let lines = |fields: &[(&str, Value)]| overlay(fields).spec.adopted(false).stack_file_lines();
    let stack = ("Labels/com.docker.stack.namespace", json!("app"));
    assert_eq!(lines(&[]), None);
    assert_eq!(
        lines(&[stack.clone(), ("Name", json!("app_default"))]).unwrap(),
        "networks:\n  default:\n    driver: weft:latest"
    );
    assert_eq!(
        lines(&[stack, ("Options/encrypted", json!(""))]).unwrap(),
        "networks:\n  NETWORK: # its key in your file\n    name: shop\n    \
         driver: weft:latest\n    driver_opts:\n      encrypted: \"true\""
    );
}
