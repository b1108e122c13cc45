//! DNS for Swarm tasks, with two workers and a manager that runs no tasks.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, Question, TYPE};
use weft_datapath::firewall::dns_redirect::MARK;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::caller::{Caller, SERVER};
use weft_tests::testbed::{
    Container, Docker, Host, IMAGE, PATIENCE, Release, Role, Sandbox, eventually,
    eventually_within, lookup, weft_binary,
};

/// The packet marks that select the DNS server.
const WEFT: u32 = 0;
const ENGINE: u32 = MARK;
/// A node reports a new plugin to the Swarm within 20 s.
const SCHEDULING: Duration = Duration::from_secs(90);
const BLOCK_GOSSIP: &str = "add table inet gossip; \
    add chain inet gossip input { type filter hook input priority 0; }; \
    add rule inet gossip input meta l4proto { tcp, udp } th dport 7946 drop";

type Answer = BTreeSet<String>;

async fn swarm() -> Docker {
    let mut docker = Docker::without_weft(3).await;
    docker.start_packaged_agent(0).await;
    docker.weft_swarm(0, &["setup", "--init"]).done();
    let token = docker.testbed.path("token").display().to_string();
    docker.testbed.hosts[0].weft(&["token", "-o", &token]).done();
    for host in [1, 2] {
        docker.join_swarm(host, Role::Worker);
        docker.start_packaged_agent(host).await;
        docker.weft_swarm(host, &["setup", "--token-file", &token]).done();
    }
    docker.agents_know(3).await;
    docker
}

/// Starts a DNS server that knows no name. Returns the names that it is asked for.
fn upstream(host: &Host) -> Receiver<String> {
    let address = host.address();
    let socket = run_in(&host.namespace, || UdpSocket::bind((address, 53)));
    let socket = socket.expect("the namespace").expect("a socket");
    let (sender, names) = mpsc::channel();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            let packet = Packet::parse(&query[..length]).expect("a query");
            drop(sender.send(packet.questions[0].qname.to_string()));
            drop(socket.send_to(&weft_names::deny(&query[..length]).expect("a query"), client));
        }
    });
    names
}

/// Looks up the addresses of a name, or the name of an IPv4 address.
fn ask(client: &Sandbox, server: u32, name: &str) -> Answer {
    let reversed = name.rsplit('.').collect::<Vec<_>>().join(".") + ".in-addr.arpa";
    let is_address = name.parse::<IpAddr>().is_ok();
    let (name, kind) = if is_address { (&*reversed, TYPE::PTR) } else { (name, TYPE::A) };
    let mut query = Packet::new_query(1);
    let name = Name::new_unchecked(name);
    query.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    let socket = run_in(client.namespace(), || UdpSocket::bind("127.0.0.1:0"));
    let socket = socket.expect("the namespace").expect("a socket");
    setsockopt(&socket, sockopt::Mark, &server).expect("a mark");
    socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    socket.send_to(&query.build_bytes_vec().expect("a query"), lookup::SERVER).expect("a write");
    let mut response = [0; 512];
    let length = socket.recv(&mut response).expect("a response");
    let response = Packet::parse(&response[..length]).expect("a valid response");
    let texts = response.answers.iter().map(|record| {
        if let RData::PTR(name) = &record.rdata {
            return name.0.to_string();
        }
        let RData::A(a) = &record.rdata else { panic!("{record:?}") };
        IpAddr::from(a.address.to_be_bytes()).to_string()
    });
    texts.collect()
}

async fn resolves(client: &Sandbox, server: u32, name: &str, records: usize) -> Answer {
    eventually(&format!("`{name}` has {records} records with mark {server}"), async || {
        Some(ask(client, server, name)).filter(|answer| answer.len() == records)
    })
    .await
}

async fn reaches(client: &Sandbox, name: &str) -> IpAddr {
    eventually(&format!("`{name}` responds"), async || {
        let address = ask(client, WEFT, name).first()?.parse().ok()?;
        Caller::inside(client.namespace()).call(address).ok().map(|_| address)
    })
    .await
}

fn manage(docker: &Docker, command: &str) {
    docker.engines[0].docker(&command.split(' ').collect::<Vec<_>>()).done();
}

/// Creates a web service on one node. Its tasks ignore the stop signal.
fn create(docker: &Docker, host: usize, name: &str, flags: &str) {
    let host = &docker.testbed.hosts[host];
    let command = format!(
        "service create --detach --no-resolve-image --stop-grace-period=1s --stop-signal=WINCH \
         --name={name} --constraint=node.hostname=={} --dns={} {flags} {IMAGE} sh -c",
        host.name,
        host.address()
    );
    docker.engines[0].docker(&command.split(' ').chain([SERVER]).collect::<Vec<_>>()).done();
}

