//! Networks with shared names, the switch between the two modes, upgrades and rollbacks.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Release, weft_binary};

use super::cluster::{Cluster, succeeded, until};
use super::plan::{CLIENT, HOSTS, Mode, PORT, Plan, Project, Publish, Service, ServiceId, Step};
use super::trial::Trial;
use super::{clients, ensure};

/// A service that only one project has.
const API: ServiceId = (0, 1);
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// Both projects have a `db` without a virtual IP, and a `web` with one.
fn plan(mode: Mode) -> Plan {
    let api = Service { publish: Some(Publish::Own), ..Service::balanced("api", &[0, 1]) };
    let shop = [api, Service::new("db", &[1]), Service::balanced("web", &[0])];
    let blog = [Service::new("db", &[0]), Service::balanced("web", &[1])];
    let projects = [Project::new("shop", 0, &shop), Project::new("blog", 1, &blog)];
    // At a switch, the first connection to a new virtual IP can need a retransmission.
    Plan { connect_ms: 5000, ..Plan::new(mode, &projects) }
}

fn with_shared_names(cluster: Cluster, plan: Plan) -> Trial {
    let mut trial = Trial::new(cluster, plan);
    trial.model.shares_names = true;
    trial
}

#[track_caller]
fn assert_mode(trial: &Trial, network: &str, mode: &str) {
    for host in 0..HOSTS {
        until(&format!("the mode of `{network}`"), &mut || {
            let ran = trial.cluster.host(host).weft(&["network", "names", network, "--json"]);
            let shown: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
            ensure(shown["network"] == network && shown["mode"] == mode, || format!("{ran:?}"))
        });
    }
}

fn api_address(trial: &Trial) -> IpAddr {
    let answer = clients::resolve(&trial.container(None).namespace, "api").expect("an answer");
    assert_eq!(answer.addresses.len(), 1, "{answer:?}");
    answer.addresses[0]
}

/// Checks that no request fails during a change. Besides the projects' own clients, there are
/// clients of the published port, and clients that resolve `api` only once, as nginx does.
fn under_traffic(trial: &mut Trial, change: &dyn Fn(&mut Trial)) {
    let virtual_ip = api_address(trial);
    let (port, _) = trial.model.plan.published(API).expect("a port");
    let mut flows = Vec::new();
    for host in 0..HOSTS {
        // Each host has the client of the project with the same index.
        let client = trial.container(Some((host, CLIENT)));
        flows.push((client.namespace, SocketAddr::new(virtual_ip, PORT)));
        let outside = trial.cluster.outside.namespace.try_clone().expect("a descriptor");
        flows.push((outside, SocketAddr::new(trial.cluster.host(host).address(), port)));
    }
    let (servers, is_over) = (trial.model.servers(&[API]), AtomicBool::new(false));
    let requests = |to| {
        while !is_over.load(Ordering::Relaxed) {
            let response = clients::request_within(to, Duration::from_secs(5));
            assert!(matches!(&response, Ok(it) if servers.contains(it)), "{to}: {response:?}");
            thread::sleep(REQUEST_INTERVAL);
        }
    };
    thread::scope(|scope| {
        let _end = SetOnDrop(&is_over);
        for (namespace, to) in &flows {
            scope.spawn(|| run_in(namespace, || requests(*to)).expect("the namespace"));
        }
        change(trial);
        trial.await_attempts();
    });
    assert_eq!(api_address(trial), virtual_ip, "the virtual IP has changed");
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Removes a network that Docker has created on the first host, and creates it again.
fn recreate_with_docker(trial: &Trial, network: &str) {
    let id =
        || trial.weft(&format!("network inspect {network} --json")).json::<Value>()["id"].clone();
    let old = id();
    trial.cluster.manager().remove_network(network);
    until("the network's removal", &mut || {
        let ran = trial.weft(&format!("network inspect {network}"));
        ensure(ran.code != 0, || ran.stdout)
    });
    trial.cluster.manager().create_network(network, &[]);
    assert_ne!(id(), old);
}

fn upgrade_switch_and_roll_back(mode: Mode) {
    let release = Release::Last.binary();
    let mut trial = with_shared_names(Cluster::with_agents(mode, &release), plan(mode));
    trial.create_network(&["--names", "shared"]);
    trial.deploy_all();
    under_traffic(&mut trial, &|trial| {
        for host in 0..HOSTS {
            trial.cluster.install(host, &weft_binary());
            trial.settle();
        }
    });
    assert_mode(&trial, "apps", "shared");
    trial.run(&[Step::Recreate((1, 1))]);
    for name in ["`db`", "`web`"] {
        trial.doctor_reports(&[name, "weft network names apps project"]);
    }
    trial.weft("network create new").done();
    assert_mode(&trial, "new", "project");

    under_traffic(&mut trial, &|trial| trial.switch_names("project"));

    under_traffic(&mut trial, &|trial| trial.cluster.install(1, &release));
    under_traffic(&mut trial, &|trial| {
        trial.cluster.install(1, &weft_binary());
        trial.settle();
    });
    assert_mode(&trial, "apps", "project");
}

mod tier_long {
    use super::*;

    #[test]
    fn dockers_option_shares_names() {
        let mut trial = with_shared_names(Cluster::create(Mode::Compose), plan(Mode::Compose));
        for engine in &trial.cluster.docker.engines {
            engine.create_network("apps", &["-o", "weft.names=shared"]);
        }
        trial.deploy_all();
        assert_mode(&trial, "apps", "shared");
    }

    #[test]
    fn the_flag_shares_names_until_a_switch_that_loses_no_request() {
        let mut trial = with_shared_names(Cluster::create(Mode::Compose), plan(Mode::Compose));
        trial.create_network(&["--names", "shared"]);
        trial.deploy_all();
        assert_mode(&trial, "apps", "shared");
        let ids = |trial: &Trial| Vec::from_iter(trial.containers().into_iter().map(|it| it.id));
        let before = ids(&trial);
        for mode in ["project", "shared", "project"] {
            under_traffic(&mut trial, &|trial| trial.switch_names(mode));
            assert_mode(&trial, "apps", mode);
        }
        assert_eq!(ids(&trial), before);
    }

    #[test]
    fn a_recreated_network_keeps_the_mode_of_its_name() {
        let mut trial = with_shared_names(Cluster::create(Mode::Compose), plan(Mode::Compose));
        trial.create_network(&["--names", "shared"]);
        trial.cluster.manager().create_network("old", &[]);
        for mode in ["shared", "project"] {
            until(mode, &mut || succeeded(&trial.weft(&format!("network names old {mode}"))));
            recreate_with_docker(&trial, "old");
            assert_mode(&trial, "old", mode);
        }

        trial.weft("network rm apps").done();
        trial.create_network(&[]);
        trial.deploy_all();
        assert_mode(&trial, "apps", "shared");
    }

    #[test]
    fn projects_keep_their_traffic_through_an_upgrade_a_switch_and_a_rollback() {
        upgrade_switch_and_roll_back(Mode::Compose);
    }

    #[test]
    fn stacks_keep_their_traffic_through_an_upgrade_a_switch_and_a_rollback() {
        upgrade_switch_and_roll_back(Mode::Swarm);
    }
}
