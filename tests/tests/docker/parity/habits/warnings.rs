//! Doctor and trace name the fix for the habits that do not work on Weft.

mod tier_long {
    use std::time::{Duration, Instant};

    use weft_tests::testbed::{IMAGE, eventually};

    use super::super::lab::{Lab, Mode, words};

    /// Doctor warns about connections only after they have failed for a while.
    const WARNING_TIMEOUT: Duration = Duration::from_secs(180);

    #[tokio::test(flavor = "multi_thread")]
    async fn clients_of_the_gateway_and_of_an_advertised_bridge_address_get_a_fix() {
        let lab = Lab::new(1).await;
        lab.try_network(Mode::Default, "blue", "--subnet 10.97.0.0/24 --gateway 10.97.0.1").done();
        let server = lab.run("--name etcd --network blue");
        let route = server.exec(&words("ip route get 192.0.2.1"));
        let advertised =
            *words(&route).iter().skip_while(|it| **it != "src").nth(1).expect("a source");
        let script = "while :; do nc -w 1 10.97.0.1 80; sleep 0.5; done";
        lab.engine()
            .docker(&["run", "-d", "--name=peer", "--network=blue", IMAGE, "sh", "-c", script])
            .done();
        let names_the_fix = async || {
            let trace = lab.host().weft(&["trace", "peer", &format!("{advertised}:2380")]);
            trace.stderr.contains("gateway=weft").then_some(())
        };
        eventually("the trace names the fix", names_the_fix).await;
        let trace = lab.host().weft(&["trace", "peer", "10.97.0.1:80"]);
        assert!(trace.stderr.contains("host-gateway"), "{trace:?}");
        let deadline = Instant::now() + WARNING_TIMEOUT;
        while !lab.host().doctor().checks.iter().any(|it| it.detail.contains("host-gateway")) {
            assert!(Instant::now() < deadline, "{:#?}", lab.host().doctor());
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_reports_missing_ipv6_egress_and_ignored_container_options() {
        let lab = Lab::new(1).await;
        lab.try_network(Mode::Default, "dual", "--ipv6").done();
        lab.try_network(Mode::Bridge, "local", "").done();
        let router = lab.lan().addresses().into_iter().find(|ip| ip.is_ipv6()).expect("IPv6");
        lab.host().run("ip", &words(&format!("-6 route replace default via {router}")));
        lab.run("--network dual");
        assert!(lab.hint("`dual` have no IPv6 egress").await.contains("gateway=weft"));

        let name = "--driver-opt com.docker.network.endpoint.ifname=uplink";
        lab.run("--name web --network local");
        // Older engines lack the option.
        let has_priority = lab.engine().major_version() >= 28;
        let priority = if has_priority { "--gw-priority 10" } else { "" };
        lab.docker(&format!("network connect {name} {priority} dual web")).done();
        assert!(lab.hint("instead of `uplink`").await.contains("lan0"));
        if has_priority {
            assert!(lab.hint("highest `gw_priority` of `web`").await.contains("gateway=weft"));
        }
    }
}
