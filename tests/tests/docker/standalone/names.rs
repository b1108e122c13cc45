//! Container names: each agent reads them from its engine, and they resolve on all hosts.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use simple_dns::rdata::{A, RData};
use simple_dns::{CLASS, Packet, RCODE, ResourceRecord, TYPE};
use weft_agent_client::views::ContainerView;
use weft_api::control::{AttachRequest, ContainerQuery};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Container, Docker, Host, IMAGE, eventually};

async fn resolved(host: &Host, name: &str) -> Vec<ContainerView> {
    let query = ContainerQuery { network: None, name: Some(name.to_owned()) };
    host.client.containers(&query).await.expect("containers").items
}

/// Waits until `name` resolves to `count` containers on every host.
async fn wait_for_matches(docker: &Docker, name: &str, count: usize) {
    for host in &docker.testbed.hosts {
        eventually(&format!("{} finds {count} of `{name}`", host.name), async || {
            (resolved(host, name).await.len() == count).then_some(())
        })
        .await;
    }
}

/// Parses the addresses in `nslookup` output, excluding the server's.
fn parse_nslookup(output: &str) -> Vec<IpAddr> {
    let answers = output.split_once("Name:").map_or("", |(_, answers)| answers);
    let words = answers.split_whitespace();
    let mut found: Vec<IpAddr> = words.filter_map(|word| word.parse().ok()).collect();
    found.sort();
    found
}

fn looked_up(container: &Container, name: &str) -> Vec<IpAddr> {
    parse_nslookup(&container.exec(&["sh", "-c", &format!("nslookup {name} 2>&1; true")]))
}

