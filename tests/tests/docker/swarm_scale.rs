//! The cost of a change in a Swarm with many services. `WEFT_SERVICES` sets the number of services,
//! and `WEFT_TASKS` the number of running tasks.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::time::sleep;
use weft_agent_client::engine::Engine;
use weft_tests::testbed::{Docker, Host, IMAGE, Page, Role, eventually_within};

/// The size of the first measurement. Only these services have tasks.
const BASELINE: usize = 100;
const STACK_SIZE: usize = 20;
const UPDATES: usize = 3;
/// The shortest interval between an agent's periodic lists, which can coincide with an update.
const LIST_INTERVAL_MIN_S: usize = 30;
/// The shortest interval between a manager's checks of the services without a running task.
const TASKS_INTERVAL_MIN_S: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(180);
const IDLE_PERIOD: Duration = Duration::from_secs(10);
/// An operation has ended once no agent has read a service or a container for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
const DRIVER: &str = "weft:latest";
/// Makes an agent log each request to its engine.
const CONFIG: &str = "log = \"info,weft_agent_client::engine=debug\"\n";
const REQUEST_MESSAGE: &str = "sending a request to the engine";

/// The number of requests by path, with `ID` in place of an object's id.
type Requests = BTreeMap<String, usize>;

/// Three managers, so that each agent also receives the other agents' service records.
struct Swarm {
    docker: Docker,
    api: Engine,
    tasks: usize,
}

/// The agents' CPU time and the lengths of their logs at the start of an operation.
struct Meter<'a> {
    hosts: &'a [Host],
    started_at: Instant,
    cpu_ms: u64,
    offsets: Vec<usize>,
}

impl Swarm {
    async fn start(tasks: usize) -> Self {
        let mut docker = Docker::without_weft(3).await;
        for host in &docker.testbed.hosts {
            fs::write(host.data_dir().with_file_name("weft.toml"), CONFIG).expect("a file");
        }
        docker.start_packaged_agent(0).await;
        docker.weft_swarm(0, &["setup", "--init", "--encrypted=false"]).done();
        let token = docker.testbed.path("token").display().to_string();
        docker.testbed.hosts[0].weft(&["token", "-o", &token]).done();
        for host in [1, 2] {
            docker.join_swarm(host, Role::Manager);
            docker.start_packaged_agent(host).await;
            docker.weft_swarm(host, &["setup", "--token-file", &token]).done();
        }
        docker.agents_know(3).await;
        let socket = docker.testbed.hosts[0].data_dir().with_file_name("docker/docker.sock");
        let api = Engine::connect(&socket).await.expect("the engine responds");
        Self { docker, api, tasks }
    }

    /// Creates the services with these numbers, and their stacks' networks, with the labels of
    /// `docker stack deploy`. Waits until all tasks run.
    async fn deploy(&self, services: Range<usize>) {
        for number in services {
            let (stack, alias) = (format!("stack{}", number / STACK_SIZE), format!("s{number}"));
            let network = format!("{stack}_default");
            let labels = json!({"com.docker.stack.namespace": stack});
            if number.is_multiple_of(STACK_SIZE) {
                let spec = json!({
                    "Name": network, "Driver": DRIVER, "Scope": "swarm", "Labels": labels,
                });
                self.api.send("/networks/create", &spec).await.expect("a network");
            }
            let replicas = (0..self.tasks).filter(|task| task * BASELINE / self.tasks == number);
            let replicas = replicas.count();
            let spec = json!({
                "Name": format!("{stack}_{alias}"),
                "Labels": labels,
                "Mode": {"Replicated": {"Replicas": replicas}},
                "TaskTemplate": {
                    "ContainerSpec": {
                        "Image": IMAGE, "Labels": labels, "StopGracePeriod": 1_000_000_000,
                    },
                    "Networks": [{"Target": network, "Aliases": [alias]}],
                },
            });
            self.api.send("/services/create", &spec).await.expect("a service");
        }
        eventually_within(TIMEOUT, "all tasks run", async || {
            let lists = self.docker.engines.iter().map(|it| it.cli.list("/containers/json"));
            let running: Option<usize> = lists.map(|all| Some(all?.len())).sum();
            (running == Some(self.tasks)).then_some(())
        })
        .await;
        self.settle().await;
    }

    /// Changes a label of the first service, and replaces its tasks.
    async fn update(&self, label: &str) {
        let (name, label) = ("stack0_s0", format!("--label-add=revision={label}"));
        let old = self.docker.tasks(name);
        let update =
            ["service", "update", "--detach", "--no-resolve-image", "--force", &label, name];
        self.docker.engines[0].docker(&update).done();
        eventually_within(TIMEOUT, "the tasks are replaced", async || {
            let new = self.docker.tasks(name);
            let are_new = new.iter().all(|(_, task)| old.iter().all(|(_, it)| it.id != task.id));
            (are_new && new.len() == old.len()).then_some(())
        })
        .await;
        self.settle().await;
    }

    async fn remove_first_stack(&self) {
        eventually_within(TIMEOUT, "the stack is removed", async || {
            // The command fails while a task still uses the network.
            _ = self.docker.engines[0].docker(&["stack", "rm", "stack0"]);
            for engine in &self.docker.engines {
                if engine.cli.list("/networks")?.iter().any(|it| it["Name"] == "stack0_default") {
                    return None;
                }
            }
            Some(())
        })
        .await;
        self.settle().await;
    }

