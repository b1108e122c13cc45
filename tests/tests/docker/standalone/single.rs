//! A database that is declared single keeps its clients on one host (ADR 94).

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use weft_api::control::MemberState;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::caller::{self, Caller};
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{Container, Cut, Docker, Host, IMAGE, PATIENCE, Ran, Role, eventually};

use super::compose::{container, down, project};

/// The names of the database, whose container has the same name on each host.
const NAMES: [&str; 5] = ["db", "db.shop", "tasks.db", "shop-db", "shop-db.shop"];
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

fn weft(host: &Host, line: &str) -> Ran {
    host.weft(&Vec::from_iter(line.split(' ')))
}

fn single_labels() -> Value {
    json!({"weft.service": "db:80", "weft.service.single": "true", "weft.publish": "80:80"})
}

/// A Compose project with a client on each of two hosts.
struct Shop {
    docker: Docker,
    has_project_names: bool,
}

impl Shop {
    async fn new(names: &str) -> Self {
        let shop = Self { docker: Docker::cluster(2).await, has_project_names: names == "project" };
        weft(shop.host(0), &format!("network create shop --docker --names {names}")).done();
        (0..2).for_each(|host| shop.up(host, "app", &json!({})));
        shop
    }

    fn host(&self, host: usize) -> &Host {
        &self.docker.testbed.hosts[host]
    }

    fn directory(&self, host: usize) -> PathBuf {
        self.docker.testbed.path(&format!("h{}/shop", host + 1))
    }

    fn compose(&self, host: usize, arguments: &[&str]) {
        self.docker.engines[host].cli.compose(&self.directory(host), arguments).done();
    }

    fn up(&self, host: usize, service: &str, labels: &Value) {
        let command = ["sh", "-c", &caller::SERVER.replace('$', "$$")];
        let db = json!({
            "image": IMAGE, "container_name": "shop-db", "hostname": format!("on-h{}", host + 1),
            "command": command, "labels": labels, "restart": "unless-stopped",
        });
        let file = json!({
            "version": "3.7",
            "services": {"db": db, "app": {"image": IMAGE, "restart": "unless-stopped"}},
            "networks": {"default": {"external": true, "name": "shop"}},
        });
        project(&self.docker, host, "shop", &file.to_string());
        self.compose(host, &["up", "--detach", service]);
    }

    fn app(&self, host: usize) -> Container {
        container(&self.docker, host, &self.directory(host), "app")
    }

    /// Returns the database that answers under each name, and last at the host's published port.
    fn answers(&self, host: usize) -> Vec<BTreeSet<String>> {
        let sandbox = self.app(host).sandbox();
        let client = Client::inside(sandbox.namespace(), SERVER, None).expect("a socket");
        let call = |caller: &Caller, addresses: Vec<IpAddr>| -> BTreeSet<_> {
            let calls = addresses.into_iter().filter_map(|ip| caller.calls(ip, 8).ok());
            calls.flat_map(|(servers, _)| servers).collect()
        };
        let (app, mut all) = (Caller::inside(sandbox.namespace()), Vec::new());
        for name in NAMES.into_iter().chain(self.has_project_names.then_some("shop_db")) {
            let answer = client.ask(name, LOOKUP_TIMEOUT).ok().flatten();
            all.push(call(&app, answer.map(|it| it.addresses).unwrap_or_default()));
        }
        let host = self.host(host);
        all.push(call(&Caller::inside(&host.namespace), vec![host.address()]));
        all
    }

    /// Waits until all ways lead to one host's database. Meanwhile, none may lead to another.
    async fn clients_reach(&self, clients: &[usize], database: Option<&str>) {
        let expected = BTreeSet::from_iter(database.map(|host| format!("on-{host}")));
        for &host in clients {
            eventually(&format!("the clients of host {host} reach {expected:?}"), async || {
                let all = self.answers(host);
                assert!(all.iter().all(|it| it.is_subset(&expected)), "host {host}: {all:?}");
                all.iter().all(|it| *it == expected).then_some(())
            })
            .await;
        }
    }

    /// Waits until each of these hosts knows the owner, and resolves the service accordingly.
    async fn await_owner(&self, hosts: &[usize], owner: &str) {
        for &host in hosts {
            eventually(&format!("host {host} knows the owner {owner}"), async || {
                let ran = weft(self.host(host), "service inspect db --json");
                let view: Value = serde_json::from_str(&ran.stdout).ok()?;
                let mut answers = self.answers(host).into_iter().flatten();
                (view["single"]["host"] == owner && answers.all(|it| it.ends_with(owner)))
                    .then_some(())
            })
            .await;
        }
    }

