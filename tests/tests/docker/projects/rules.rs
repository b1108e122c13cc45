//! Fixed plans for single rules of project names, and for faults of release 0.5.0.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use weft_tests::testbed::Cli;

use super::cluster::until;
use super::plan::{CLIENT, Mode, PORT, Plan, Project, Publish, Service, ServiceId, Step};
use super::trial::Trial;
use super::{clients, ensure};

/// The first service of the first two projects.
const SHOP: ServiceId = (0, 1);
const BLOG: ServiceId = (1, 1);

/// Each project's client and server are on different hosts.
fn shop_and_blog(mode: Mode, shop: &[Service], blog: &[Service]) -> Plan {
    Plan::new(mode, &[Project::new("shop", 1, shop), Project::new("blog", 0, blog)])
}

fn two_databases(mode: Mode) -> Plan {
    shop_and_blog(mode, &[Service::new("db", &[0])], &[Service::new("db", &[1])])
}

fn listed_services(trial: &Trial) -> BTreeSet<(String, String)> {
    let services: Vec<Value> = trial.weft("service ls --json").json();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    services.iter().map(|it| (text(&it["name"]), text(&it["project"]))).collect()
}

/// Runs `weft resolve`, checks each container's rule, and returns the containers' names.
#[track_caller]
fn resolved_by(trial: &Trial, arguments: &str, rule: &str) -> BTreeSet<String> {
    let found: Vec<Value> = trial.weft(&format!("resolve {arguments} --json")).json();
    assert!(found.iter().all(|it| it["rule"] == rule), "not `{rule}` for {arguments}: {found:#?}");
    found.iter().map(|it| it["name"].as_str().expect("a name").to_owned()).collect()
}

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Resumes a container, because a host's teardown cannot end frozen processes.
struct Paused(Cli, &'static str);

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.run(&["unpause", self.1]);
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn host_names_and_aliases_take_no_requests_for_another_projects_container() {
        let impostor = Service {
            host_name: Some("shop-web-1".to_owned()),
            alias: Some("shop_web".to_owned()),
            ..Service::new("web", &[0, 1])
        };
        let plan = shop_and_blog(Mode::Compose, &[Service::new("web", &[1])], &[impostor]);
        Trial::start(plan).run(&[Step::Recreate(SHOP), Step::Stop(SHOP), Step::Start(SHOP)]);
    }

    #[test]
    fn aliases_and_services_take_no_requests_for_another_stacks_service() {
        let shop = [Service::balanced("db", &[0]), Service::new("web", &[1])];
        let blog = [
            Service { alias: Some("shop_db".to_owned()), ..Service::balanced("cache", &[1]) },
            Service::balanced("shop_web", &[0]),
        ];
        let mut trial = Trial::start(shop_and_blog(Mode::Swarm, &shop, &blog));
        trial.run(&[Step::Recreate(SHOP), Step::Stop(SHOP), Step::Start(SHOP)]);
    }

    #[test]
    fn isolated_stacks_with_the_same_service_names_lose_no_request() {
        let shop = [Service::balanced("db", &[0]), Service::balanced("web", &[0, 1])];
        let blog = [Service::balanced("db", &[1]), Service::new("web", &[0])];
        let plan = Plan { is_isolated: true, ..shop_and_blog(Mode::Swarm, &shop, &blog) };
        Trial::start(plan).run(&[Step::Recreate(BLOG), Step::Down(1)]);
    }

    #[test]
    fn an_unlabelled_container_of_another_project_is_no_backend() {
        let (shop, blog) = ([Service::balanced("web", &[0])], [Service::new("web", &[1])]);
        let plan = Plan { is_isolated: true, ..shop_and_blog(Mode::Compose, &shop, &blog) };
        let mut trial = Trial::start(plan);
        assert_eq!(listed_services(&trial), [("web".to_owned(), "shop".to_owned())].into());
        // The policy lets the proxy reach all containers.
        let (proxy, to) = (trial.container(None), (trial.virtual_ips[&SHOP], PORT).into());
        assert_eq!(clients::reaches(&proxy.namespace, to, &trial.model.servers(&[SHOP])), Ok(()));
        trial.run(&[Step::Stop(SHOP)]);
        assert_eq!(clients::reaches(&proxy.namespace, to, &BTreeSet::new()), Ok(()));
    }

    /// The shop removes its `db`. The wiki's is stopped, and the host of the mail's has no power.
    fn only_a_removed_name_expires(mode: Mode) {
        let projects = [("shop", 0), ("blog", 0), ("wiki", 0), ("mail", 1)]
            .map(|(name, host)| Project::new(name, 0, &[Service::new("db", &[host])]));
        Trial::start(Plan::new(mode, &projects)).run(&[
            Step::Stop((2, 1)),
            Step::PowerOff(1),
            Step::Remove(SHOP),
            Step::RestartAgent(0),
            Step::Expire,
            Step::Create(SHOP),
        ]);
    }

    #[test]
    fn a_project_keeps_a_removed_containers_name_for_a_minute() {
        only_a_removed_name_expires(Mode::Compose);
    }

    #[test]
    fn a_stack_keeps_a_removed_services_name_for_a_minute() {
        only_a_removed_name_expires(Mode::Swarm);
    }

    #[test]
    fn doctor_names_a_stopped_container_that_hides_a_running_one() {
        let shop = [Service::new("db", &[1]), Service::new("cache", &[1])];
        let mut trial =
            Trial::start(shop_and_blog(Mode::Compose, &shop, &[Service::new("db", &[0])]));
        trial.run(&[Step::Stop((0, 2)), Step::Stop(SHOP)]);
        trial.doctor_reports(&["shop-db-1", "blog"]);
        let problems = trial.problems().expect("a report");
        assert!(problems.iter().all(|it| !it.detail.contains("`shop-cache-1`")), "{problems:#?}");
        trial.run(&[Step::Start(SHOP), Step::Start((0, 2))]);
    }

    #[test]
    fn identical_labels_share_a_published_port_and_keep_separate_virtual_ips() {
        let web = |host| {
            [Service { publish: Some(Publish::Shared), ..Service::balanced("web", &[host]) }]
        };
        let mut trial = Trial::start(shop_and_blog(Mode::Compose, &web(0), &web(1)));
        assert_ne!(trial.virtual_ips[&SHOP], trial.virtual_ips[&BLOG]);
        let listed = ["blog", "shop"].map(|name| (format!("{name}_web"), name.to_owned()));
        assert_eq!(listed_services(&trial), listed.into());
        // As in a blue-green deployment, the port outlives the project that opened it.
        trial.run(&[Step::Down(0), Step::Up(0), Step::Stop(BLOG), Step::Start(BLOG)]);
    }

    #[test]
    fn a_shared_port_avoids_a_project_whose_only_backend_is_paused() {
        let web =
            |host| [Service { publish: Some(Publish::Shared), ..Service::new("web", &[host]) }];
        let mut trial = Trial::start(shop_and_blog(Mode::Compose, &web(0), &web(1)));
        let (port, _) = trial.model.plan.published(SHOP).expect("a port");
        let (to, shop) = ((trial.host().address(), port).into(), trial.model.servers(&[SHOP]));
        trial.watch.disturb(&[BLOG]);
        let cli = trial.cluster.docker.engines[1].cli.clone();
        cli.run(&["pause", "blog-web-1"]).done();
        let _paused = Paused(cli, "blog-web-1");
        let outside = &trial.cluster.outside.namespace;
        // Several rounds, because one can miss the paused backend by chance.
        until("the port", &mut || (0..3).try_for_each(|_| clients::reaches(outside, to, &shop)));
    }

    #[test]
    fn a_service_from_the_command_balances_over_all_projects() {
        let mut trial = Trial::start(two_databases(Mode::Compose));
        trial.watch.share_names();
        trial.watch.disturb(&[SHOP, BLOG]);
        trial.weft("service create db --network apps --port 80 --publish 20050:80").done();
        let services: Vec<Value> = trial.weft("service ls --json").json();
        let virtual_ip = services[0]["addresses"][0].as_str().and_then(|it| it.parse().ok());
        let virtual_ip: IpAddr = virtual_ip.unwrap_or_else(|| panic!("no address: {services:#?}"));
        let both = trial.model.servers(&[SHOP, BLOG]);
        for client in [None, Some((0, CLIENT)), Some((1, CLIENT))].map(|it| trial.container(it)) {
            until(&client.name, &mut || {
                let answer = clients::resolve(&client.namespace, "db")?;
                ensure(answer.addresses == [virtual_ip], || format!("{answer:?}"))?;
                clients::reaches(&client.namespace, (virtual_ip, PORT).into(), &both)
            });
        }
        let port = SocketAddr::new(trial.host().address(), 20_050);
        until("the port", &mut || clients::reaches(&trial.cluster.outside.namespace, port, &both));
        let found = resolved_by(&trial, "db --project shop", "network_service");
        assert_eq!(found, set(&["blog-db-1", "shop-db-1"]));

        trial.weft("service rm db --network apps").done();
        trial.settle();
    }

    #[test]
    fn resolve_and_trace_show_the_rule_of_an_answer() {
        let mut plan = two_databases(Mode::Compose);
        plan.projects[1].services[1].host_name = Some("shop-db-1".to_owned());
        let mut trial = Trial::start(plan);
        let (shop, both) = (set(&["shop-db-1"]), set(&["blog-db-1", "shop-db-1"]));
        let mut explanations = BTreeSet::new();
        let mut check = |trial: &Trial, client: &str, arguments: &str, rule, expected| {
            assert_eq!(&resolved_by(trial, arguments, rule), expected, "{arguments}");
            let ran = trial.weft(&format!("resolve {arguments}"));
            assert!(ran.stdout.lines().all(|line| line.parse::<IpAddr>().is_ok()), "{ran:?}");
            let (_, explanation) = ran.stderr.trim().split_once(": ").expect("a rule");
            assert!(explanations.insert(explanation.to_owned()), "two rules read alike: {ran:?}");

            let name = arguments.split(' ').next().expect("a name");
            let trace = trial.weft(&format!("trace {client} {name}:{PORT} --json"));
            assert!(trace.code == 0 && trace.stdout.contains(explanation), "{trace:?}");
            let addresses = Vec::from_iter(ran.stdout.lines().map(|it| format!("\"{it}\"")));
            assert!(addresses.iter().all(|it| trace.stdout.contains(it)), "{trace:?}");
        };
        check(&trial, "shop-client-1", "db --project shop", "own_project", &shop);
        check(&trial, "proxy", "shop_db", "service_name", &shop);
        check(&trial, "proxy", "shop-db-1", "container_name", &shop);
        check(&trial, "proxy", "db", "all_projects", &both);
        assert_eq!(resolved_by(&trial, "db --project wiki", "all_projects"), both);
        trial.watch.disturb(&trial.model.plan.ids());
        trial.switch_names("shared");
        check(&trial, "shop-client-1", "db --project shop", "shared_names", &both);
    }
}
