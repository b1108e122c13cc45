//! The package's notice for a removal from a Swarm node.

mod tier_long {
    use std::process::Command;

    use weft_tests::testbed::IMAGE;

    use crate::adoption::overlay::{CREATE, adopt, await_tasks, cli, swarm};

    #[tokio::test(flavor = "multi_thread")]
    async fn the_removal_notice_names_the_tasks_of_an_adopted_network_until_undo() {
        let docker = swarm(1).await;
        let notice = || {
            let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/removal-notice");
            let ran = docker.testbed.hosts[0].run_there(Command::new(script));
            ran.done();
            ran.stderr
        };
        cli(&docker, 0, "network create -d overlay shop");
        cli(
            &docker,
            0,
            &format!("{CREATE} --name web --endpoint-mode dnsrr --network shop {IMAGE}"),
        );
        await_tasks(&docker, 1).await;
        adopt(&docker, "shop --yes").done();
        let printed = notice();
        assert!(
            printed.contains("still use Weft: web.1.") && printed.contains("--undo"),
            "{printed}"
        );
        adopt(&docker, "shop --yes --undo").done();
        assert_eq!(notice(), "");
    }
}
