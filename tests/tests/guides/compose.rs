//! The Compose guide and the guides that use its shop, with
//! nginx, gunicorn, PostgreSQL, Redis and SSH.

use weft_tests::testbed::{Machines, eventually};

use crate::page::{blocks, create_cluster};
use crate::shell::{run, run_check, save};
use crate::ssh;

const GUIDE: &str = "docs/guides/compose.md";
const WORKSTATION_GUIDE: &str = "docs/guides/workstation.md";
const IMAGES: &str = include_str!("shop.sh");
const H1: usize = 0;
const H2: usize = 1;
const WORKSTATION: usize = 2;
/// Starts more clients than one replica has workers, so that connections wait in its accept queue.
const START_CLIENTS: &str = r#"for host in h1 h2 h1 h2 h1 h2; do
    for _ in $(seq 10000); do
        [ ! -e stop ] || break
        curl -s -m 20 -o /dev/null -w '%{http_code}\n' http://$host/ || true
    done >>statuses 2>&1 &
done"#;

/// Two hosts that run the shop, and a workstation.
struct Shop(Machines);

impl Shop {
    /// Follows the guide until the first order.
    async fn deploy() -> Self {
        let machines = Machines::boot_with_agents(3, "28").await;
        machines.sh(WORKSTATION, "systemctl stop docker").done();
        ssh::connect(&machines, 3);
        for host in [H1, H2] {
            machines.sh(host, IMAGES).done();
        }
        create_cluster(&machines);

        let shop = Self(machines);
        shop.follow::<1>("Create the project");
        for (language, name) in [
            ("yaml", "compose.yml"),
            ("nginx", "nginx/default.conf"),
            ("python", "app/app.py"),
            ("dockerfile", "app/Dockerfile"),
        ] {
            let [text] = blocks(GUIDE, "Create the project", language);
            save(&shop.0, H1, &format!("/srv/shop/{name}"), &text);
        }
        shop.follow::<2>("Copy the image and the files");
        let [start, table, order] = blocks(GUIDE, "Start the project", "sh");
        let [_, ordered] = blocks(GUIDE, "Start the project", "text");
        shop.run(&start);
        shop.run(&table);
        assert_eq!(run(&shop.0, WORKSTATION, &order), ordered);
        shop
    }

    /// Runs a script in the project's directory on `h1`.
    fn run(&self, script: &str) -> String {
        run(&self.0, H1, &format!("cd /srv/shop\n{script}"))
    }

    /// Runs all commands of a section, and returns the output of each block.
    fn follow<const N: usize>(&self, heading: &str) -> [String; N] {
        blocks(GUIDE, heading, "sh").map(|block| self.run(&block))
    }

    fn assert_placement(&self, expected: [&str; 2]) {
        let list = "cd /srv/shop; docker compose ps --all --services | sort | xargs";
        assert_eq!([H1, H2].map(|host| self.0.sh(host, list).line()), expected);
    }

    /// Waits until ten requests in a row to each host return the order.
    async fn serves(&self, word: &str) {
        let requests = "for _ in $(seq 10); do curl -s -m 5 http://h1/ http://h2/; done";
        let count = || self.0.sh(WORKSTATION, requests).stdout.matches(word).count();
        eventually("the shop has its order", async || (count() == 20).then_some(())).await;
    }

    async fn await_doctor(&self, what: &str, is_expected: impl Fn(&str) -> bool) {
        let report = || self.0.sh(H1, "weft doctor --cluster").stdout;
        eventually(what, async || is_expected(&report()).then_some(())).await;
    }

    async fn update_under_load(&self) {
        let [build, replace, reload] = blocks(GUIDE, "Update the application", "sh");
        self.run("sed -i 's/orders: /Orders: /' app/app.py");
        self.run(&build);
        self.0.sh(WORKSTATION, START_CLIENTS).done();
        self.run(&replace);
        self.run(&reload);
        let statuses = self.0.sh(WORKSTATION, "touch stop; cat statuses").stdout;
        let failed = Vec::from_iter(statuses.lines().filter(|status| *status != "200"));
        eprintln!("update: {} of {} requests failed", failed.len(), statuses.lines().count());
        assert!(!statuses.is_empty() && failed.is_empty(), "{failed:?}");
        self.serves("Orders: 1,").await;
    }

