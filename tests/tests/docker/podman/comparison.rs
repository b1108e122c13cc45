//! Weft against podman's bridge: the same commands run with each mix of the two drivers, and
//! programs must observe the same, except for the limits in docs/guides/podman.md.

mod tier_long {
    use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

    use weft_tests::testbed::web::hostname_at;

    use crate::podman::site::{EXTERNAL_NAME, Site};

    /// The observations in which a Weft network differs.
    const DIFFERENCES: [&str; 1] = ["the host at the gateway"];
    /// Queries each name server on its own, so that their random order hides nothing.
    const LOOKUPS: &str = r#"
        echo glibc $(fetch $name)
        address=$(probe resolve $name) && echo musl $(fetch $address)
        for server in $(sed -n 's/^nameserver //p' /etc/resolv.conf); do
          answer=$(nslookup -type=a $name. $server 2>&1) || true
          echo "$answer" | grep -q '^Name:' && echo found && continue
          echo not found
          echo $server for $name: $answer >&2
        done | sort -u"#;

    type Observations = Vec<(String, String)>;

    /// Observes a container that is in one network.
    fn alone(site: &Site, found: &mut Observations) {
        let [lan, lan6] = site.neighbour().addresses();
        let peer = |script| site.sh("a", script).line();
        for (what, script) in [
            ("the default route's address", format!("fetch {}", peer("probe source"))),
            ("`hostname -i`", format!("fetch {}", peer("hostname -i | tr ' ' '\\n' | grep -F ."))),
            ("the interfaces", "ls /sys/class/net".to_owned()),
            ("broadcast", "probe ask 255.255.255.255".to_owned()),
            ("all hosts", "probe ask 224.0.0.1".to_owned()),
            ("multicast", "probe ask 239.1.2.3".to_owned()),
            ("IPv4 egress", format!("fetch {lan}")),
            ("IPv6 egress", format!("fetch [{lan6}]")),
            ("the host by name", "fetch host.containers.internal".to_owned()),
            (DIFFERENCES[0], "fetch $(ip route | awk '/^default/ { print $3 }')".to_owned()),
        ] {
            found.push((what.to_owned(), site.sh("web", &script).stdout));
        }
        found.push(("`podman port`".to_owned(), site.podman.podman("port web").stdout));
        let options = "--network one:interface_name=lan0 -p 80";
        site.podman.serve("other", options).done();
        found.push(("`interface_name`".to_owned(), site.sh("other", "ls /sys/class/net").stdout));
        let bound = site.podman.podman("port other 80").line();
        let port = bound.parse::<SocketAddr>().expect("an address").port();
        let seen = hostname_at(site.neighbour(), (site.host().address(), port).into());
        found.push(("an ephemeral port".to_owned(), seen.unwrap_or_default()));
        let seen = hostname_at(site.host(), (Ipv6Addr::LOCALHOST, 8080).into());
        found.push(("the port at ::1".to_owned(), format!("{seen:?}")));
        let inspect = "inspect --format={{.NetworkSettings.Networks.one.Gateway}} web";
        let has_gateway = site.podman.podman(inspect).line().parse::<Ipv4Addr>().is_ok();
        found.push(("the gateway in `inspect`".to_owned(), has_gateway.to_string()));
    }

    /// Observes the names and the published port of `web`.
    fn names_and_ports(site: &Site, step: &str, found: &mut Observations) {
        for name in ["a", "b", "b-alias", "c", EXTERNAL_NAME, "unknown"] {
            let ran = site.sh("web", &format!("name={name}{LOOKUPS}"));
            ran.stderr.lines().for_each(|line| eprintln!("{step}: {line}"));
            found.push((format!("{step}: `{name}`"), ran.stdout));
        }
        let (host, lan) = (site.host(), site.neighbour());
        let [four, six] = host.addresses();
        for (from, to) in
            [(lan, four), (lan, six), (host, four), (host, Ipv4Addr::LOCALHOST.into())]
        {
            let seen = hostname_at(from, SocketAddr::new(to, 8080)).unwrap_or_default();
            found.push((format!("{step}: port {to} from {}", from.name), seen));
        }
    }

    /// Runs the commands with these drivers for the networks `one`, `two` and the internal `three`.
    fn observe(site: &Site, round: usize, drivers: [&str; 3]) -> Observations {
        let (podman, mut found) = (&site.podman, Vec::new());
        for (index, (name, flag)) in
            [("one", "--ipv6"), ("two", "--ipv6"), ("three", "--internal")].into_iter().enumerate()
        {
            let driver = drivers[index];
            let option =
                if driver == "weft" { format!("-o network={name}{round}") } else { String::new() };
            podman.podman(&format!("network create -d {driver} {option} {flag} {name}")).done();
        }
        podman.serve("a", "--network one").done();
        podman.serve("b", "--network two --network-alias b-alias").done();
        podman.serve("c", "--network three").done();
        podman.serve("web", "--network one -p 8080:80").done();
        for server in ["a", "b"] {
            podman.podman(&format!("exec --detach {server} /bin/probe serve")).done();
        }
        names_and_ports(site, "run", &mut found);
        alone(site, &mut found);
        for step in [
            "network connect two web",
            "network connect three web",
            "restart web",
            "network disconnect one web",
            "network connect one web",
            "network disconnect two web",
        ] {
            podman.podman(step).done();
            names_and_ports(site, step, &mut found);
        }
        podman.podman("rm --all --force").done();
        podman.podman("network prune --force").done();
        found
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn programs_observe_the_same_as_on_podmans_bridges() {
        let site = Site::new().await;
        let expected = observe(&site, 0, ["bridge"; 3]);
        // A broken probe would fail in the same way with both drivers.
        for (what, seen) in &expected {
            let is_lookup = ["run: `a`", "restart web: `c`"].contains(&what.as_str());
            assert!(!seen.is_empty() && (!is_lookup || seen.contains("musl")), "{what}: {seen}");
        }
        let mixes = [["weft", "bridge", "bridge"], ["bridge", "weft", "weft"], ["weft"; 3]];
        let mut failures = Vec::new();
        for (round, drivers) in mixes.into_iter().enumerate() {
            for ((what, seen), (_, wanted)) in observe(&site, round, drivers).iter().zip(&expected)
            {
                let is_documented = drivers[0] == "weft" && DIFFERENCES.contains(&what.as_str());
                if (seen != wanted) != is_documented {
                    failures.push(format!("{drivers:?}, {what}: {seen:?}; on bridges: {wanted:?}"));
                }
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}
