//! Compose re-creates containers with other labels, one host after the other.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use weft_agent_client::views::ServiceView;
use weft_api::control::ServiceQuery;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::{Docker, IMAGE, PATIENCE, eventually, reporter};

use super::compose::project;

/// Deploys a server that closes its listener on SIGTERM, and exits later. The clients in
/// `meanwhile` send requests until shortly after Compose has finished.
fn deploy(docker: &Docker, engine: usize, port: u16, labels: &Value, meanwhile: &[&Client<'_>]) {
    // One server outlasts the delay after which an unhealthy backend causes an event.
    let delay_s = if port == 80 { 1 } else { 7 };
    let server =
        format!("httpd -f -p {port} -h /etc & trap 'kill $$!; sleep {delay_s}' TERM; wait");
    let file = json!({
        "version": "3.7",
        "services": {"web": {"image": IMAGE, "command": ["sh", "-c", server], "labels": labels}},
        "networks": {"default": {"external": true, "name": "shop"}},
    });
    let directory = project(docker, engine, "shop", &file.to_string());
    let cli = &docker.engines[engine].cli;
    thread::scope(|scope| {
        let up = scope.spawn(|| {
            cli.compose(&directory, &["up", "-d", "--force-recreate"]).done();
            if !meanwhile.is_empty() {
                // The new labels may apply after Compose exits. With the server's delay, this also
                // gives the 5 s without a refusal after which a published port resumes its retries.
                thread::sleep(Duration::from_secs(4));
            }
        });
        let mut requests = Vec::new();
        while !up.is_finished() {
            requests.extend(meanwhile.iter().map(|client| {
                scope.spawn(|| client.get().map_err(|error| (client.1, error.kind())))
            }));
            thread::sleep(Duration::from_millis(20));
        }
        let made = requests.len();
        let lost: Vec<_> =
            requests.into_iter().filter_map(|it| it.join().expect("a client").err()).collect();
        eprintln!("{} of {made} requests failed", lost.len());
        // This server does not accept the connections in its backlog before it closes the listener.
        let in_backlog = [ErrorKind::ConnectionReset, ErrorKind::BrokenPipe];
        assert!(lost.iter().all(|(_, kind)| in_backlog.contains(kind)), "{lost:?}");
        assert!(lost.len() <= made / 2, "{lost:?}");
    });
}

struct Client<'n>(&'n Namespace, SocketAddr);

/// Requests the server's host name.
fn host_name(mut stream: TcpStream) -> io::Result<String> {
    let mut page = String::new();
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut page)?;
    Ok(page.lines().last().ok_or(ErrorKind::ConnectionReset)?.to_owned())
}

impl Client<'_> {
    fn connect(&self) -> io::Result<TcpStream> {
        reporter::open(self.0, 0, self.1, PATIENCE)
    }

    /// Returns the server's host name.
    fn get(&self) -> io::Result<String> {
        host_name(self.connect()?)
    }

    async fn reaches(&self, servers: usize) {
        eventually(&format!("{} leads to {servers} servers", self.1), async || {
            let names = (0..20).map(|_| self.get().ok());
            (names.collect::<Option<BTreeSet<_>>>()?.len() == servers).then_some(())
        })
        .await;
    }

    async fn is_refused(&self) {
        let refused =
            async || self.get().err().filter(|e| e.kind() == ErrorKind::ConnectionRefused);
        eventually(&format!("{} is closed", self.1), refused).await;
    }
}

