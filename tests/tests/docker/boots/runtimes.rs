//! Boots of a host that runs podman's Quadlets or Nomad's allocations.

mod tier_long {
    use std::time::Duration;

    use weft_tests::testbed::web::is_published;
    use weft_tests::testbed::{Machines, eventually_within};

    const HOST: usize = 0;
    const PEER: usize = 1;
    /// Nomad waits 15 s before it restarts a task, and needs a leader first.
    const TIMEOUT: Duration = Duration::from_secs(120);
    const SLOW_AGENT: &str = "mkdir /etc/systemd/system/weft.service.d
        printf '[Service]\\nExecStartPre=sleep 5\\n' >/etc/systemd/system/weft.service.d/slow.conf";
    const QUADLET: &str = "[Container]
ContainerName=web
HostName=web
Image=docker.io/library/busybox
Exec=httpd -f -h /etc
Network=blue.network
PublishPort=8080:80
StopSignal=KILL
[Install]
WantedBy=multi-user.target
";
    const JOB: &str = r#"job "web" {
  group "servers" {
    restart {
      attempts = 10
      delay = "1s"
    }
    network {
      mode = "cni/blue"
      hostname = "web"
      port "http" {
        static = 8080
        to = 80
      }
    }
    task "server" {
      driver = "docker"
      config {
        image = "busybox:1"
        command = "httpd"
        args = ["-f", "-h", "/etc"]
      }
    }
  }
}
"#;

    /// Boots a cluster of two, in which the peer runs the Docker container `db` in `blue`.
    async fn cluster() -> Machines {
        let machines = Machines::boot_with_agents(2, "28").await;
        machines.sh(PEER, "systemctl start weft; weft init; weft token -o token").done();
        machines.copy("token", PEER, HOST);
        let peer = machines.testbed.hosts[PEER].address();
        let join = format!("systemctl enable --now weft; weft join --token-file token {peer}");
        machines.sh(HOST, &join).done();
        machines.sh(PEER, "weft network create blue --docker").done();
        succeeds(&machines, PEER, "docker network inspect blue").await;
        let db = "docker run -d --name db --hostname db --network blue busybox httpd -f -h /etc";
        machines.sh(PEER, db).done();
        machines
    }

    async fn succeeds(machines: &Machines, machine: usize, script: &str) {
        let has_succeeded = async || (machines.sh(machine, script).code == 0).then_some(());
        eventually_within(TIMEOUT, script, has_succeeded).await;
    }

    /// Waits until `web` and `db` reach each other by name, and the LAN reaches `web`. `exec` runs
    /// a command in `web`.
    async fn works(machines: &Machines, exec: &str) {
        for (machine, exec, name) in [(PEER, "docker exec db", "web"), (HOST, exec, "db")] {
            let fetch =
                format!("{exec} timeout 3 wget -qO- http://{name}/hostname | grep -x {name}");
            succeeds(machines, machine, &fetch).await;
        }
        let [host, _, client] = &machines.testbed.hosts[..] else { panic!("three hosts") };
        is_published(client, (host.address(), 8080).into(), "web").await;
    }

    async fn reboot(machines: &mut Machines) {
        let read = "cat /proc/sys/kernel/random/boot_id";
        let before = machines.sh(HOST, read).line();
        machines.power_off(HOST);
        machines.power_on(HOST).await;
        assert_ne!(machines.sh(HOST, read).line(), before);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn quadlets_come_up_after_a_slow_agent_and_earlier_attachments_are_gone() {
        let mut machines = cluster().await;
        machines.install_podman(HOST);
        let ports = "echo 'enable_port_reservation = false' >>/etc/containers/containers.conf";
        machines.sh(HOST, ports).done();
        let network = "[Network]\nNetworkName=blue\nDriver=weft\n";
        machines.write(HOST, "/etc/containers/systemd/blue.network", network);
        machines.write(HOST, "/etc/containers/systemd/web.container", QUADLET);
        machines.sh(HOST, "systemctl daemon-reload; systemctl start web").done();
        works(&machines, "podman exec web").await;

        // No runtime deletes these two attachments, of which the first is stale before the reboot.
        let orphans = "weft cni install --network blue
            for name in stale lost; do ip netns add $name; weft pod add blue --netns $name; done
            ip netns delete stale";
        machines.sh(HOST, orphans).done();
        succeeds(&machines, HOST, "weft endpoint ls | grep -w stale").await;
        machines.sh(HOST, SLOW_AGENT).done();
        reboot(&mut machines).await;
        works(&machines, "podman exec web").await;
        succeeds(&machines, HOST, "(($(weft endpoint ls | grep -cw blue) == 1))").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_allocation_keeps_its_network_and_address_through_reboots_and_engine_restarts() {
        let mut machines = cluster().await;
        machines.sh(HOST, "weft cni install --nomad --network blue").done();
        machines.install_nomad(HOST).await;
        machines.write(HOST, "/root/job.hcl", JOB);
        machines.sh(HOST, "nomad job run -detach job.hcl").done();
        let exec = "docker exec $(docker ps --quiet --filter name=server-)";
        works(&machines, exec).await;
        // Nomad keeps advertising the address that it has received from ADD.
        let identity = format!(
            "{exec} ip -4 -o address show eth0 | grep -o 'inet [^ ]*'
            docker ps --format '{{{{.Names}}}}' --filter name=server-"
        );
        let before = machines.sh(HOST, &identity).stdout;
        // Nomad stores the state of a new allocation only at its next snapshot, or when it stops.
        machines.sh(HOST, "systemctl restart nomad").done();
        machines.await_nomad(HOST).await;

        for (step, is_reboot) in [
            ("true", true),
            ("systemctl restart docker", false),
            ("systemctl stop weft; systemctl restart docker; systemctl start weft", false),
            ("systemctl stop nomad docker.socket docker containerd weft", true),
        ] {
            eprintln!("{step}, reboot: {is_reboot}");
            machines.sh(HOST, step).done();
            if is_reboot {
                reboot(&mut machines).await;
            }
            works(&machines, exec).await;
            assert_eq!(machines.sh(HOST, &identity).stdout, before, "after `{step}`");
        }
        machines.sh(HOST, "nomad job stop -detach web").done();
        succeeds(&machines, HOST, "(($(weft endpoint ls | grep -cw blue) == 0))").await;
    }
}