    async fn report_an_outage(&self) {
        let [enable, stop, report, start] = blocks(GUIDE, "Get alerts", "sh");
        let [shown] = blocks(GUIDE, "Get alerts", "text");
        let metric = shown.lines().last().expect("the metric");
        self.run(&enable);
        self.run(&stop);
        let is_reported = async || {
            let printed = self.0.sh(H1, &report);
            (printed.code == 0 && printed.stdout.contains("warn  service")).then_some(())
        };
        eventually("the outage is reported", is_reported).await;
        assert_eq!(self.run(&report).lines().last(), Some(metric));
        self.run(&start);
        self.serves("Orders: 1,").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shop_is_updated_without_a_failed_request_and_its_database_moves() {
    let shop = Shop::deploy().await;
    shop.assert_placement(["app db proxy", "app cache proxy"]);

    let [_, listed] = shop.follow("Schedule the backup");
    assert!(listed.ends_with(".sql\n"), "{listed}");
    let job = r#"rm /var/backups/shop/*; sh -c "$(cut -d' ' -f7- /etc/cron.d/shop)""#;
    run(&shop.0, H2, &format!("{job}; grep 'COPY public.orders' /var/backups/shop/*"));

    shop.update_under_load().await;

    // Doctor names a second cache, and the guide's command removes it.
    let has_standby = |report: &str| report.contains("get no clients");
    shop.run("docker compose up -d cache");
    shop.await_doctor("doctor reports the second cache", has_standby).await;
    shop.follow::<1>("Remove a misplaced container");
    shop.await_doctor("the warning ends", |report| !has_standby(report)).await;

    shop.follow::<3>("Move the database");
    shop.serves("Orders: 1,").await;
    shop.assert_placement(["app proxy", "app cache db proxy"]);
    shop.run("docker volume rm shop_data");

    shop.report_an_outage().await;
    let [check] = blocks(GUIDE, "Check the result", "sh");
    shop.await_doctor("the outage ends", |report| !report.contains("service")).await;
    assert!(run_check(&shop.0, H1, &check).starts_with("Orders: 1,"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workstation_reaches_the_database_on_another_host_through_ssh() {
    let shop = Shop::deploy().await;
    shop.follow::<3>("Move the database");
    shop.serves("orders: 1,").await;
    let on_workstation = |script: &str| run(&shop.0, WORKSTATION, script);
    on_workstation("ln -s /var/cache/weft/runtimes/shop/bin/psql /usr/bin");

    let [expose] = blocks(WORKSTATION_GUIDE, "Expose the network to one host", "sh");
    let [open] = blocks(WORKSTATION_GUIDE, "Open the tunnel", "sh");
    let [query, trace] = blocks(WORKSTATION_GUIDE, "Check the connection", "sh");
    let [orders] = blocks(WORKSTATION_GUIDE, "Check the connection", "text");
    let [close] = blocks(WORKSTATION_GUIDE, "Close the tunnel", "sh");
    on_workstation(&expose);
    // The background process would keep the test's pipes open.
    on_workstation(&format!("{{ {open} }} >tunnel.log 2>&1 || ! cat tunnel.log"));
    assert_eq!(on_workstation(&query), orders);
    assert!(on_workstation(&trace).starts_with("OK"));
    let (lookup, _) = open.split_once('\n').expect("two commands");
    let address = on_workstation(&format!("{lookup}; echo $address"));
    let services = shop.0.sh(H1, "weft service ls").stdout;
    assert!(
        services.split_whitespace().any(|word| word == address.trim()),
        "{address}: {services}"
    );

    let rule = "{from: host, to: service:db, ports: 5432}";
    let policy = format!("network: shop\nisolate: {{ingress: all}}\nallow: [{rule}]\n");
    save(&shop.0, H1, "db.yml", &policy);
    run(&shop.0, H1, "weft policy apply db.yml");
    assert_eq!(on_workstation(&query), orders);

    on_workstation(&close);
    assert_ne!(shop.0.sh(WORKSTATION, &query).code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shop_is_traced_and_then_protected_by_a_learned_policy() {
    const TRACE: &str = "docs/guides/trace.md";
    const POLICIES: &str = "docs/guides/policies.md";
    let shop = Shop::deploy().await;
    let [traces] = blocks(TRACE, "Trace a connectivity problem", "sh");
    let verdicts = shop.run(&traces);
    let verdicts = Vec::from_iter(verdicts.lines().filter_map(|line| line.split(':').next()));
    assert_eq!(verdicts, ["OK", "OK", "UNKNOWN"]);
    let [wrong_port] = blocks(TRACE, "Read the output", "sh");
    let traced = shop.run(&format!("! {} 2>&1", wrong_port.trim()));
    assert!(traced.starts_with("FAILED") && traced.contains("nothing listens"), "{traced}");

    let [audit, flows] = blocks(POLICIES, "Audit", "sh");
    let [_, backup] = blocks(GUIDE, "Schedule the backup", "sh");
    shop.run(&audit);
    shop.serves("orders: 1,").await;
    shop.run(&backup);
    shop.run(&flows);
    let ([learn], [learned]) = (blocks(POLICIES, "Learn", "sh"), blocks(POLICIES, "Learn", "yaml"));
    let file = shop.run(&format!("{learn}cat shop.yml"));
    let [enforce] = blocks(POLICIES, "Enforce", "sh");
    shop.run(&enforce);
    shop.serves("orders: 1,").await;
    shop.run(&backup);
    let [check] = blocks(POLICIES, "Check the result", "sh");
    let [denied] = blocks(POLICIES, "Check the result", "text");
    assert_eq!(shop.0.sh(H1, &check).stdout, denied);
    assert_eq!(file, learned);
}
