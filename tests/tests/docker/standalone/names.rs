//! What containers are called: the engine of one host tells, and all hosts know.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use simple_dns::rdata::{A, RData};
use simple_dns::{CLASS, Packet, RCODE, ResourceRecord, TYPE};
use weft_api::control::{AttachRequest, ContainerQuery, ContainerResource};
use weft_overlay::netlink::namespace::run_in;
use weft_tests::testbed::{Container, Docker, Host, IMAGE, eventually};

async fn resolved(host: &Host, name: &str) -> Vec<ContainerResource> {
    let query = ContainerQuery { network: None, name: Some(name.to_owned()) };
    host.client.containers(&query).await.expect("containers")
}

/// Waits until a name means so many containers on each host.
async fn means(docker: &Docker, name: &str, count: usize) {
    for host in &docker.testbed.hosts {
        eventually(&format!("{} finds {count} of `{name}`", host.name), async || {
            (resolved(host, name).await.len() == count).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_are_found_by_name_on_all_hosts_as_long_as_they_run() {
    let mut docker = Docker::cluster_with(2, &["--live-restore"]).await;
    for engine in &docker.engines {
        engine.create_network("blue", &[]);
        engine.create_network("red", &[]);
    }
    let web = docker.engines[0].run(&["--name=web", "--network=blue", "--network-alias=shop"]);
    let there = &docker.testbed.hosts[1];
    let found =
        eventually("the other host knows it", async || resolved(there, "web").await.pop()).await;
    assert_eq!((found.name.as_str(), found.network.as_str()), ("web", "blue"));
    assert_eq!(
        (&found.host, found.addresses),
        (&docker.testbed.hosts[0].name, web.addresses("blue"))
    );
    for name in ["WEB", "web.blue", "shop", "shop.blue", &web.id[..12]] {
        means(&docker, name, 1).await;
    }
    means(&docker, "web.red", 0).await;
    let line = there.weft(&["resolve", "shop"]).line();
    assert_eq!(line, web.addresses("blue")[0].to_string());
    there.weft(&["resolve", "nobody"]).fails(1, "nothing is called `nobody`");

    // A second one of that alias, in another network too, and under another name.
    let more = docker.engines[1].run(&["--name=more", "--network=blue", "--network-alias=shop"]);
    means(&docker, "shop", 2).await;
    docker.engines[1].docker(&["network", "connect", "--alias=api", "red", &more.id]).done();
    means(&docker, "api.red", 1).await;
    means(&docker, "api.blue", 0).await;
    docker.engines[1].docker(&["rename", &more.id, "other"]).done();
    means(&docker, "other.blue", 1).await;
    means(&docker, "more", 0).await;
    docker.engines[1].docker(&["network", "disconnect", "red", &more.id]).done();
    means(&docker, "api", 0).await;

    // What happens while no agent runs is known when it is back.
    docker.testbed.hosts[1].kill();
    docker.engines[1].docker(&["rename", &more.id, "late"]).done();
    docker.start_agent(1).await;
    means(&docker, "late", 1).await;
    means(&docker, "other", 0).await;
    docker.testbed.hosts[1].finds_well("docker names").await;

    // The same for an engine that is killed, beside containers that go on.
    docker.engines[1].kill();
    docker.testbed.hosts[1].finds("docker names", "known by their ids alone").await;
    means(&docker, "late", 1).await;
    docker.engines[1].start(&["--live-restore"]);
    docker.engines[1].answers().await;
    docker.engines[1].docker(&["rename", &more.id, "last"]).done();
    means(&docker, "last", 1).await;

    let table = docker.testbed.hosts[0].weft(&["ps", "blue"]);
    let hosts = docker.testbed.hosts.iter().map(|host| host.name.as_str());
    for word in ["web", "last", "shop"].into_iter().chain(hosts) {
        assert!(table.stdout.contains(word), "{word}: {}", table.stdout);
    }
    web.remove();
    more.remove();
    means(&docker, "shop", 0).await;
    for engine in &docker.engines {
        engine.remove_network("blue");
        engine.remove_network("red");
    }
    docker.nothing_is_left().await;
}

/// The addresses that `nslookup` printed, without that of the server.
fn printed(output: &str) -> Vec<IpAddr> {
    let answers = output.split_once("Name:").map_or("", |(_, answers)| answers);
    let words = answers.split_whitespace();
    let mut found: Vec<IpAddr> = words.filter_map(|word| word.parse().ok()).collect();
    found.sort();
    found
}

fn looked_up(container: &Container, name: &str) -> Vec<IpAddr> {
    printed(&container.exec(&["sh", "-c", &format!("nslookup {name} 2>&1; true")]))
}

/// Asks for an IPv4 address by TCP, and returns how many answers come.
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
async fn containers_look_each_other_up_across_hosts() {
    let mut docker = Docker::cluster_with(2, &["--live-restore"]).await;
    for engine in &docker.engines {
        engine.create_network("blue", &["--ipv6"]);
    }
    let [near, far] = [0, 1].map(|host| {
        let name = ["--name=near", "--name=far"][host];
        docker.engines[host].run(&[name, "--network=blue", "--network-alias=both"])
    });
    means(&docker, "both", 2).await;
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
    // A container's first instruction finds the others.
    for _ in 0..5 {
        let run = ["run", "--rm", "--network=blue", IMAGE, "nslookup", "near"];
        assert_eq!(printed(&docker.engines[1].docker(&run).stdout), sorted(&near));
    }

    // Where nobody else can be asked, an unknown name is none at once.
    engine_knows_nobody(&docker);

    // What is not Weft's the engine knows, also when it has begun anew.
    let engine = &docker.engines[1];
    engine.docker(&["network", "create", "own"]).line();
    let inner = engine.run(&["--name=inner", "--network=own"]);
    engine.docker(&["network", "connect", "own", &far.id]).done();
    assert_eq!(looked_up(&far, "inner"), inner.addresses("own"));
    assert_eq!(answers_by_tcp(&far, "inner"), 1);
    // A container that is attached by hand has both.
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
    // A name of that network stays its, whoever has it in the cluster's.
    let outer = docker.engines[0].run(&["--name=inner", "--network=blue"]);
    eventually("it is found where it means nobody else", async || {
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

    // An agent that is killed takes nobody's name with it. Without a resolver the engine answers by
    // itself; the agent starts another one.
    docker.testbed.hosts[1].kill();
    assert_eq!(looked_up(&far, "near"), sorted(&near));
    assert_eq!(looked_up(&far, "inner"), inner.addresses("own"));
    docker.testbed.hosts[1].kill_resolver();
    assert_eq!(looked_up(&far, "inner"), inner.addresses("own"));
    // Of its own container it knows all addresses or some, by its version.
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

/// The address that a program takes for a name, by the C library with its search domains.
fn taken_for(container: &Container, name: &str) -> Option<IpAddr> {
    let said = container.exec(&["sh", "-c", &format!("ping -c 1 -W 1 {name} 2>&1; true")]);
    said.split(['(', ')']).nth(1)?.parse().ok()
}

/// Serves one name from within a container, on port 53, until the returned socket is dropped.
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

#[tokio::test(flavor = "multi_thread")]
async fn name_servers_search_domains_and_links_of_a_container_are_its_engines() {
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
        (taken_for(&asks, "server")? == server.addresses("blue")[0]).then_some(())
    })
    .await;
    assert_eq!(taken_for(&asks, "buddy"), Some(friend.addresses("blue")[0]));
    for name in ["inside.example", "inside"] {
        assert_eq!(taken_for(&asks, name), Some(known.into()), "{name}");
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

/// Looks an unknown name up in a container that has no way out.
fn engine_knows_nobody(docker: &Docker) {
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
