//! Swarm services with a virtual IP (VIP), the default endpoint mode.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};

use weft_api::control::MemberState;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::caller::{Caller, SERVER};
use weft_tests::testbed::router::assert_fast_path_use;
use weft_tests::testbed::{Container, Cut, Docker, IMAGE, eventually, knows};

const NETWORK: &str = "blue";
const SERVICE: &str = "web";

fn create(docker: &Docker, more: &[&str]) {
    let network = ["network", "create", "--driver", "weft:latest", "--ipam-driver", "weft:latest"];
    docker.engines[0].docker(&[&network[..], &["--attachable", NETWORK]].concat()).line();
    let service = ["service", "create", "--quiet", "--no-resolve-image", "--name", SERVICE];
    let tasks = ["--network", NETWORK, "--replicas", "4", IMAGE, "sh", "-c", SERVER];
    docker.engines[0].docker(&[&service[..], more, &tasks].concat()).done();
}

/// Resolves the service's VIP from inside a container.
fn virtual_address(client: &Container) -> IpAddr {
    let found = client.exec(&["nslookup", "-type=a", SERVICE]);
    let last = found.lines().rev().find_map(|line| line.strip_prefix("Address: "));
    last.and_then(|address| address.trim().parse().ok()).unwrap_or_else(|| panic!("{found}"))
}

/// The name that the container's test server returns: its short id.
fn name(container: &Container) -> String {
    container.id.chars().take(12).collect()
}

