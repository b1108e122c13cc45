//! A Swarm service with Debian's nginx, which the label `weft.publish` opens on every node.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use weft_agent_daemon::control::Detail;
use weft_tests::testbed::caller::Caller;
use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::{Docker, IMAGE, eventually};

const NETWORK: &str = "blue";
const SERVICE: &str = "web";
const NODES: usize = 3;
/// A published port moves a refused connection to another backend with the client's next SYN
/// (ADR 51). This timeout allows three retransmissions.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const NGINX: &str = "/usr/sbin/nginx";
/// An nginx configuration that responds with the host name and the client's address, as [`Caller`]
/// expects.
const CONFIG: &str = r#"
daemon off;
user root;
pid /tmp/nginx.pid;
events {}
http {
    access_log /dev/stdout;
    server {
        listen 80;
        location /health { access_log off; return 200; }
        location / { return 200 "$hostname $remote_addr"; }
    }
}
"#;

/// Creates two tasks, so that one node has none. They run the test machine's nginx.
fn create_service(docker: &Docker) {
    assert!(Path::new(NGINX).exists(), "`{NGINX}` is missing: run `scripts/setup engine` first");
    let config = docker.testbed.path("nginx.conf");
    std::fs::write(&config, CONFIG).expect("a file");
    // Another distribution's `/usr` hides the machine's programs from the hosts.
    let root = docker.testbed.path("nginx");
    let copy = r#"mkdir "$1" && cp --parents "$0" $(ldd "$0" | grep -o '/[^ ]*') "$1""#;
    let copied = Command::new("sh").args(["-c", copy, NGINX]).arg(&root).status();
    assert!(copied.expect("sh starts").success(), "nginx and its libraries are copied");
    let paths = ["usr", "lib", "lib64"].map(|name| (root.join(name), Path::new("/").join(name)));
    let paths = paths.into_iter().chain([(config.clone(), config.clone())]);
    let mounts: Vec<_> = paths
        .filter(|(from, _)| from.exists())
        .map(|(from, to)| {
            format!("--mount=type=bind,src={},dst={},readonly", from.display(), to.display())
        })
        .collect();
    let command = format!(
        "echo root:x:0:0::/: >/etc/passwd && echo root:x:0: >/etc/group && \
         mkdir -p /var/lib/nginx && exec {NGINX} -c {}",
        config.display()
    );
    let mut create = vec!["service", "create", "--quiet", "--no-resolve-image", "--name", SERVICE];
    create.extend(["--network", NETWORK, "--replicas=2", "--container-label=weft.publish=80:80"]);
    create.extend(["--health-cmd=/bin/wget -qO- http://127.0.0.1/health", "--health-interval=1s"]);
    create.extend(["--stop-signal=SIGQUIT", "--update-monitor=500ms"]);
    create.extend(mounts.iter().map(String::as_str));
    create.extend([IMAGE, "sh", "-c", &command]);
    docker.engines[0].docker(&create).done();
}

/// The client address of each request in the access logs of the running tasks.
fn logged_clients(docker: &Docker) -> Vec<String> {
    let tasks = docker.tasks(SERVICE).into_iter();
    let logs =
        tasks.map(|(engine, task)| docker.engines[engine].docker(&["logs", &task.id]).stdout);
    let logs: String = logs.collect();
    logs.lines().filter_map(|line| Some(line.split_once(' ')?.0.to_owned())).collect()
}

