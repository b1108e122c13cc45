//! The policy guide's commands in a Swarm. `compose` runs them with the guide's own example.

use weft_tests::testbed::eventually;
use weft_tests::testbed::reporter::{self, ATTEMPT};

use crate::page::blocks;
use crate::swarm::{ENTRY, Swarm};

const GUIDE: &str = "docs/guides/policies.md";
const LEARNED_RULES: &str = "allow:
  - {from: outside, to: service:shop_traefik, ports: 80/tcp}
  - {from: service:shop_traefik, to: service:shop_web, ports: 80/tcp}
  - {from: service:shop_web, to: service:shop_redis, ports: 6379/tcp}
";

#[tokio::test(flavor = "multi_thread")]
async fn a_stack_goes_from_audit_to_enforcement_without_a_failed_request() {
    let swarm = Swarm::of(2, 0).await;
    swarm.follow_the_guide().await;
    let sh = |script: &str| swarm.0.sh(ENTRY, script);
    let to_redis =
        "echo QUIT | docker exec -i $(docker ps -qf name=shop_traefik) nc -w 2 redis 6379";
    sh("docker service update -q --publish-add mode=host,target=6379,published=6379 shop_redis")
        .done();
    swarm.serves(2).await;
    let from_container = to_redis.replace(" redis ", &format!(" {} ", swarm.address(0)));
    let from_host = format!("timeout 2 bash -c ': </dev/tcp/{}/6379'", swarm.address(0));
    let reaches_redis = || {
        let (outside, port) =
            (&swarm.0.testbed.hosts.last().unwrap().namespace, (swarm.address(0), 6379));
        let scripts = [to_redis, &from_container, &from_host].map(|script| sh(script).code == 0);
        (scripts, reporter::open(outside, 0, port.into(), ATTEMPT).is_ok())
    };
    assert_eq!(reaches_redis(), ([true; 3], true));

    let calls = swarm.keep_calling();
    let [audit, flows] = blocks(GUIDE, "Audit", "sh");
    sh(&audit).done();
    eventually("both hops have flows", async || {
        let shown = sh(&flows).stdout;
        (shown.contains("6379/tcp") && shown.contains("80/tcp")).then_some(())
    })
    .await;
    let ([learn], [learned]) = (blocks(GUIDE, "Learn", "sh"), blocks(GUIDE, "Learn", "yaml"));
    sh(&learn).done();
    let (header, _) = learned.split_once("allow:").expect("rules");
    assert_eq!(sh("cat shop.yml").stdout, format!("{header}{LEARNED_RULES}"));
    let [enforce] = blocks(GUIDE, "Enforce", "sh");
    sh(&enforce).done();
    swarm.serves(2).await;
    calls.all_succeeded();
    assert_eq!(reaches_redis(), ([false; 3], false));
    let [verify] = blocks(GUIDE, "Check the result", "sh");
    let [shown] = blocks(GUIDE, "Check the result", "text");
    let verify = verify.replace("proxy db 5432", "shop_traefik shop_redis 6379");
    assert_eq!(sh(&verify).stdout, shown);
    let client = "$(docker ps --format '{{.Names}}' -f name=shop_traefik)";
    let trace = sh(&format!("weft trace --verbose {client} redis:6379"));
    assert!(trace.stdout.contains("policy `shop` isolates"), "{trace:?}");

    // A replacement task is covered by the same rules.
    sh("docker service update --quiet --force shop_redis").done();
    swarm.serves(2).await;
    assert_eq!(reaches_redis(), ([false; 3], false));
}
