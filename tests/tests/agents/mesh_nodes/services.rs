//! The features of an encrypted network across a relayed path with a low MTU.

mod tier_ci {
    use std::collections::BTreeSet;
    use std::net::SocketAddr;

    use serde_json::json;
    use weft_agent_client::views::ServiceView;
    use weft_datapath::kernel::namespace::Namespace;
    use weft_tests::testbed::lookup::resolve;
    use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
    use weft_tests::testbed::{Fault, Internet, PATIENCE, Runtime, Sandbox, Site, eventually, pod};

    use super::super::fixture::{Container, NETWORK, found, has_silent_doctor, home};
    use super::super::paths::has_path;

    const PORT: u16 = 80;
    const PUBLISHED: u16 = 8080;
    const POLICY: &str = "network: blue\nisolate: {ingress: name:web}\nallow:\n\
        - {from: name:client, to: name:web}\n- {from: outside, to: name:web}\n";

    /// Waits until all connections succeed, and reach exactly these servers.
    async fn selects(from: &Namespace, to: SocketAddr, servers: &[&str]) {
        eventually(&format!("{to} leads to {servers:?}"), async || {
            let ask = |_| Some(reporter::tcp(from, to, ATTEMPT).ok()?.server);
            let reached: BTreeSet<_> = (0..25).map(ask).collect::<Option<_>>()?;
            reached.iter().eq(servers).then_some(())
        })
        .await;
    }

    async fn carries_large_packets(from: &Namespace, to: SocketAddr) {
        let stream = reporter::open(from, 0, to, PATIENCE).expect("a connection");
        reporter::report_of(&stream).expect("a report");
        reporter::assert_echoes(&stream, 32 << 10);
        for bytes in [1300, 5000] {
            let socket = reporter::udp_socket(from, to);
            let reply = async || reporter::udp(&socket, bytes, ATTEMPT).ok();
            eventually(&format!("{to} returns a datagram of {bytes} bytes"), reply).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn names_services_published_ports_policies_and_failover_work_through_a_relay() {
        let (mut testbed, internet) =
            Internet::build(&[Site::public(), home(), home().hosts(2)]).await;
        internet.set_faults(&[Fault::Mtu(1, 1400)]);
        found(&mut testbed).await;
        for host in [1, 2] {
            testbed.invite_and_join(0, host, &["--mesh"]).done();
        }
        let [public, _, near, outside] = &testbed.hosts[..] else { panic!("four hosts") };
        has_path(near, "h2", ("mtu", 1198)).await;
        let web = Container::on(&testbed, 1, "web").await;
        let _server = Reporter::start(web.sandbox.namespace(), "far", PORT);
        let client = Container::on(&testbed, 2, "client").await;
        let stranger = Container::on(&testbed, 2, "stranger").await;
        let name = async || resolve(client.sandbox.namespace(), "web");
        assert_eq!(eventually("the name resolves", name).await, web.address);
        stranger.sandbox.reaches(&[web.address]).await;

        let create = "service create web --network blue --json -p 8080:80 -p 8080:80/udp";
        let service: ServiceView = near.weft(&Vec::from_iter(create.split(' '))).json();
        public.enforce(POLICY);
        let routes = [
            (client.sandbox.namespace(), SocketAddr::new(service.addresses[0], PORT)),
            (&outside.namespace, SocketAddr::new(near.address(), PUBLISHED)),
        ];
        for (from, to) in routes {
            selects(from, to, &["far"]).await;
            carries_large_packets(from, to).await;
        }
        let denied =
            reporter::tcp(stranger.sandbox.namespace(), (web.address, PORT).into(), ATTEMPT);
        assert!(denied.is_err(), "the policy lets a stranger pass");
        let trace = near.weft(&["trace", "client", "web:80"]);
        assert_eq!(trace.code, 0, "{trace:?}");
        has_silent_doctor(near).await;

        // Only CNI can give two containers the same name.
        let second = Sandbox::make(public.run_dir().with_file_name("ns-second"));
        let (runtime, mut pod) = (Runtime::on(&testbed, 0), pod("second", &second));
        pod.args.push(("K8S_POD_NAME".to_owned(), "web".to_owned()));
        runtime.added(&runtime.list(NETWORK, "1.0.0", json!({}), &[]), &pod);
        let _second = Reporter::start(second.namespace(), "public", PORT);
        for (faults, servers) in
            [(&[][..], &["far", "public"][..]), (&[Fault::Down(1)], &["public"])]
        {
            internet.set_faults(faults);
            for (from, to) in routes {
                selects(from, to, servers).await;
            }
        }
    }
}
