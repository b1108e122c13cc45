//! The addresses at which ports open, and to which they are forwarded.

mod tier_long {
    use std::net::{IpAddr, Ipv4Addr};

    use weft_tests::testbed::{Container, Distribution, eventually};

    use super::super::lab::{Lab, Mode, is_served, source_seen, words};

    const LOOPBACK_ONLY: &str = r#"{"init": true, "default-network-opts": {"bridge": {
        "com.docker.network.bridge.host_binding_ipv4": "127.0.0.1",
        "com.docker.network.driver.mtu": "1400"}}}"#;
    const TOO_OPEN: &str = "container port address";

    /// Waits until the host reaches the port, and returns whether the LAN does.
    async fn is_public(lab: &Lab, container: &Container, port: u16) -> bool {
        let sandbox = container.sandbox();
        let server = (sandbox.namespace(), 80);
        let local =
            async || source_seen(&lab.host().namespace, (Ipv4Addr::LOCALHOST, port), server);
        eventually("the host reaches the port", local).await;
        let reaches =
            |ip: &IpAddr| source_seen(&lab.lan().namespace, (*ip, port), server).is_some();
        lab.host().addresses().iter().any(reaches)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ports_open_only_at_the_engines_default_address_or_doctor_names_the_fix() {
        // Engine 20.10 lacks the setting.
        let newest = Distribution::up_to_the_one_under_test().pop().expect("a distribution");
        let mut lab = Lab::of(1, &newest).await;
        let engine = &mut lab.docker.engines[0];
        engine.reload(LOOPBACK_ONLY);
        engine.stop();
        engine.start(&[]);
        engine.answers().await;
        lab.try_network(Mode::Bridge, "local", "").done();
        lab.try_network(Mode::WeftGateway, "direct", "--ipv6").done();
        lab.try_network(Mode::Default, "blue", "").done();
        assert!(!is_public(&lab, &lab.run("--network local -p 8000:80"), 8000).await);
        let direct = lab.run("--network direct -p 8001:80 -p 0.0.0.0:8002:80");
        assert!(!is_public(&lab, &direct, 8001).await);
        assert!(is_public(&lab, &direct, 8002).await);

        let web = lab.run("--name web --network blue -p 8003:80");
        assert!(is_public(&lab, &web, 8003).await);
        let hint = lab.hint("`web` publishes 0.0.0.0:8003->80/tcp").await;
        lab.host().finds("docker setting mtu", "`blue`").await;
        lab.docker("stop web").done();
        let commands = hint.split('`').find(|part| part.starts_with("docker network rm"));
        for command in commands.expect("commands").split("&&") {
            lab.engine().docker(&words(command)[1..]).done();
        }
        lab.docker("start web").done();
        assert!(!is_public(&lab, &web, 8003).await);
        lab.host().finds_well(TOO_OPEN).await;
        lab.host().finds_well("docker setting mtu").await;

        lab.docker.engines[0].reload("{");
        let run = lab.docker("run -d --network direct -p 8004:80 weft-test:1");
        run.refuses(&["cannot read Docker's settings"]);
        lab.host().finds("docker settings", "daemon.json").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_names_a_server_that_listens_only_at_its_host_name() {
        let lab = Lab::new(1).await;
        lab.try_network(Mode::Default, "blue", "").done();
        lab.try_network(Mode::WeftGateway, "direct", "").done();
        let _web = lab.start((0, &["blue"]), "--name web -p 9002:3000", "serve 3000");
        let hint = lab.hint("`web` listens on 3000/tcp").await;
        assert!(hint.contains("0.0.0.0") && hint.contains("gateway=weft"), "{hint}");
        let is_open = || is_served(&lab.lan().namespace, (lab.host().address(), 9002).into());
        assert!(!is_open());

        lab.docker("rm --force web").done();
        let _web = lab.start((0, &["direct"]), "--name web -p 9002:3000", "serve 3000");
        eventually("the port works", async || is_open().then_some(())).await;
        lab.host().finds_well("container port listener").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_host_name_has_the_plain_addresses_of_the_current_networks() {
        let lab = Lab::new(1).await;
        for name in ["blue", "red"] {
            lab.try_network(Mode::Default, name, "").done();
        }
        let web = lab.start((0, &["blue"]), "--name web --hostname web --read-only", "serve 3000");
        let blue = web.container.addresses("blue")[0];
        let printed = eventually("the server starts", async || {
            Some(web.output()).filter(|it| !it.is_empty())
        });
        assert_eq!(printed.await, format!("{blue}\n"));

        // Older engines do not update the file after the start.
        let updates_file = lab.engine().major_version() >= 28;
        lab.docker("network connect red web").done();
        lab.docker("network disconnect blue web").done();
        let hosts = web.container.exec(&["cat", "/etc/hosts"]);
        let own = hosts.lines().map(words).filter(|line| line.get(1) == Some(&"web"));
        let own: Vec<IpAddr> = own.map(|line| line[0].parse().expect("an address")).collect();
        assert!(own.iter().all(IpAddr::is_ipv4), "{hosts}");
        assert!(!updates_file || own == web.container.addresses("red"), "{hosts}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn weft_shows_the_host_ports_that_it_allocated_and_explains_a_refused_one() {
        let lab = Lab::new(1).await;
        lab.try_network(Mode::WeftGateway, "direct", "").done();
        let web = lab.run("--name web --network direct -p 80");
        let listed = async || {
            let all: serde_json::Value = lab.host().weft(&["ps", "--json"]).json();
            (all[0]["name"] == "web").then(|| all[0]["ports"][0]["host_port"].as_u64())
        };
        let port = eventually("`weft ps` lists the container", listed).await.expect("a port");
        assert!(is_public(&lab, &web, port.try_into().expect("a port")).await);
        for command in ["ps", "endpoint inspect web"] {
            let text = lab.host().weft(&words(command)).stdout;
            assert!(text.contains(&format!("0.0.0.0:{port}->80/tcp")), "{text}");
        }
        let run = lab.docker("run -d --network direct -p [::1]:8011:80 weft-test:1");
        run.refuses(&["no IPv6 address", "without `-o gateway=weft`"]);
    }
}
