//! `wireguard-go` under the shipped unit and in a container, on a kernel without WireGuard.

mod tier_long {
    use weft_tests::testbed::{Machines, eventually, kernel_has_wireguard};

    const UNIT: usize = 0;
    const CONTAINER: usize = 1;
    /// The documented command, with the host's programs and `/dev/net/tun`.
    const RUN_AGENT: &str = "mkdir -p /run/weft /run/docker/netns /run/docker/plugins
        docker run -d --name weft --network host --pid host --device /dev/net/tun \
          --cap-drop ALL --cap-add NET_ADMIN --cap-add NET_RAW --cap-add SYS_ADMIN \
          --cap-add SYS_PTRACE --cap-add DAC_OVERRIDE --cap-add NET_BIND_SERVICE \
          -v /etc/weft:/etc/weft:ro -v /var/lib/weft:/var/lib/weft -v /run/weft:/run/weft:rshared \
          -v /run/docker/plugins:/run/docker/plugins -v /run/docker.sock:/run/docker.sock \
          -v /run/docker/netns:/run/docker/netns:rslave -v /usr:/usr:ro \
          busybox /usr/bin/weft agent";
    const PING: &str = "docker exec web ping -c 1 -W 2 db";

    async fn succeeds(machines: &Machines, machine: usize, script: &str) {
        eventually(script, async || (machines.sh(machine, script).code == 0).then_some(())).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_process_outlives_the_unit_returns_with_a_container_and_ends_at_a_purge() {
        let machines = Machines::boot_with_agents(2, "26").await;
        machines.sh(UNIT, "systemctl start weft; weft init; weft token -o token").done();
        machines.copy("token", UNIT, CONTAINER);
        machines.sh(CONTAINER, RUN_AGENT).done();
        succeeds(&machines, CONTAINER, "weft status").await;
        let seed = machines.testbed.hosts[UNIT].address();
        machines.sh(CONTAINER, &format!("weft join --token-file token {seed}")).done();
        machines.sh(UNIT, "weft network create blue --docker").done();
        for (machine, name) in [(UNIT, "web"), (CONTAINER, "db")] {
            succeeds(&machines, machine, "docker network inspect blue").await;
            let run = format!("docker run -d --name {name} --network blue busybox sleep 1000");
            machines.sh(machine, &run).done();
        }
        succeeds(&machines, UNIT, PING).await;
        let process = || machines.sh(UNIT, "pgrep --exact wireguard-go").stdout;
        let before = process();
        assert_eq!(before.lines().count(), usize::from(!kernel_has_wireguard()));

        machines.sh(CONTAINER, "docker restart weft").done();
        succeeds(&machines, UNIT, PING).await;
        machines.sh(UNIT, "systemctl restart weft; systemctl stop weft").done();
        succeeds(&machines, UNIT, PING).await;
        assert_eq!(process(), before);

        machines.write(UNIT, "/root/postrm", include_str!("../../../../dist/debian/postrm"));
        machines.sh(UNIT, "sh postrm purge").done();
        let is_gone = "test -z \"$(pgrep --exact wireguard-go; ls /run/wireguard)\"";
        succeeds(&machines, UNIT, is_gone).await;
    }
}