/// Checks that each node forwards to all tasks, and that nginx logs the client's address. Returns
/// the tasks' host names.
async fn assert_logs_the_client(docker: &Docker) -> BTreeSet<String> {
    let outside = &docker.testbed.hosts[NODES];
    let (caller, client) = (Caller::inside(&outside.namespace), outside.address().to_string());
    let tasks = docker.tasks(SERVICE).into_iter();
    let tasks: BTreeSet<String> = tasks.map(|(_, task)| task.id[..12].to_owned()).collect();
    for node in &docker.testbed.hosts[..NODES] {
        let before = logged_clients(docker).len();
        let what = format!("all tasks respond through {}", node.name);
        let seen = eventually(&what, async || {
            let (servers, seen) = caller.calls(node.address(), 20).ok()?;
            (servers == tasks).then_some(seen)
        });
        assert_eq!(seen.await, BTreeSet::from([client.clone()]), "through {}", node.name);
        let logged = eventually("nginx logs the requests", async || {
            Some(logged_clients(docker)).filter(|logged| logged.len() >= before + 20)
        });
        assert_eq!(BTreeSet::from_iter(logged.await), BTreeSet::from([client.clone()]));
    }
    tasks
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slow_update_of_a_label_causes_no_warning() {
        let docker = Docker::swarm(1).await;
        let node = &docker.testbed.hosts[0];
        let run = |line: &str| docker.engines[0].docker(&Vec::from_iter(line.split(' '))).done();
        run("network create --driver weft:latest blue");
        create_service(&docker);
        let label = "--container-label-add=weft.publish=81:80";
        run(&format!("service update --detach --update-delay=1h {label} {SERVICE}"));
        eventually("the first new task publishes its port", async || {
            node.weft(&["service", "ls"]).stdout.contains("81:80/tcp").then_some(())
        })
        .await;

        // Other overridden labels are reported after 30 s.
        for _ in 0..7 {
            tokio::time::sleep(Duration::from_secs(5)).await;
            let output = node.weft(&["doctor"]).stdout + &node.weft(&["events"]).stdout;
            assert!(!output.is_empty() && !output.contains("unusable label"), "{output}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nginx_logs_the_client_through_each_node_and_a_rolling_update_loses_no_request() {
        let mut docker = Docker::swarm(NODES).await;
        docker.testbed.add_host().await;
        let (manager, nodes) = (&docker.engines[0], &docker.testbed.hosts[..NODES]);
        let caller = || Caller::inside(&docker.testbed.hosts[NODES].namespace);
        manager.docker(&["network", "create", "--driver", "weft:latest", NETWORK]).line();
        create_service(&docker);
        let before = assert_logs_the_client(&docker).await;

        let calls: Vec<_> = nodes
            .iter()
            .map(|node| caller().repeat_with_timeout(node.address(), CONNECT_TIMEOUT))
            .collect();
        std::thread::scope(|scope| {
            let update = ["service", "update", "--quiet", "--force", SERVICE];
            let update = scope.spawn(move || manager.docker(&update).done());
            while !update.is_finished() {
                let report = nodes[0].weft(&["doctor"]).stdout;
                assert!(!report.is_empty() && !report.contains("down: "), "{report}");
                std::thread::sleep(ATTEMPT);
            }
        });
        for calls in calls {
            calls.all_succeeded();
        }
        assert!(assert_logs_the_client(&docker).await.is_disjoint(&before), "all tasks are new");

        // A service label overrides the container label without new tasks, until it is removed.
        let outside = &docker.testbed.hosts[NODES].namespace;
        let labels = ["--label-add=weft.publish=81:80", "--label-add=weft.pubish=1"];
        manager.docker(&[&["service", "update", "--detach", SERVICE], &labels[..]].concat()).done();
        let moves = async |from: u16, to: u16| {
            for node in nodes {
                let is_open = |port| {
                    reporter::open(outside, 0, (node.address(), port).into(), ATTEMPT).is_ok()
                };
                let has_moved = async || (is_open(to) && !is_open(from)).then_some(());
                eventually(&format!("{} opens port {to} instead of {from}", node.name), has_moved)
                    .await;
            }
        };
        moves(80, 81).await;
        nodes[docker.tasks(SERVICE)[0].0].finds("label", "`weft.pubish` is unknown").await;
        // The manager's engine uses port 2377, which must not close port 81.
        let conflict = "--label-add=weft.publish=81:80,2377:80";
        manager.docker(&["service", "update", "--detach", conflict, SERVICE]).done();
        let astray = ["service", "create", "--detach", "--no-resolve-image", "--name=astray"];
        manager
            .docker(&[&astray[..], &["--replicas=0", "--label=weft.publish=82:80", IMAGE]].concat())
            .done();
        nodes[0].finds("label", "`astray` has an unusable label `weft.publish=82:80`: none").await;
        moves(80, 81).await;
        manager
            .docker(&["service", "update", "--detach", "--label-rm=weft.publish", SERVICE])
            .done();
        moves(81, 80).await;

        // The port follows the service to another network before the old tasks are gone.
        manager.docker(&["network", "create", "--driver", "weft:latest", "yellow"]).line();
        let update = ["service", "update", "--detach", "--update-delay=1h", "--network-add=yellow"];
        manager.docker(&[&update[..], &["--network-rm", NETWORK, SERVICE]].concat()).done();
        eventually("the port is published for the new network", async || {
            let listed = nodes[0].weft(&["service", "ls", "yellow"]).stdout;
            listed.contains("80:80/tcp").then_some(())
        })
        .await;
        moves(81, 80).await;

        let network = nodes[0].client.network(NETWORK, Detail::Plain).await.unwrap();
        manager.docker(&["service", "rm", SERVICE, "astray"]).done();
        eventually("the networks are removed", async || {
            manager.docker(&["network", "rm", NETWORK, "yellow"]);
            manager
                .docker(&["network", "ls", "-qfdriver=weft:latest"])
                .stdout
                .is_empty()
                .then_some(())
        })
        .await;
        for node in nodes {
            eventually(&format!("the port is closed on {}", node.name), async || {
                caller()
                    .call(node.address())
                    .err()
                    .filter(|e| e.kind() == ErrorKind::ConnectionRefused)
            })
            .await;
        }
        docker.testbed.hosts.truncate(NODES);
        docker.nothing_is_left_of(&network).await;
        docker.nothing_is_left().await;
    }
}