    async fn await_failed_peer(&self, host: usize) {
        eventually("a peer has failed", async || {
            let members = self.host(host).client.members().await.ok()?;
            members.iter().any(|member| member.state == MemberState::Failed).then_some(())
        })
        .await;
    }

    /// Opens an idle connection, as a connection pool does.
    fn connect(&self, host: usize, name: &str) -> TcpStream {
        let sandbox = self.app(host).sandbox();
        let client = Client::inside(sandbox.namespace(), SERVER, None).expect("a socket");
        let answer = client.ask(name, PATIENCE).expect("a query").expect("a response");
        let address = answer.addresses[0];
        let connect = move || TcpStream::connect((address, 80));
        run_in(sandbox.namespace(), connect).expect("a namespace").expect("a connection")
    }

    /// Adds a member without an engine.
    async fn add_member(&mut self) {
        let testbed = &mut self.docker.testbed;
        let index = testbed.add_host().await;
        testbed.hosts[index].start(&[]);
        testbed.hosts[index].answers().await;
        testbed.join(index).await;
        testbed.settled().await;
    }
}

#[track_caller]
fn assert_reset(mut connection: TcpStream) {
    connection.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    let read = connection.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(read, Err(ErrorKind::ConnectionReset));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_database_gets_no_clients_until_a_command_moves_the_service() {
    let shop = Shop::new("project").await;
    shop.up(0, "db", &single_labels());
    shop.clients_reach(&[0, 1], Some("h1")).await;
    shop.up(1, "db", &single_labels());
    shop.clients_reach(&[1, 0], Some("h1")).await;
    shop.host(0).finds("single service", "`shop-db` on `h2`").await;

    // The engine of the second host knows the names too.
    shop.compose(0, &["stop", "--timeout=0", "db"]);
    shop.clients_reach(&[1, 0], None).await;
    let linked = shop.docker.engines[1].run(&["--network=shop", "--link=shop-db:store"]);
    let client = Client::inside(linked.sandbox().namespace(), SERVER, None).expect("a socket");
    let answer = client.ask("store", PATIENCE).expect("a query").expect("a response");
    assert!(answer.addresses.is_empty(), "{answer:?}");
    shop.host(1).finds("services", "`db` in `shop`").await;
    shop.compose(0, &["start", "db"]);
    shop.clients_reach(&[0, 1], Some("h1")).await;

    let connections = [(0, "db"), (1, "db"), (1, "shop-db")].map(|it| shop.connect(it.0, it.1));
    weft(shop.host(1), "service move web --to h2").fails(1, "no single service");
    weft(shop.host(1), "service move db --to h2").done();
    connections.into_iter().for_each(assert_reset);
    shop.await_owner(&[0, 1], "h2").await;
    shop.clients_reach(&[0, 1], Some("h2")).await;
    shop.host(1).finds("single service", "`shop-db` on `h1`").await;
    shop.compose(0, &["rm", "--stop", "--force", "db"]);
    for check in ["single service", "single service owner", "services", "label"] {
        shop.host(1).finds_well(check).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_removed_database_is_down_until_its_project_is_removed_too() {
        for names in ["project", "shared"] {
            let shop = Shop::new(names).await;
            shop.up(0, "db", &single_labels());
            shop.clients_reach(&[0, 1], Some("h1")).await;
            shop.compose(0, &["rm", "--stop", "--force", "db"]);
            shop.host(1).finds("services", "`db` in `shop` has no healthy backend").await;
            (0..2).for_each(|host| shop.compose(host, &["down", "--timeout=0"]));
            shop.host(1).finds_well("services").await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_owner_outlasts_a_power_failure_and_its_removal_until_the_service_is_moved() {
        let mut shop = Shop::new("shared").await;
        shop.add_member().await;
        shop.up(0, "db", &single_labels());
        shop.clients_reach(&[0, 1], Some("h1")).await;
        shop.up(1, "db", &single_labels());
        shop.docker.power_off(0);
        shop.docker.reboot(1).await;
        shop.clients_reach(&[1], None).await;
        shop.docker.reboot(0).await;
        shop.clients_reach(&[1, 0], Some("h1")).await;

        shop.docker.testbed.cut(&[Cut::Both(0)]);
        shop.docker.power_off(0);
        shop.await_failed_peer(1).await;
        let is_removed = async || (weft(shop.host(1), "forget h1").code == 0).then_some(());
        eventually("the owner is removed", is_removed).await;
        shop.host(1).finds("single service owner", "`h1`, which was removed").await;
        shop.clients_reach(&[1], None).await;
        weft(shop.host(2), "service move db --to h2").done();
        shop.clients_reach(&[1], Some("h2")).await;
        shop.host(1).finds_well("single service owner").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_side_of_a_partition_wins_and_a_former_owner_does_not_take_the_service_back() {
        let mut shop = Shop::new("project").await;
        shop.add_member().await;
        shop.docker.testbed.cut(&[Cut::Both(1)]);
        for host in 0..2 {
            shop.await_failed_peer(host).await;
            shop.up(host, "db", &single_labels());
            shop.await_owner(&[host], &format!("h{}", host + 1)).await;
        }
        shop.docker.testbed.cut(&[]);
        shop.await_owner(&[0, 1], "h1").await;
        shop.clients_reach(&[0, 1], Some("h1")).await;
        shop.host(2).finds("single service owner", "`h1` has won").await;
        weft(shop.host(0), "service move shop_db --to h1").done();
        shop.host(2).finds_well("single service owner").await;

        shop.docker.testbed.cut(&[Cut::Both(0)]);
        shop.await_failed_peer(1).await;
        shop.clients_reach(&[1], None).await;
        let moved = weft(shop.host(1), "service move db --to h2");
        assert!(moved.code == 0 && moved.stderr.contains("`h1` is unreachable"), "{moved:?}");
        shop.clients_reach(&[1], Some("h2")).await;
        shop.compose(0, &["restart", "--timeout=0", "db"]);
        let is_served = async || (!shop.answers(0)[0].is_empty()).then_some(());
        eventually("the former owner serves its own side", is_served).await;
        let connection = shop.connect(0, "db");
        shop.docker.testbed.cut(&[]);
        assert_reset(connection);
        shop.await_owner(&[0], "h2").await;
        shop.clients_reach(&[0, 1], Some("h2")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_flag_covers_containers_without_the_label_and_outlasts_their_network() {
        let shop = Shop::new("project").await;
        let create_single = "service create db --network shop --port 80 --single";
        let labels = json!({"weft.publish": "80:80"});
        (0..2).for_each(|host| shop.up(host, "db", &labels));
        let runs_on = async |count| {
            let listed = weft(shop.host(1), "resolve db --json").stdout;
            (listed.matches("\"endpoint\"").count() == count).then_some(())
        };
        eventually("both databases are known", async || runs_on(2).await).await;
        weft(shop.host(1), create_single).fails(1, "runs on several hosts");
        shop.compose(1, &["stop", "--timeout=0", "db"]);
        eventually("one database is known", async || runs_on(1).await).await;
        weft(shop.host(1), create_single).done();
        shop.compose(1, &["start", "db"]);
        shop.clients_reach(&[1, 0], Some("h1")).await;

        (0..2).for_each(|host| down(&shop.docker, host, &shop.directory(host)));
        let is_removed = async || (weft(shop.host(0), "network rm shop").code == 0).then_some(());
        eventually("the network is removed", is_removed).await;
        weft(shop.host(0), "network create shop --docker").done();
        for (host, service) in [(0, "app"), (1, "app"), (1, "db")] {
            shop.up(host, service, &labels);
        }
        shop.clients_reach(&[1, 0], None).await;
        weft(shop.host(1), "service rm db --network shop").done();
        weft(shop.host(1), create_single).done();
        shop.clients_reach(&[1, 0], Some("h2")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_swarm_refuses_the_label_and_the_flag() {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Worker);
        crate::adoption::package::set_up(&mut docker).await;
        let (host, manager) = (&docker.testbed.hosts[0], &docker.engines[0]);
        weft(host, "network create shop --docker").done();
        let create = format!(
            "service create --detach --no-resolve-image --name=db --network=shop \
             --label=weft.service.single=true {IMAGE}"
        );
        manager.docker(&Vec::from_iter(create.split(' '))).done();
        eventually("doctor reports the label", async || {
            let mut all = host.doctor().checks.into_iter();
            all.find(|it| it.detail.contains("a Swarm moves its tasks itself"))
        })
        .await;
        weft(host, "service create db --network shop --single").refuses(&["moves its tasks"]);
    }
}