async fn task(docker: &Docker, host: usize, service: &str) -> Container {
    let find = async || docker.engines[host].tasks(service).pop();
    eventually_within(SCHEDULING, &format!("`{service}` runs"), find).await
}

/// Returns a task's name, that name with the network's, its short id and its address.
fn names_of(task: &Container) -> [String; 4] {
    let name = task.inspect()["Name"].as_str().expect("a name")[1..].to_owned();
    let address = task.addresses("blue")[0].to_string();
    [format!("{name}.blue"), name, task.id[..12].to_owned(), address]
}

async fn answers_equal_the_engines(docker: &Docker, client: &Sandbox) {
    let (web, sick) = (task(docker, 2, "my_web").await, task(docker, 2, "sick").await);
    let (ready, starting) = (names_of(&web).join(" "), names_of(&sick).join(" "));
    let vip = reaches(client, "my_web").await.to_string();
    let expected = [
        (2, "tasks.my_web tasks.www tasks.www.blue shared"),
        (3, "tasks.shared"),
        (1, "my_web MY_WEB my_web.blue www www.blue client tasks.client"),
        (1, "db tasks.db db.amber db.blue db.cyan early late"),
        (1, &ready),
        (0, &starting),
        (0, "sick tasks.sick my_web.amber example.test"),
        (0, &vip),
    ];
    for (records, names) in expected {
        for name in names.split(' ') {
            eventually(&format!("both servers have {records} records of `{name}`"), async || {
                let answer = ask(client, ENGINE, name);
                (answer.len() == records && answer == ask(client, WEFT, name)).then_some(())
            })
            .await;
        }
    }
}

