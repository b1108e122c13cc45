//! podman containers in several networks, and the settings that podman does not pass to Weft.

mod tier_long {
    use weft_tests::testbed::eventually;
    use weft_tests::testbed::web::{hostname_at, is_published};

    use crate::podman::site::{EXTERNAL_NAME, Site};

    /// netavark's order of the networks is random, so a fault may need several starts to show.
    const STARTS: usize = 8;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_policy_has_the_same_effect_at_every_start_and_after_connect_and_disconnect() {
        let site = Site::new().await;
        let podman = &site.podman;
        for network in ["--ipv6 bridged", "-d weft --ipv6 blue", "-d weft --ipv6 red"] {
            podman.podman(&format!("network create {network}")).done();
        }
        podman.serve("db", "--network bridged").done();
        podman.serve("cache", "--network red").done();
        let policy = "network: blue\ninterfaces: all\nisolate: {ingress: all, egress: all}\n";
        site.host().enforce(policy);
        let [lan, lan6] = site.neighbour().addresses();
        let outside = format!("fetch {lan} & fetch [{lan6}] & wait");
        let ports = site.host().addresses().map(|address| (address, 8080).into());
        let is_isolated = |step: &str| {
            assert_eq!(site.sh("web", &outside).stdout, "", "egress after {step}");
            assert_eq!(
                ports.map(|port| hostname_at(site.neighbour(), port)),
                [None, None],
                "{step}"
            );
        };
        for start in 0..STARTS {
            podman.serve("web", "--replace --network bridged,blue,red -p 8080:80").done();
            is_isolated(&format!("start {start}"));
            let script = format!(
                "fetch db; fetch cache; fetch {EXTERNAL_NAME}; nslookup db. | grep -c ^Name"
            );
            let seen = site.sh("web", &script).stdout;
            assert!(seen.starts_with("db\ncache\n") && !seen.ends_with("\n0\n"), "{seen}");
        }
        let queries = site.queries.lock().expect("a lock").clone();
        assert!(queries.is_empty(), "queries have bypassed the policy: {queries:?}");
        for step in ["disconnect bridged", "connect bridged", "disconnect red", "connect red"] {
            podman.podman(&format!("network {step} web")).done();
            is_isolated(step);
        }
        for remaining in ["blue", "red"] {
            podman.podman(&format!("network disconnect {remaining} web")).done();
            assert_eq!(site.sh("web", &outside).stdout, "lan\nlan\n", "without {remaining}");
            for port in ports {
                is_published(site.neighbour(), port, "web").await;
            }
        }
        podman.podman("network connect blue web").done();
        is_isolated("connect blue");

        podman
            .podman("network create -d weft -o network=blue -o no_default_route=true side")
            .done();
        podman.serve("web", "--replace --network bridged,side").done();
        assert_eq!(site.sh("web", &format!("fetch {lan}")).line(), "lan");
        podman.podman("rm --all --force").done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_default_route_moves_to_a_network_with_a_published_service() {
        let site = Site::new().await;
        let (podman, lan) = (&site.podman, site.neighbour().address());
        for network in ["old", "shop"] {
            podman.podman(&format!("network create -d weft {network}")).done();
        }
        let service = "service create front --network shop --port 80 --publish 9000:80";
        site.host().weft(&Vec::from_iter(service.split(' '))).done();
        podman.serve("web", "--network old").done();
        podman.podman("network connect --alias front shop web").done();
        is_published(site.neighbour(), (site.host().address(), 9000).into(), "web").await;
        podman.podman("network disconnect old web").done();
        assert_eq!(site.sh("web", &format!("fetch {lan}; fetch front")).stdout, "lan\nweb\n");
        podman.podman("rm --all --force").done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn weft_names_resolve_from_the_source_ports_of_forwarded_queries() {
        let site = Site::new().await;
        for network in ["--ipv6 bridged", "-d weft blue"] {
            site.podman.podman(&format!("network create {network}")).done();
        }
        site.podman.serve("db", "--network bridged").done();
        site.podman.serve("cache", "--network blue").done();
        let options = "--network bridged,blue --cap-add NET_ADMIN --security-opt unmask=/proc/sys";
        site.podman.serve("web", options).done();
        // The client and the resolver share 16 source ports.
        let script = r#"
            echo 40000 40015 >/proc/sys/net/ipv4/ip_local_port_range || exit
            for round in $(seq 20); do
              for server in $(sed -n 's/^nameserver //p' /etc/resolv.conf); do
                for name in db cache; do
                  nslookup -type=a $name. $server 2>&1 | grep -q ^Name: && echo $name && continue
                  echo no $name at $server
                done
              done
            done | sort -u"#;
        let is_redirected =
            async || (site.sh("web", "fetch cache").stdout == "cache\n").then_some(());
        eventually("the resolver serves the container", is_redirected).await;
        assert_eq!(site.sh("web", script).stdout, "cache\ndb\n");
        site.podman.podman("rm --all --force").done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn names_of_both_kinds_resolve_at_once_and_through_an_agent_restart() {
        let mut site = Site::new().await;
        for network in ["bridged", "-d weft blue"] {
            site.podman.podman(&format!("network create {network}")).done();
        }
        site.podman.serve("db", "--network bridged").done();
        site.podman.serve("cache", "--network blue").done();
        for _ in 0..STARTS {
            let fetch = "/bin/wget -qO- http://cache/hostname http://db/hostname";
            let ran = site.podman.run("--rm --network bridged,blue", fetch);
            assert_eq!(ran.stdout, "cache\ndb\n", "{ran:?}");
        }
        site.podman.serve("web", "--network bridged,blue").done();
        let script = "for server in $(sed -n 's/^nameserver //p' /etc/resolv.conf); do
            for name in db cache; do nslookup -type=a $name. $server | grep ^Name: || exit; done
          done";
        site.docker.testbed.hosts[0].stop();
        site.sh("web", script).done();
        site.docker.start_agent(0).await;
        site.sh("web", script).done();
        site.host().kill_resolver();
        let resolves = async || (site.sh("web", script).code == 0).then_some(());
        eventually("a new resolver serves both networks", resolves).await;
        site.podman.podman("rm --all --force").done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_names_the_settings_that_podman_does_not_pass() {
        let site = Site::new().await;
        let podman = &site.podman;
        podman.podman("network create -d weft blue").done();
        podman.serve("plain", "--network blue --label app=shop").done();
        podman.serve("bridged", "--label weft.service=web:80").done();
        let report = podman.doctor(site.host()).stdout;
        assert!(!report.contains("podman"), "{report}");
        podman.serve("web", "--network blue --label weft.publish=80:80 --dns 192.0.2.53").done();
        let report = podman.doctor(site.host()).stdout;
        for words in ["podman labels web", "weft.publish", "weft service create", "podman dns web"]
        {
            assert!(report.contains(words), "{words}: {report}");
        }
        podman.podman("rm --all --force").done();
    }
}
