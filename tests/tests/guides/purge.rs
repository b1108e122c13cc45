//! The installation guide's purge, on a host with Docker.

use weft_tests::testbed::Machines;

use crate::shell::{paste, save};

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_removes_unused_docker_networks_and_names_the_others() {
    let machines = Machines::boot_with_agents(1, "28").await;
    save(&machines, 0, "postrm", include_str!("../../../dist/debian/postrm"));
    // A purge does not start a stopped engine.
    paste(&machines, 0, "cp -r /etc/weft .; systemctl stop docker.service");
    let printed = paste(&machines, 0, "sh postrm purge 2>&1");
    assert!(printed.contains("Docker is not available"), "{printed}");
    assert_eq!(machines.sh(0, "systemctl is-active docker.service").stdout.trim(), "inactive");
    paste(&machines, 0, "cp -r weft /etc; systemctl start docker.service");

    let setup = "systemctl daemon-reload; systemctl start weft; weft init\n\
                 for name in shop blog busy; do weft network create $name --docker; done\n\
                 docker network create other\n\
                 docker run -d --name db --network busy busybox sleep 600\n\
                 docker stop -t 0 db\n\
                 systemctl stop weft";
    paste(&machines, 0, setup);
    let printed = paste(&machines, 0, "sh postrm purge 2>&1");
    assert!(printed.contains("still has these networks: busy;"), "{printed}");
    let left = paste(&machines, 0, "docker network ls --filter type=custom --format '{{.Name}}'");
    assert_eq!(left, "busy\ndocker_gwbridge\nother\n");
}
