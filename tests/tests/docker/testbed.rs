//! Tests the Docker testbed with the engine's own networks, so that failures in other suites can be
//! attributed to Weft.

use std::fs;
use std::path::{Path, PathBuf};

use weft_tests::testbed::{Docker, IMAGE};

/// An empty cgroup that stands in for another Docker engine's cgroup before its first process
/// starts. The testbed's cleanup must leave it alone.
struct Bystander(PathBuf);

impl Bystander {
    fn make() -> Self {
        let tree = Path::new("/sys/fs/cgroup");
        let only = tree.join("cgroup.controllers").exists();
        let tree = if only { tree.to_owned() } else { tree.join("pids") };
        let group = tree.join(format!("bystander-{}", std::process::id()));
        fs::create_dir(&group).expect("a cgroup");
        Self(group)
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        // `drop` cannot return an error.
        let _ = fs::remove_dir(&self.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn host_teardown_keeps_unrelated_cgroups() {
    let bystander = Bystander::make();
    drop(Docker::hosts(1).await);
    assert!(bystander.0.exists(), "the host's teardown removed an unrelated cgroup");
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn engines_run_side_by_side_and_containers_outlive_a_killed_one_with_live_restore() {
        let mut docker = Docker::hosts(2).await;
        docker.start(&["--live-restore"]).await;
        let mut pings = Vec::new();
        for engine in &docker.engines {
            assert_eq!(
                engine.docker(&["info", "--format={{.DockerRootDir}}"]).line(),
                "/var/lib/docker"
            );
            engine.docker(&["network", "create", "own"]).line();
            let near = engine.run(&["--network", "own", "--name", "near"]);
            let far = engine.run(&["--network", "own", "--name", "far"]);
            let to = far.addresses("own")[0];
            pings.push((near.sandbox().stream_to(to), near.sandbox()));
            assert!(far.exec(&["ip", "addr"]).contains(&to.to_string()));
        }
        // Engine 29 empties its iptables chains while it starts. With `br_netfilter`, the `FORWARD`
        // policy would meanwhile drop the traffic within a bridge.
        for host in &docker.testbed.hosts {
            host.run("sysctl", &["--ignore", "-qw", "net.bridge.bridge-nf-call-iptables=0"]);
        }
        docker.engines[0].kill();
        docker.engines[0].start(&["--live-restore"]);
        docker.engines[0].answers().await;
        docker.engines[1].stop();
        docker.engines[1].start(&["--live-restore"]);
        docker.engines[1].answers().await;
        for (ping, _) in pings {
            ping.lost_nothing().await;
        }
        for engine in &docker.engines {
            let listed = engine.docker(&["ps", "--format", "{{.Names}} {{.Image}}"]);
            assert_eq!(listed.stdout, format!("far {IMAGE}\nnear {IMAGE}\n"));
            engine.container("near").remove();
        }
    }
}