    async fn settle(&self) {
        eventually_within(TIMEOUT, "the agents have read all changes", async || {
            let meter = self.meter();
            sleep(QUIET_PERIOD).await;
            let is_quiet = |paths: &Requests| paths.keys().all(|path| !path.contains("/ID"));
            meter.requests().iter().all(is_quiet).then_some(())
        })
        .await;
    }

    fn meter(&self) -> Meter<'_> {
        let hosts = &self.docker.testbed.hosts[..];
        let offsets = hosts.iter().map(|host| host.log().len()).collect();
        Meter { hosts, started_at: Instant::now(), cpu_ms: cpu_ms(hosts), offsets }
    }

    async fn measure(&self, size: usize) {
        let meter = self.meter();
        sleep(IDLE_PERIOD).await;
        meter.report(size, "idle");

        let (mut updates, started_at) = (Vec::<Vec<Requests>>::new(), Instant::now());
        for round in 0..UPDATES {
            let meter = self.meter();
            self.update(&format!("{size}-{round}")).await;
            updates.push(meter.report(size, "update one service"));
        }
        let periodic_max = 1 + started_at.elapsed().as_secs() as usize / LIST_INTERVAL_MIN_S;
        let task_lists_max = 1 + started_at.elapsed().as_secs() as usize / TASKS_INTERVAL_MIN_S;
        for host in 0..self.docker.engines.len() {
            let count = |update: &[Requests], path: &str| *update[host].get(path).unwrap_or(&0);
            let lists: usize = updates.iter().map(|it| count(it, "/services")).sum();
            assert!(lists <= periodic_max, "an update lists all services: {updates:?}");
            let task_lists: usize = updates.iter().map(|it| count(it, "/tasks")).sum();
            assert!(task_lists <= task_lists_max, "an update lists tasks: {updates:?}");
            for update in &updates {
                assert!((1..STACK_SIZE).contains(&count(update, "/services/ID")), "{update:?}");
            }
        }

        let meter = self.meter();
        self.remove_first_stack().await;
        meter.report(size, "remove one stack");
        let meter = self.meter();
        self.deploy(0..STACK_SIZE).await;
        meter.report(size, "deploy one stack");
    }

    async fn check_tools(&self, size: usize) {
        let host = &self.docker.testbed.hosts[0];
        for command in ["doctor", "service ls"] {
            // An overloaded machine can fail a check for a moment.
            eventually_within(TIMEOUT / 3, &format!("`weft {command}` succeeds"), async || {
                let started_at = Instant::now();
                let ran = host.weft(&command.split(' ').collect::<Vec<_>>());
                eprintln!("{size} services, weft {command}: {:.1?}", started_at.elapsed());
                if ran.code != 0 {
                    eprintln!("{}{}", ran.stdout, ran.stderr);
                }
                (ran.code == 0).then_some(())
            })
            .await;
        }
        let page = Page::of(host);
        for view in ["inventory", "containers", "services"] {
            let (path, started_at) = (format!("/api/cluster/{view}"), Instant::now());
            let response = page.asked(&path, "localhost", &page.token);
            eprintln!("{size} services, web UI {path}: {:.1?}", started_at.elapsed());
            assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
        }
    }
}

impl Meter<'_> {
    /// Returns each agent's requests.
    fn requests(&self) -> Vec<Requests> {
        let logs = self.hosts.iter().zip(&self.offsets);
        logs.map(|(host, offset)| requests_in(&host.log()[*offset..])).collect()
    }

    /// Prints the totals of all agents, and returns each agent's requests.
    fn report(&self, size: usize, operation: &str) -> Vec<Requests> {
        let (used_ms, elapsed) = (cpu_ms(self.hosts) - self.cpu_ms, self.started_at.elapsed());
        let (requests, mut total) = (self.requests(), Requests::new());
        for (path, count) in requests.iter().flatten() {
            *total.entry(path.clone()).or_default() += count;
        }
        eprintln!("{size} services, {operation}: {used_ms} ms of CPU in {elapsed:.1?}, {total:?}");
        requests
    }
}

fn requests_in(log: &str) -> Requests {
    let mut requests = Requests::new();
    for line in log.lines().filter(|line| line.contains(REQUEST_MESSAGE)) {
        let Some((_, rest)) = line.split_once("path=\"") else { continue };
        let path = rest.split(['"', '?']).next().unwrap_or_default();
        // The Swarm's ids have 25 characters, and the engine's ids are longer.
        let segments = path.split('/').map(|it| if it.len() >= 25 { "ID" } else { it });
        *requests.entry(segments.collect::<Vec<_>>().join("/")).or_default() += 1;
    }
    requests
}

/// Returns the user and system time of the agents, without their resolvers.
fn cpu_ms(hosts: &[Host]) -> u64 {
    let ticks = hosts.iter().map(|host| {
        let stat = fs::read_to_string(format!("/proc/{}/stat", host.process_id())).expect("a file");
        let (_, fields) = stat.rsplit_once(')').expect("a process name");
        let times = fields.split_whitespace().skip(11).take(2);
        times.map(|field| field.parse::<u64>().expect("a number")).sum::<u64>()
    });
    ticks.sum::<u64>() * 10
}

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_update_does_not_list_all_services() {
        let size = setting("WEFT_SERVICES", 1000).max(BASELINE);
        let swarm = Swarm::start(setting("WEFT_TASKS", 30).max(1)).await;
        swarm.deploy(0..BASELINE).await;
        swarm.measure(BASELINE).await;
        swarm.deploy(BASELINE..size).await;
        swarm.measure(size).await;
        swarm.check_tools(size).await;
    }
}