/// Sends an A query over TCP, and returns the number of answer records.
fn answers_by_tcp(container: &Container, name: &str) -> u16 {
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).expect("a short name"));
        query.extend(label.as_bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    let ask = || {
        let mut stream = TcpStream::connect("127.0.0.11:53")?;
        let length = u16::try_from(query.len()).expect("a short query");
        stream.write_all(&[&length.to_be_bytes(), &query[..]].concat())?;
        let mut head = [0; 14];
        stream.read_exact(&mut head)?;
        Ok::<_, std::io::Error>(u16::from_be_bytes([head[8], head[9]]))
    };
    let asked = run_in(container.sandbox().namespace(), ask).expect("the sandbox");
    asked.expect("an answer by TCP")
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_resolve_each_other_across_hosts() {
    let mut docker = Docker::cluster_with(2, &["--live-restore"]).await;
    for engine in &docker.engines {
        engine.create_network("blue", &["--ipv6"]);
    }
    let [near, far] = [0, 1].map(|host| {
        let name = ["--name=near", "--name=far"][host];
        docker.engines[host].run(&[name, "--network=blue", "--network-alias=both"])
    });
    wait_for_matches(&docker, "both", 2).await;
    let sorted = |container: &Container| {
        let mut addresses = container.addresses("blue");
        addresses.sort();
        addresses
    };
    for name in ["near", "near.blue", &near.id[..12]] {
        assert_eq!(looked_up(&far, name), sorted(&near), "{name}");
    }
    assert_eq!(looked_up(&far, "both").len(), 4, "of each host, in both families");
    assert_eq!(answers_by_tcp(&far, "both"), 2);
    // Names already resolve when a container's process starts.
    for _ in 0..5 {
        let run = ["run", "--rm", "--network=blue", IMAGE, "nslookup", "near"];
        assert_eq!(parse_nslookup(&docker.engines[1].docker(&run).stdout), sorted(&near));
    }

    // An internal network has no upstream DNS server, so a query for an unknown name fails at once.
    unknown_name_fails_on_internal_network(&docker);

    // The names of containers on Docker's own networks still resolve, even after an engine restart.
    let engine = &docker.engines[1];
    engine.docker(&["network", "create", "own"]).line();
    let inner = engine.run(&["--name=inner", "--network=own"]);
    engine.docker(&["network", "connect", "own", &far.id]).done();
    assert_eq!(looked_up(&far, "inner"), inner.addresses("own"));
    assert_eq!(answers_by_tcp(&far, "inner"), 1);
    // A container attached with `weft attach` resolves both Weft's and the engine's names.
    let by_hand = AttachRequest {
        network: "blue".to_owned(),
        name: Some("by-hand".to_owned()),
        addresses: Vec::new(),
        mac: None,
        netns: inner.inspect()["NetworkSettings"]["SandboxKey"]
            .as_str()
            .expect("a path")
            .to_owned(),
        ifname: None,
        options: Default::default(),
    };
    docker.testbed.hosts[1].client.attach(&by_hand).await.expect("attached");
    assert_eq!(looked_up(&inner, "near"), sorted(&near));
    assert_eq!(looked_up(&inner, "inner"), inner.addresses("own"));
    docker.testbed.hosts[1].detach("by-hand").await;
    // If a name exists both on one of Docker's own networks and on a Weft network, a container that
    // is on both networks gets the address from Docker's network.
    let outer = docker.engines[0].run(&["--name=inner", "--network=blue"]);
    eventually("the name resolves where it is not shadowed", async || {
        (looked_up(&near, "inner") == sorted(&outer)).then_some(())
    })
    .await;
    assert_eq!(looked_up(&far, "inner"), inner.addresses("own"));
    assert_eq!(looked_up(&far, "inner.blue"), sorted(&outer));
    outer.remove();
    docker.engines[1].kill();
    docker.engines[1].start(&["--live-restore"]);
    docker.engines[1].answers().await;
    assert_eq!(looked_up(&far, "inner"), inner.addresses("own"));
    assert_eq!(looked_up(&far, "near"), sorted(&near));

    // Names still resolve after the agent is killed. If the resolver dies too, the engine answers
    // on its own until the agent starts a new resolver.
    docker.testbed.hosts[1].kill();
    assert_eq!(looked_up(&far, "near"), sorted(&near));
    assert_eq!(looked_up(&far, "inner"), inner.addresses("own"));
    docker.testbed.hosts[1].kill_resolver();
    assert_eq!(looked_up(&far, "inner"), inner.addresses("own"));
    // Depending on its version, the engine returns all or some of a local container's addresses.
    let own = [far.addresses("blue"), far.addresses("own")].concat();
    let said = looked_up(&far, "far");
    assert!(!said.is_empty() && said.iter().all(|one| own.contains(one)), "{said:?} of {own:?}");
    docker.start_agent(1).await;
    eventually("names of the other host are back", async || {
        (looked_up(&far, "near") == sorted(&near)).then_some(())
    })
    .await;

    for container in [near, far, inner] {
        container.remove();
    }
    docker.engines[1].remove_network("own");
    for engine in &docker.engines {
        engine.remove_network("blue");
    }
    docker.nothing_is_left().await;
}

/// Resolves a name as a program would: through the C library, with its search domains.
fn resolve_with_libc(container: &Container, name: &str) -> Option<IpAddr> {
    let said = container.exec(&["sh", "-c", &format!("ping -c 1 -W 1 {name} 2>&1; true")]);
    said.split(['(', ')']).nth(1)?.parse().ok()
}

/// Runs a DNS server for one name on port 53 in a container, until the returned socket is dropped.
fn serve(container: &Container, known: &'static str, address: Ipv4Addr) -> Arc<UdpSocket> {
    let bind = || UdpSocket::bind("0.0.0.0:53");
    let socket = run_in(container.sandbox().namespace(), bind);
    let socket = socket.expect("the sandbox").expect("port 53 is free in it");
    socket.set_read_timeout(Some(Duration::from_millis(100))).expect("a socket's setting");
    let socket = Arc::new(socket);
    let weak = Arc::downgrade(&socket);
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Some(socket) = weak.upgrade() {
            let Ok((length, from)) = socket.recv_from(&mut query) else { continue };
            let packet = Packet::parse(&query[..length]).expect("a query");
            let mut answer = Packet::new_reply(packet.id());
            answer.questions.clone_from(&packet.questions);
            let name = packet.questions[0].qname.clone();
            if name.to_string() != known {
                *answer.rcode_mut() = RCODE::NameError;
            } else if packet.questions[0].qtype == TYPE::A.into() {
                let data = RData::A(A { address: address.into() });
                answer.answers.push(ResourceRecord::new(name, CLASS::IN, 1, data));
            }
            let answer = answer.build_bytes_vec().expect("an answer");
            socket.send_to(&answer, from).expect("an answer is sent");
        }
    });
    socket
}