fn own_address(container: &Container) -> String {
    container.addresses(NETWORK)[0].to_string()
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn vip_reaches_all_tasks_and_scaling_loses_no_connection() {
        let docker = Docker::swarm(2).await;
        create(&docker, &[]);
        let guests: Vec<Container> =
            docker.engines.iter().map(|engine| engine.run(&["--network", NETWORK])).collect();
        let address = virtual_address(&guests[0]);
        let tasks = docker.tasks(SERVICE);
        assert_eq!(tasks.iter().map(|(engine, _)| *engine).collect::<BTreeSet<_>>().len(), 2);
        let names = |tasks: &[(usize, Container)]| {
            tasks.iter().map(|(_, task)| name(task)).collect::<BTreeSet<String>>()
        };
        assert!(tasks.iter().all(|(_, task)| !task.addresses(NETWORK).contains(&address)));
        // Each task reaches every task, including itself. A task that calls itself sees the VIP.
        let clients = guests.iter().chain(tasks.iter().map(|(_, task)| task));
        for client in clients {
            let (caller, own) = (Caller::inside(client.sandbox().namespace()), own_address(client));
            let is_task = names(&tasks).contains(&name(client));
            let sources: BTreeSet<_> =
                is_task.then(|| address.to_string()).into_iter().chain([own]).collect();
            eventually("all tasks answer", async || {
                let (by, seen) = caller.calls(address, 40).ok()?;
                (by == names(&tasks) && seen == sources).then_some(())
            })
            .await;
        }
        let calls: Vec<_> = guests
            .iter()
            .map(|guest| Caller::inside(guest.sandbox().namespace()).goes_on(address))
            .collect();
        let scale =
            |to: &str| docker.engines[0].docker(&["service", "scale", "--detach=false", to]);
        scale("web=1").done();
        eventually("one task is left", async || (docker.tasks(SERVICE).len() == 1).then_some(()))
            .await;
        scale("web=3").done();
        docker.engines[0].docker(&["service", "update", "--quiet", "--force", SERVICE]).done();
        for calls in calls {
            calls.all_succeeded();
        }
        assert_fast_path_use(&docker.testbed.hosts[0]).await;
        for guest in guests {
            guest.remove();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn vip_works_without_the_agent_and_skips_failed_hosts() {
        let docker = Docker::swarm(2).await;
        create(&docker, &[]);
        let guest = docker.engines[0].run(&["--network", NETWORK]);
        let address = virtual_address(&guest);
        let tasks = docker.tasks(SERVICE);
        let caller = || Caller::inside(guest.sandbox().namespace());
        let answers = async |of: &[usize]| {
            let of = tasks.iter().filter(|(engine, _)| of.contains(engine));
            let of: BTreeSet<String> = of.map(|(_, task)| name(task)).collect();
            eventually(&format!("{of:?} answer"), async || {
                (caller().calls(address, 40).ok()?.0 == of).then_some(())
            })
            .await;
        };
        answers(&[0, 1]).await;
        let calls = caller().goes_on(address);
        docker.engines[0].kill_plugin();
        answers(&[0, 1]).await;
        // Wait until the engine has restarted the killed plugin.
        docker.agents_know(2).await;
        answers(&[0, 1]).await;
        calls.all_succeeded();

        docker.testbed.cut(&[Cut::Tunnel(1)]);
        answers(&[0]).await;
        docker.testbed.cut(&[]);
        answers(&[0, 1]).await;

        docker.testbed.cut(&[Cut::Both(1)]);
        eventually("the host is marked as failed", async || {
            let members = docker.testbed.hosts[0].client.members().await.ok()?;
            members.iter().any(|member| member.state == MemberState::Failed).then_some(())
        })
        .await;
        answers(&[0]).await;
        let calls = caller().goes_on(address);
        answers(&[0]).await;
        calls.all_succeeded();
        docker.testbed.cut(&[]);
        docker.agents_know(2).await;
        answers(&[0, 1]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_standalone_service_skips_a_dead_tunnel_and_uses_a_stopped_agents_backend_last() {
        let mut docker = Docker::cluster(2).await;
        docker.testbed.hosts[0].weft(&["network", "create", NETWORK]).done();
        knows(&docker.testbed.hosts[1].client, NETWORK).await;
        let flags = ["--network", NETWORK, "--network-alias=web", "--label=weft.service=web"];
        let backends = [0, 1].map(|host| {
            docker.engines[host].create_network(NETWORK, &[]);
            docker.engines[host].run_program(&flags, &["sh", "-c", SERVER])
        });
        let guest = docker.engines[0].run(&["--network", NETWORK]);
        let address = eventually("the service exists", async || {
            let services = docker.testbed.hosts[0]
                .client
                .services(&Default::default())
                .await
                .map(|listing| listing.items);
            services.ok()?.first()?.addresses.first().copied()
        })
        .await;
        let caller = Caller::inside(guest.sandbox().namespace());
        let names = backends.each_ref().map(name);
        let answers = async |hosts: &[usize]| {
            let of: BTreeSet<String> = hosts.iter().map(|host| names[*host].clone()).collect();
            let answer = async || (caller.calls(address, 40).ok()?.0 == of).then_some(());
            eventually(&format!("{of:?} answer"), answer).await;
        };
        answers(&[0, 1]).await;
        docker.testbed.cut(&[Cut::Tunnel(1)]);
        answers(&[0]).await;
        docker.testbed.cut(&[]);
        answers(&[0, 1]).await;
        docker.testbed.hosts[1].stop();
        answers(&[0]).await;
        let [local, _remote] = backends;
        local.remove();
        answers(&[1]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn vip_added_to_an_existing_service_reaches_all_tasks() {
        let docker = Docker::swarm(2).await;
        create(&docker, &["--endpoint-mode", "dnsrr"]);
        let update = ["service", "update", "--quiet", "--endpoint-mode", "vip", "--force", SERVICE];
        docker.engines[0].docker(&update).done();
        let guest = docker.engines[0].run(&["--network", NETWORK]);
        let format = "{{(index .Endpoint.VirtualIPs 0).Addr}}";
        let inspected =
            docker.engines[0].docker(&["service", "inspect", "--format", format, SERVICE]);
        let address = inspected.line().parse::<ipnetwork::IpNetwork>().expect("an address").ip();
        let caller = Caller::inside(guest.sandbox().namespace());
        let all_answer = async || (caller.calls(address, 40).ok()?.0.len() == 4).then_some(());
        eventually("all tasks answer", all_answer).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_does_not_serve_the_vip_of_another_that_has_its_name_as_alias() {
        let docker = Docker::swarm(1).await;
        create(&docker, &[]);
        let canary = ["service", "create", "--quiet", "--no-resolve-image", "--name", "canary"];
        let network = format!("name={NETWORK},alias={SERVICE}");
        docker.engines[0].docker(&[&canary[..], &["--network", &network, IMAGE]].concat()).done();
        // Start more tasks of the service `web`. The name `web` resolves to two VIPs at this point:
        // that service's own, and that of `canary`, which has `web` as an alias.
        docker.engines[0].docker(&["service", "scale", "--detach=false", "web=5"]).done();
        eventually("each service has one VIP, served by its own tasks", async || {
            let services =
                docker.testbed.hosts[0].client.services(&Default::default()).await.ok()?.items;
            let sizes = services.iter().map(|one| (one.addresses.len(), one.containers.len()));
            sizes.eq([(1, 1), (1, 5)]).then_some(())
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn tasks_with_a_health_check_serve_the_vip_and_their_names_stay_on_the_host() {
        let docker = Docker::swarm(1).await;
        // Open a socket that acts as the tasks' upstream DNS server.
        let host = &docker.testbed.hosts[0];
        let bind = || UdpSocket::bind((host.address(), 53));
        let upstream = run_in(&host.namespace, bind).unwrap().unwrap();
        let dns = format!("--dns={}", host.address());
        create(&docker, &[&dns, "--health-cmd=sleep 3", "--health-interval=1s"]);
        let guest = docker.engines[0].run(&["--network", NETWORK]);
        let (caller, address) =
            (Caller::inside(guest.sandbox().namespace()), virtual_address(&guest));
        let all_answer = async || (caller.calls(address, 40).ok()?.0.len() == 4).then_some(());
        eventually("all tasks answer", all_answer).await;
        upstream.set_nonblocking(true).unwrap();
        let mut query = [0; 512];
        let leaked =
            upstream.recv(&mut query).map(|length| query[..length].escape_ascii().to_string());
        assert!(leaked.is_err(), "{leaked:?}");
    }
}
