//! The installation guide's removal and purge, on a host with Docker.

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

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_warns_about_dockers_next_start_while_containers_use_weft() {
    let machines = Machines::boot_with_agents(1, "26").await;
    save(&machines, 0, "notice", include_str!("../../../dist/removal-notice"));
    save(&machines, 0, "prerm", include_str!("../../../dist/debian/prerm"));
    save(&machines, 0, "preun", include_str!("../../../dist/rpm/preun"));
    let setup = "install -D -m 755 notice /usr/share/weft/removal-notice\n\
                 systemctl daemon-reload; systemctl start weft; weft init\n\
                 weft network create shop --docker\n\
                 docker run -d --name other busybox sleep 600";
    paste(&machines, 0, setup);
    let output = |script: &str| paste(&machines, 0, &format!("sh {script} 2>&1"));
    assert_eq!(output("prerm remove"), "");

    paste(&machines, 0, "docker run -d --name db --network shop busybox sleep 600");
    for upgrade in ["prerm upgrade 0.7.0-1", "preun 1"] {
        assert_eq!(output(upgrade), "");
    }
    for removal in ["prerm remove", "preun 0"] {
        let printed = output(removal);
        assert!(printed.contains("these containers still use Weft: db\n"), "{printed}");
        assert!(printed.contains("Docker's next start can take minutes"), "{printed}");
    }

    // A removal does not start a stopped engine.
    paste(
        &machines,
        0,
        "systemctl start weft; docker rm -f db other; systemctl stop docker.service",
    );
    assert_eq!(output("prerm remove"), "");
    assert_eq!(machines.sh(0, "systemctl is-active docker.service").stdout.trim(), "inactive");
}