async fn service(docker: &Docker, port: u16) -> ServiceView {
    eventually(&format!("the health check uses port {port}"), async || {
        let all =
            docker.testbed.hosts[0].client.services(&ServiceQuery::default()).await.ok()?.items;
        all.into_iter().find(|one| one.name == "web" && one.port == Some(port))
    })
    .await
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_port_uses_the_remaining_backends_target_and_policies_check_it() {
        let docker = Docker::cluster(1).await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        host.weft(&["network", "create", "shop", "--subnet", "10.94.0.0/24"]).done();
        engine.create_network("shop", &[]);
        let app = engine.run(&["--network=shop", "--name=app"]).sandbox();
        let client = Client(app.namespace(), (host.address(), 8080).into());
        let start = |name: &str, port: u16, other_ports: &str| {
            let command = format!(
                "run -d --name={name} --hostname={name} --network=shop --network-alias=web \
                 -lcom.docker.compose.project=shop -lcom.docker.compose.service=web \
                 -lcom.docker.compose.oneoff=False -lweft.publish=8080:{port}{other_ports} \
                 {IMAGE} sh -c"
            );
            let server = format!("httpd -p {port} -h /etc; sleep 3600");
            engine.cli.run(&Vec::from_iter(command.split(' ').chain([server.as_str()]))).done();
        };
        let reaches = async |name: &str| {
            let responds = async || (0..20).all(|_| client.get().is_ok_and(|it| it == name));
            eventually(&format!("`{name}` responds"), async || responds().await.then_some(()))
                .await;
        };

        let deny_from = |client: &str, port: &str| {
            let deny = json!([{"from": [client], "to": ["containers"], "ports": [port]}]);
            let policy =
                json!({"name": "closed", "network": "shop", "interfaces": "all", "deny": deny});
            host.apply_policy(&policy.to_string(), &[]).done();
        };
        let deny = |port: &str| deny_from("containers", port);

        for other_ports in ["", ",9090:90"] {
            start("old", 80, other_ports);
            reaches("old").await;
            let [allowed, revoked] = [(); 2].map(|()| client.connect().expect("a connection"));
            start("new", 81, other_ports);
            eventually("`new` responds", async || client.get().ok().filter(|it| it == "new")).await;
            deny_from("name:new", "80");
            // A connection that policies cannot check is reset within a second.
            tokio::time::sleep(Duration::from_secs(2)).await;
            assert_eq!(host_name(allowed).expect("a response"), "old");
            deny("80");
            revoked.set_read_timeout(Some(Duration::from_secs(2))).expect("a socket");
            assert_eq!(host_name(revoked).map_err(|it| it.kind()), Err(ErrorKind::WouldBlock));
            let checked = host.weft(&["policy", "check", "name:app", &client.1.to_string()]);
            assert!(checked.stderr.contains("is denied"), "{checked:?}");
            deny("82");

            // A port with one backend retries for 5 s after it has lost another.
            tokio::time::sleep(Duration::from_secs(6)).await;
            engine.cli.run(&["exec", "new", "killall", "httpd"]).done();
            assert_eq!(client.get().expect("a retry before the next health check"), "old");
            reaches("old").await;

            deny("80");
            reporter::open(client.0, 0, client.1, Duration::from_secs(2)).expect_err("a denial");
            host.weft(&["policy", "rm", "closed"]).done();
            reaches("old").await;
            engine.cli.run(&["rm", "--force", "old", "new"]).done();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn services_follow_the_labels_and_a_replaced_container_refuses_no_request() {
        let mut docker = Docker::cluster(2).await;
        docker.testbed.add_host().await;
        let (host, outside) = (&docker.testbed.hosts[0], &docker.testbed.hosts[2].namespace);
        host.weft(&["network", "create", "shop", "--subnet", "10.94.0.0/24"]).done();
        weft_tests::testbed::knows(&docker.testbed.hosts[1].client, "shop").await;
        docker.engines.iter().for_each(|engine| engine.create_network("shop", &[]));
        let app = docker.engines[0].run(&["--network=shop"]).sandbox();
        let astray = docker.engines[0].run(&["--network=none", "--label=weft.publish=7070:80"]);
        let published = |port| Client(outside, (host.address(), port).into());
        let inside = |ip: IpAddr, port| Client(app.namespace(), (ip, port).into());

        let first = json!({"weft.service": "web:80", "weft.publish": "8080:80"});
        deploy(&docker, 0, 80, &first, &[]);
        let virtual_ip = service(&docker, 80).await.addresses[0];
        deploy(&docker, 1, 80, &first, &[]);
        let clients = [&published(8080), &inside(virtual_ip, 80)];
        for client in clients {
            client.reaches(2).await;
        }
        deploy(&docker, 1, 80, &first, &clients);

        // The new container's labels apply while the old container still runs on the other host.
        deploy(&docker, 1, 81, &json!({"weft.publish": "8080:81,9090:81"}), &clients);
        published(9090).reaches(1).await;
        assert_eq!(service(&docker, 81).await.addresses, [virtual_ip]);

        // When that label is gone, the old container's ports apply again. Its target port already
        // applies while the new container stops.
        let moved = json!({"weft.service": "web:80", "weft.service.ip": "10.94.0.200"});
        deploy(&docker, 1, 80, &moved, &[&published(8080)]);
        published(9090).is_refused().await;
        published(8080).reaches(2).await;
        inside([10, 94, 0, 200].into(), 80).reaches(2).await;
        host.finds("label", "`weft.publish=7070:80`: none of its networks").await;
        astray.remove();

        let events = host.weft(&["events"]).stdout;
        assert!(!events.contains("unhealthy"), "{events}");

        // A command has precedence, also over a later container.
        host.weft(&["service", "create", "web", "--network=shop", "--port=80", "-p", "6060:80"])
            .done();
        deploy(&docker, 1, 80, &json!({"weft.publish": "9090:80"}), &[]);
        host.finds("label", "`weft service create` has set the ports").await;
        published(6060).reaches(2).await;
        host.weft(&["service", "rm", "web", "--network=shop"]).done();
        published(9090).reaches(2).await;
        deploy(&docker, 0, 80, &json!({}), &[]);
        deploy(&docker, 1, 81, &json!({}), &[]);
        published(9090).is_refused().await;
        // The health check ends with the last label, and the service stays.
        let unlabelled = eventually("both containers are backends", async || {
            let all = host.client.services(&ServiceQuery::default()).await.ok()?.items;
            all.into_iter().find(|one| one.port.is_none() && one.containers.len() == 2)
        })
        .await;
        // A renamed service takes over the fixed address.
        for name in ["old", "new"] {
            let (alias, label) =
                (format!("--network-alias={name}"), format!("-lweft.service={name}"));
            let address = "-lweft.service.ip=10.94.0.201";
            let container = docker.engines[0].run(&["--network=shop", &alias, &label, address]);
            eventually(&format!("`{name}` has the address"), async || {
                let all = host.client.services(&ServiceQuery::default()).await.ok()?.items;
                all.into_iter()
                    .find(|it| it.name == name && it.addresses == [IpAddr::from([10, 94, 0, 201])])
            })
            .await;
            container.remove();
        }
        let one_off =
            ["--network=shop", "-lcom.docker.compose.oneoff=True", "-lweft.publish=5050:80"];
        docker.engines[0].run(&one_off);
        let is_recorded =
            async || host.weft(&["events"]).stdout.contains("compose run").then_some(());
        eventually("the ignored label has an event", is_recorded).await;
        published(5050).is_refused().await;
        host.finds_well("label").await;
        // Only one container listens on port 80, so the other's refusals are retried.
        inside(unlabelled.addresses[0], 80).reaches(1).await;
        let events = host.weft(&["events"]).stdout;
        assert_eq!(events.matches("unusable label `weft.publish=7070").count(), 1, "{events}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_hosts_container_does_not_keep_a_port_from_another_service() {
        let mut docker = Docker::cluster(2).await;
        docker.testbed.add_host().await;
        docker.engines.iter().for_each(|engine| engine.create_network("shop", &[]));
        let serve = async |docker: &Docker, host: usize, name| {
            let flags = ["--network=shop", "--name", name, "-lweft.publish=8080:80"];
            docker.engines[host].run_program(&flags, &["httpd", "-f", "-h", "/etc"]);
            let hosts = &docker.testbed.hosts;
            Client(&hosts[2].namespace, (hosts[0].address(), 8080).into()).reaches(1).await;
        };
        serve(&docker, 1, "old").await;
        docker.power_off(1);
        serve(&docker, 0, "new").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_network_with_a_published_port_can_be_recreated_at_once_with_other_settings() {
        let docker = Docker::cluster(2).await;
        let (engine, hosts) = (&docker.engines[0], &docker.testbed.hosts);
        let [old, new] = ["--subnet=10.94.0.0/24", "--subnet=10.95.0.0/24"];
        for settings in [&[old][..], &[new], &[new, "-ocom.docker.network.driver.mtu=1300"]] {
            engine.create_network("shop", settings);
            let flags = ["--network=shop", "--name=web", "-lweft.publish=8080:80"];
            let web = engine.run_program(&flags, &["httpd", "-f", "-h", "/etc"]);
            Client(&hosts[0].namespace, (hosts[1].address(), 8080).into()).reaches(1).await;
            web.remove();
            engine.remove_network("shop");
        }
    }
}