/// Looks up an unknown name in a container on an internal network.
fn unknown_name_fails_on_internal_network(docker: &Docker) {
    let engine = &docker.engines[0];
    engine.create_network("shut", &["--internal"]);
    let inside = engine.run(&["--name=inside", "--network=shut"]);
    let said = inside.exec(&["sh", "-c", "nslookup nobody 2>&1; true"]);
    assert!(said.contains("can't find nobody"), "{said}");
    let listed = docker.testbed.hosts[0].weft(&["endpoint", "ls", "shut"]).stdout;
    assert!(listed.contains("inside"), "{listed}");
    docker.testbed.hosts[0].weft(&["endpoint", "inspect", "inside"]).done();
    inside.remove();
    engine.remove_network("shut");
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn running_containers_resolve_by_name_on_all_hosts() {
        let mut docker = Docker::cluster_with(2, &["--live-restore"]).await;
        for engine in &docker.engines {
            engine.create_network("blue", &[]);
            engine.create_network("red", &[]);
        }
        let web = docker.engines[0].run(&["--name=web", "--network=blue", "--network-alias=shop"]);
        let there = &docker.testbed.hosts[1];
        let found =
            eventually("the other host knows it", async || resolved(there, "web").await.pop())
                .await;
        assert_eq!((found.name.as_str(), found.network.as_str()), ("web", "blue"));
        assert_eq!(
            (&found.host, found.addresses),
            (&docker.testbed.hosts[0].name, web.addresses("blue"))
        );
        for name in ["WEB", "web.blue", "shop", "shop.blue", &web.id[..12]] {
            wait_for_matches(&docker, name, 1).await;
        }
        wait_for_matches(&docker, "web.red", 0).await;
        let line = there.weft(&["resolve", "shop"]).line();
        assert_eq!(line, web.addresses("blue")[0].to_string());
        there.weft(&["resolve", "nobody"]).fails(1, "no container has the name `nobody`");

        // A second container shares the alias, joins another network, and is renamed.
        let more =
            docker.engines[1].run(&["--name=more", "--network=blue", "--network-alias=shop"]);
        wait_for_matches(&docker, "shop", 2).await;
        docker.engines[1].docker(&["network", "connect", "--alias=api", "red", &more.id]).done();
        wait_for_matches(&docker, "api.red", 1).await;
        wait_for_matches(&docker, "api.blue", 0).await;
        docker.engines[1].docker(&["rename", &more.id, "other"]).done();
        wait_for_matches(&docker, "other.blue", 1).await;
        wait_for_matches(&docker, "more", 0).await;
        docker.engines[1].docker(&["network", "disconnect", "red", &more.id]).done();
        wait_for_matches(&docker, "api", 0).await;

        // The agent picks up changes that happened while it was down.
        docker.testbed.hosts[1].kill();
        docker.engines[1].docker(&["rename", &more.id, "late"]).done();
        docker.start_agent(1).await;
        wait_for_matches(&docker, "late", 1).await;
        wait_for_matches(&docker, "other", 0).await;
        docker.testbed.hosts[1].finds_well("docker names").await;

        // The agent also catches up after the engine is killed while its containers keep running.
        docker.engines[1].kill();
        docker.testbed.hosts[1].finds("docker names", "cannot read container names").await;
        wait_for_matches(&docker, "late", 1).await;
        docker.engines[1].start(&["--live-restore"]);
        docker.engines[1].answers().await;
        docker.engines[1].docker(&["rename", &more.id, "last"]).done();
        wait_for_matches(&docker, "last", 1).await;

        let table = docker.testbed.hosts[0].weft(&["ps", "blue"]);
        let hosts = docker.testbed.hosts.iter().map(|host| host.name.as_str());
        for word in ["web", "last", "shop"].into_iter().chain(hosts) {
            assert!(table.stdout.contains(word), "{word}: {}", table.stdout);
        }
        web.remove();
        more.remove();
        wait_for_matches(&docker, "shop", 0).await;
        for engine in &docker.engines {
            engine.remove_network("blue");
            engine.remove_network("red");
        }
        docker.nothing_is_left().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn engines_dns_servers_search_domains_and_links_still_apply() {
        let docker = Docker::cluster(2).await;
        for engine in &docker.engines {
            engine.create_network("blue", &[]);
        }
        let server = docker.engines[0].run(&["--name=server", "--network=blue"]);
        let known = Ipv4Addr::new(192, 0, 2, 7);
        let serving = serve(&server, "inside.example", known);
        let address = server.addresses("blue")[0].to_string();
        let friend = docker.engines[1].run(&["--name=friend", "--network=blue"]);
        let more = ["--dns", &address, "--dns-search=example", "--link=friend:buddy"];
        let asks = docker.engines[1].run(&[&["--network=blue"], &more[..]].concat());
        eventually("the other host's containers are known", async || {
            (resolve_with_libc(&asks, "server")? == server.addresses("blue")[0]).then_some(())
        })
        .await;
        assert_eq!(resolve_with_libc(&asks, "buddy"), Some(friend.addresses("blue")[0]));
        for name in ["inside.example", "inside"] {
            assert_eq!(resolve_with_libc(&asks, name), Some(known.into()), "{name}");
        }
        drop(serving);
        for container in [server, friend, asks] {
            container.remove();
        }
        for engine in &docker.engines {
            engine.remove_network("blue");
        }
        docker.nothing_is_left().await;
    }
}
