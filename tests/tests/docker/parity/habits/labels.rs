//! Habits from `ports:` and `docker commit`, applied to the label `weft.publish`.

mod tier_long {
    use std::net::{Ipv4Addr, UdpSocket};
    use std::time::Duration;

    use weft_datapath::kernel::namespace::run_in;
    use weft_tests::testbed::eventually;

    use super::super::lab::{Lab, source_seen, words};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_label_publishes_ranges_of_1024_ports_on_all_hosts() {
        let lab = Lab::new(2).await;
        lab.host().weft(&words("network create blue --docker")).done();
        let label = "weft.publish=20000-20999:10000-10999/udp,8000-8023:80-103";
        let media =
            lab.run(&format!("--name media --network blue -l {label} -l weft.service=media"));
        let (sandbox, lan) = (media.sandbox(), &lab.lan().namespace);
        let bind = |namespace, port| {
            let socket = run_in(namespace, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)));
            socket.expect("the namespace").expect("a socket")
        };
        for host in &lab.docker.testbed.hosts[..2] {
            for (port, target) in [(8000, 80), (8023, 103)] {
                let reaches = async || {
                    source_seen(lan, (host.address(), port), (sandbox.namespace(), target))
                };
                eventually(&format!("TCP port {port} works"), reaches).await;
            }
            for offset in [0, 500, 999] {
                let (client, server) = (bind(lan, 0), bind(sandbox.namespace(), 10000 + offset));
                server.set_read_timeout(Some(Duration::from_millis(200))).expect("a timeout");
                let arrives = async || {
                    client.send_to(b"?", (host.address(), 20000 + offset)).expect("a route");
                    server.recv(&mut [0]).ok()
                };
                eventually("the UDP port works", arrives).await;
            }
            let listed = host.weft(&["service", "ls"]).stdout;
            assert!(listed.contains("20000-20999:10000-10999/udp"), "{listed}");
        }
        lab.run("--network blue --name large -l weft.publish=21000-22024:1-1025");
        lab.hint("1 to 1024 ports, not 1025").await;

        drop(sandbox);
        media.remove();
        let is_free = async || {
            run_in(&lab.host().namespace, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 20999)))
                .ok()?
                .ok()
        };
        eventually("the ports close", is_free).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_hints_for_a_committed_image_and_a_shared_namespace_work() {
        const LABEL: &str = "-l weft.publish=8080:80";
        let lab = Lab::new(1).await;
        lab.host().weft(&words("network create blue --docker")).done();
        let vpn = lab.run("--name vpn --network blue");
        let client = lab.run(&format!("--name client --network container:vpn {LABEL}"));
        let hint = lab.hint("network namespace of another container").await;
        assert!(hint.contains("move the label"), "{hint}");
        lab.docker("commit client restored").done();
        client.remove();
        vpn.remove();

        lab.docker(&format!("run -d --name web --network blue {LABEL} restored")).done();
        let hint = lab.hint("the image has it too").await;
        let change = hint.split('\'').nth(1).expect("an instruction for `docker commit`");
        lab.engine().docker(&["commit", "--change", change, "web", "cleared"]).done();
        lab.docker("rm --force web").done();
        lab.docker(&format!("run -d --name web --network blue {LABEL} cleared httpd -f")).done();
        let to = (lab.host().address(), 8080);
        let connects =
            async || run_in(&lab.lan().namespace, || std::net::TcpStream::connect(to)).ok()?.ok();
        eventually("the port opens", connects).await;
    }
}
