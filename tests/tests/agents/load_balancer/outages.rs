//! Names and backends while a peer's agent, a peer's host or the local resolver is out of service.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::UnixStream;
use weft_datapath::kernel::namespace::unpin;
use weft_planner::names::PROBE_NAMESPACE;
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::{Cut, Host, PATIENCE, Runtime, eventually, pod};

use super::fixture::{Container, Fixture, weft};

async fn resolves(from: &Container, name: &str, address: IpAddr) {
    eventually(&format!("`{name}` resolves to {address}"), async || {
        let client = Client::inside(from.sandbox.namespace(), SERVER, None).ok()?;
        (client.ask(name, ATTEMPT).ok()??.addresses == [address]).then_some(())
    })
    .await;
}

/// Resumes a stopped process when the test ends, so that the process can exit.
struct Stopped(Pid);

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stuck_resolver_is_replaced_and_reported_while_backends_change() {
        let fixture = Fixture::new().await;
        let mut old = fixture.backend(1, "old");
        let (service, host) = (fixture.service()[0], &fixture.testbed.hosts[0]);
        fixture.client.reaches(service, &["old"]).await;
        let socket = UnixStream::connect(host.run_dir().join("dns.sock")).await.unwrap();
        let resolver = Stopped(Pid::from_raw(socket.peer_cred().unwrap().pid().unwrap()));
        kill(resolver.0, Signal::SIGSTOP).unwrap();

        // These records exceed the 64 KiB that the resolver's pipe holds.
        let (runtime, sandbox) =
            (Runtime::on(&fixture.testbed, 1), fixture.testbed.sandbox("large"));
        let own = serde_json::json!({"capabilities": {"aliases": true}});
        let (list, mut pod) = (runtime.list("blue", "1.0.0", own, &[]), pod("large", &sandbox));
        let aliases: Vec<_> =
            (0..60).map(|number| vec![format!("{number:a>60}"); 4].join(".")).collect();
        pod.capability_args.insert("aliases".to_owned(), serde_json::json!(aliases));
        for _ in 0..6 {
            runtime.added(&list, &pod);
            let is_listed =
                async || weft(&fixture.testbed, "ps --json").contains(&aliases[0]).then_some(());
            eventually("the record has arrived", is_listed).await;
            runtime.del(&list, &pod);
        }
        let _new = fixture.backend(1, "new");
        old.server = None;
        fixture.client.reaches(service, &["new"]).await;

        host.finds("lookups", "stopped responding, and was replaced").await;
        resolves(&fixture.client, "web", service.ip()).await;
        assert!(weft(&fixture.testbed, "events").contains("did not respond for 10 s"));
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_restart_keeps_a_stopped_peers_names_and_backends_and_the_selection() {
        let mut fixture = Fixture::new().await;
        let (mut near, _far) = (fixture.backend(0, "near"), fixture.backend(1, "far"));
        let db = fixture.testbed.container(1, "db", "blue");
        let service = fixture.service()[0];
        fixture.client.reaches(service, &["near", "far"]).await;
        fixture.testbed.hosts[1].stop();
        fixture.testbed.cut(&[Cut::Tunnel(1)]);
        let restart = async |fixture: &mut Fixture| {
            let host = &mut fixture.testbed.hosts[0];
            host.kill();
            host.start(&[]);
            host.answers().await;
        };
        restart(&mut fixture).await;
        fixture.client.reaches(service, &["near"]).await;

        restart(&mut fixture).await;
        // The attachment returns once the new agent has updated the load balancer and the resolver.
        let new = fixture.testbed.container(0, "new", "blue");
        for _ in 0..30 {
            assert_eq!(reporter::tcp(new.namespace(), service, PATIENCE).unwrap().server, "near");
        }
        resolves(&fixture.client, "tasks.web", near.addresses[0]).await;
        resolves(&fixture.client, "db", db.addresses[0]).await;
        assert!(weft(&fixture.testbed, "ps --json").contains("\"db\""));
        near.server = None;
        fixture.testbed.cut(&[]);
        fixture.client.reaches(service, &["far"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_that_returns_without_its_containers_does_not_revive_them() {
        let mut fixture = Fixture::new().await;
        let (near, far) = (fixture.backend(0, "near"), fixture.backend(1, "far"));
        let service = fixture.service()[0];
        fixture.client.reaches(service, &["near", "far"]).await;
        fixture.testbed.hosts[1].kill();
        drop(far.server);
        far.sandbox.vanish();
        // As after a power loss, the host's kernel no longer answers probes.
        unpin(fixture.testbed.hosts[1].run_dir().join("netns").join(PROBE_NAMESPACE)).unwrap();
        let has_failed = async || weft(&fixture.testbed, "members").find("failed");
        eventually("the node has failed", has_failed).await;
        fixture.client.reaches(service, &["near"]).await;

        resolves(&fixture.client, "tasks.web", near.addresses[0]).await;
        let dns = Client::inside(fixture.client.sandbox.namespace(), SERVER, None).unwrap();
        let lost = format!("\"{}\"", far.addresses[0]);
        assert!(weft(&fixture.testbed, "ps --json").contains(&lost));
        fixture.testbed.hosts[1].start(&[]);
        eventually("the lost backend is withdrawn", async || {
            for _ in 0..30 {
                let answer = dns.ask("tasks.web", PATIENCE).unwrap().expect("an answer");
                assert_eq!(answer.addresses, [near.addresses[0]]);
            }
            (!weft(&fixture.testbed, "ps --json").contains(&lost)).then_some(())
        })
        .await;
        fixture.client.reaches(service, &["near"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stuck_resolver_of_the_previous_agent_is_replaced_and_reported() {
        let mut fixture = Fixture::new().await;
        let db = fixture.testbed.container(0, "db", "blue");
        resolves(&fixture.client, "db", db.addresses[0]).await;
        let host = &mut fixture.testbed.hosts[0];
        let path = host.run_dir().join("dns.sock");
        let process = UnixStream::connect(&path).await.unwrap().peer_cred().unwrap().pid().unwrap();
        host.kill();
        let resolver = Stopped(Pid::from_raw(process));
        kill(resolver.0, Signal::SIGSTOP).unwrap();
        host.start(&[]);
        host.answers().await;
        let has_exited = async || std::fs::read_link(format!("/proc/{process}/exe")).err();
        eventually("the stuck resolver has exited", has_exited).await;
        host.finds("lookups", "stopped responding, and was replaced").await;
        resolves(&fixture.client, "db", db.addresses[0]).await;
    }

    /// Restarts the agent, and stops its resolver once it has `descriptors` open files. Returns the
    /// old resolver's process ID and the new resolver, or `None` if the setup had already ended.
    async fn restart_and_pause_setup(
        host: &mut Host,
        descriptors: usize,
    ) -> Option<(i32, Stopped)> {
        let [socket, new_socket] = ["dns.sock", "dns.new"].map(|it| host.run_dir().join(it));
        let listener_of =
            async |path| UnixStream::connect(path).await.ok()?.peer_cred().ok()?.pid();
        let inode = || std::fs::metadata(&socket).expect("the socket").ino();
        let (old, old_inode) = (listener_of(&socket).await?, inode());
        host.kill();
        host.start(&[]);
        // The setup is short, so this loop does not sleep.
        let (begun, mut new) = (Instant::now(), None);
        while inode() == old_inode && begun.elapsed() < PATIENCE {
            let Some(id) = new else {
                new = listener_of(&new_socket).await;
                continue;
            };
            if std::fs::read_dir(format!("/proc/{id}/fd")).ok()?.count() >= descriptors {
                let paused = Stopped(Pid::from_raw(id));
                kill(paused.0, Signal::SIGSTOP).ok()?;
                return new_socket.exists().then_some((old, paused));
            }
        }
        None
    }

    /// The pause exceeds the time for which a resolver waits for its successor's confirmation.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_resolver_that_pauses_during_its_setup_takes_over_without_losing_queries() {
        let mut fixture = Fixture::new().await;
        let names = (0..40).map(|number| format!("db-{number}"));
        let containers = Vec::from_iter(names.map(|it| fixture.testbed.container(0, &it, "blue")));
        let address = containers[0].addresses[0];
        resolves(&fixture.client, "db-0", address).await;
        let connect = |namespace| Client::inside(namespace, SERVER, None).unwrap();
        let clients = Vec::from_iter(containers.iter().map(|it| connect(it.namespace())));

        let host = &mut fixture.testbed.hosts[0];
        let attempt = async || restart_and_pause_setup(host, clients.len()).await;
        let (old, paused) = eventually("a resolver is paused during its setup", attempt).await;
        // A running agent would replace the paused resolver.
        host.freeze();
        tokio::time::sleep(Duration::from_secs(11)).await;
        drop(paused);
        host.thaw();

        eventually("the old resolver has exited", async || {
            for client in &clients {
                let answer = client.ask("db-0", PATIENCE).unwrap().expect("an answer");
                assert_eq!(answer.addresses, [address]);
            }
            std::fs::read_link(format!("/proc/{old}/exe")).err()
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_resolver_that_is_stuck_during_its_handover_is_replaced_and_reported() {
        let mut fixture = Fixture::new().await;
        let host = &mut fixture.testbed.hosts[0];
        let run_dir = host.run_dir();
        // The second resolver holds the handover's lock while it waits for the first.
        let mut stopped = Vec::new();
        for socket in ["dns.sock", "dns.new"] {
            let connect = async || UnixStream::connect(run_dir.join(socket)).await.ok();
            let peer = eventually("a resolver listens", connect).await.peer_cred().unwrap();
            host.kill();
            let resolver = Stopped(Pid::from_raw(peer.pid().unwrap()));
            kill(resolver.0, Signal::SIGSTOP).unwrap();
            stopped.push(resolver);
            host.start(&[]);
        }
        host.answers().await;
        host.finds("lookups", "stopped responding, and was replaced").await;
        let db = fixture.testbed.container(0, "db", "blue");
        resolves(&fixture.client, "db", db.addresses[0]).await;
    }
}