/// Rolls back the servers' node, and upgrades it again.
async fn works_beside_the_last_release(docker: &mut Docker, client: &Sandbox) {
    let switch = async |docker: &mut Docker, program: PathBuf| {
        docker.testbed.hosts[2].stop();
        docker.testbed.hosts[2].install(&program);
        docker.start_packaged_agent(2).await;
    };
    let (released, vip) = (Release::Last.binary(), reaches(client, "www").await);
    // Publishing a network's first port drops its packets for a moment.
    let calls = Caller::inside(client.namespace()).repeat_with_timeout(vip, PATIENCE / 10);
    switch(docker, released).await;
    manage(docker, "service update --detach --label-add=weft.publish=80:80 my_web");
    for name in ["my_web", "www", "tasks.www", "db.blue"] {
        reaches(client, name).await;
    }
    reaches(&task(docker, 2, "my_web").await.sandbox(), "client").await;
    switch(docker, weft_binary()).await;
    let [manager, worker] = [0, 1].map(|host| &docker.testbed.hosts[host]);
    let call = async || Caller::inside(&manager.namespace).call(worker.address()).ok();
    eventually("the label opens its port", call).await;
    calls.all_succeeded();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_engines_faults_are_repaired_or_reported() {
    let mut docker = swarm().await;
    let _forwarded = [1, 2].map(|host| upstream(&docker.testbed.hosts[host]));
    manage(&docker, "network create --driver=weft:latest blue");
    create(&docker, 1, "client", "--network=blue");
    create(&docker, 1, "web", "--network=name=blue,alias=one --update-order=start-first");
    let health = "--health-cmd=true</ready --health-interval=1s --health-start-period=1h";
    create(&docker, 2, "slow", &format!("--network=blue {health}"));
    let client = &task(&docker, 1, "client").await.sandbox();
    let slow = task(&docker, 2, "slow").await;
    reaches(client, "one").await;

    // The engine never registers a task that was starting while its manager restarted.
    docker.engines[0].stop();
    docker.engines[0].start(&[]);
    docker.engines[0].answers().await;
    eventually_within(SCHEDULING, "the Swarm reports the starting task as running", async || {
        let listed = docker.engines[0].docker(&["service", "ps", "slow"]).stdout;
        (listed.matches("Running").count() == 2).then_some(())
    })
    .await;
    assert_eq!(ask(client, WEFT, "tasks.slow"), Answer::new());
    slow.exec(&["touch", "/ready"]);
    reaches(client, "slow").await;
    assert_eq!(ask(&slow.sandbox(), ENGINE, "tasks.slow"), Answer::new());

    // The engine keeps an alias that an update has removed.
    let update = "service update --detach --no-resolve-image --network-rm=blue";
    manage(&docker, &format!("{update} --network-add=name=blue,alias=two web"));
    reaches(client, "two").await;
    resolves(client, WEFT, "one", 0).await;

    docker.engines[2].docker(&["network", "disconnect", "--force", "blue", &slow.id]).done();
    docker.testbed.hosts[2].finds("swarm task", "without its network `blue`").await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn tasks_get_a_healthy_engines_answers_without_dockers_gossip() {
        let mut docker = swarm().await;
        let [_, forwarded] = [1, 2].map(|host| upstream(&docker.testbed.hosts[host]));
        for network in ["overlay amber", "weft:latest --label=weft.service=x blue", "overlay cyan"]
        {
            manage(&docker, &format!("network create --driver={network}"));
        }
        let all = "--endpoint-mode=dnsrr --network=amber --network=name=cyan,alias=late";
        create(&docker, 1, "client", &format!("{all} --network=blue"));
        let db = "--endpoint-mode=dnsrr --stop-grace-period=10m --network=name=amber,alias=early \
            --network=name=blue,alias=shared,alias=late --network=cyan";
        create(&docker, 2, "db", db);
        let web = "--replicas=2 --network=name=blue,alias=www,alias=shared,alias=early";
        create(&docker, 2, "my_web", web);
        create(&docker, 2, "sick", "--network=blue --health-cmd=false --health-start-period=1h");
        let client = &task(&docker, 1, "client").await.sandbox();
        answers_equal_the_engines(&docker, client).await;

        docker.testbed.hosts[1].finds("label", "network `blue` has an unusable label").await;
        works_beside_the_last_release(&mut docker, client).await;
        answers_equal_the_engines(&docker, client).await;

        // Policies select containers by the names that `weft ps` lists.
        assert!(docker.testbed.hosts[1].weft(&["ps", "--json"]).stdout.contains("\"www\""));

        // A stopping task has no names.
        let db = task(&docker, 2, "db").await;
        manage(&docker, "service scale --detach db=0");
        for name in names_of(&db).iter().map(String::as_str).chain(["db.blue", "tasks.db"]) {
            resolves(client, ENGINE, name, 0).await;
            resolves(client, WEFT, name, 0).await;
        }
        assert!(db.runs());
        ask(&db.sandbox(), WEFT, "example.test");
        db.remove();

        // Without Docker's gossip, and after a restart of the manager's agent.
        for host in &docker.testbed.hosts {
            host.nft(BLOCK_GOSSIP).done();
        }
        docker.testbed.hosts[0].stop();
        docker.start_packaged_agent(0).await;
        let calls = Caller::inside(client.namespace()).goes_on(reaches(client, "www").await);
        create(&docker, 2, "new", "--network=name=blue,alias=fresh");
        create(&docker, 2, "plain", "--network=name=blue,alias=direct --endpoint-mode=dnsrr");
        let update = "service update --detach --no-resolve-image --force --update-parallelism=0";
        let old = docker.engines[2].tasks("my_web");
        manage(&docker, &format!("{update} --update-order=start-first my_web"));
        let replaced = eventually("the tasks are replaced", async || {
            let tasks = docker.engines[2].tasks("my_web");
            tasks.iter().all(|new| old.iter().all(|old| old.id != new.id)).then_some(tasks)
        });
        let replaced = replaced.await;
        calls.all_succeeded();
        let addresses = replaced.iter().map(|task| task.addresses("blue")[0].to_string());
        assert_eq!(resolves(client, WEFT, "tasks.www", 2).await, addresses.collect());
        assert_ne!(reaches(client, "fresh").await, reaches(client, "tasks.new").await);
        assert_eq!(reaches(client, "direct").await, reaches(client, "tasks.plain").await);
        assert_eq!(ask(client, ENGINE, "new"), Answer::new());
        let [qualified, name, id, address] = names_of(&replaced[0]);
        assert_eq!(ask(client, WEFT, &address), [qualified.clone()].into());
        for name in [qualified, name, id] {
            assert_eq!(ask(client, WEFT, &name), [address.clone()].into());
        }

        // Without a manager, the records outlive a worker's agent and resolver.
        docker.engines[0].kill();
        docker.testbed.hosts[0].kill();
        docker.testbed.hosts[1].stop();
        docker.testbed.hosts[1].kill_resolver();
        docker.start_packaged_agent(1).await;
        for name in ["www", "fresh", "direct"] {
            reaches(client, name).await;
        }
        assert_eq!(forwarded.try_iter().collect::<Vec<_>>(), ["example.test"]);
    }
}
