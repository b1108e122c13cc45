//! "Move a Compose project to several hosts". Small web servers take the place of the images.

use weft_tests::testbed::{Machines, eventually};

use crate::page::blocks;
use crate::shell::{assert_silent_doctor, paste, save};

const GUIDE: &str = "docs/guides/compose.md";
const H1: usize = 0;
const H2: usize = 1;
const SERVED: &str = "weft service inspect app | grep '[12]/[12] healthy'";
/// The project before the move.
const ORIGINAL: &str = r#"services:
  db: {image: "postgres:17", volumes: ["data:/var/lib/postgresql/data"]}
  app: {image: shop-app, depends_on: [db]}
  proxy: {image: shop-proxy, depends_on: [app], ports: ["8080:80"]}
volumes:
  data:
"#;
/// The database serves its volume. The proxy resolves `app` only at its start, as nginx does.
const IMAGES: &str = r##"
image() {
    mkdir -p /image/www/cgi-bin
    printf '%s\n' 'trap exit TERM; cd /www/cgi-bin' "($2) & wait" >/image/start
    tar -C /image -c . | docker import --change 'CMD ["sh", "/start"]' - "$1"
}
forward='printf "#!/bin/sh\necho; wget -qO- $to" >index.cgi; chmod +x index.cgi; httpd -f -h /www'
resolve='ping -c1 -W1 app | sed -n "1s/.*(\(.*\)).*/\1/p" | grep .'
image postgres:17 'httpd -f -p 5432 -h /var/lib/postgresql/data'
image shop-app "to=db:5432/orders; $forward -p 8000"
image shop-proxy "to=\$($resolve):8000; $forward"
"##;

/// Waits until 20 requests in a row to a host's port return the database's content.
async fn serves_orders(machines: &Machines, host: usize) {
    let url = format!("http://{}:8080", machines.testbed.hosts[host].address());
    let request = format!("timeout 3 busybox wget -Y off -qO- {url}");
    let requests = format!("for _ in $(seq 20); do {request}; done");
    let serves =
        async || (machines.sh(1 - host, &requests).stdout == "42\n".repeat(20)).then_some(());
    eventually(&format!("{url} returns the orders"), serves).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_project_keeps_its_data_and_doctor_reports_a_second_database() {
    let machines = Machines::boot_with_agents(2, "28").await;
    for host in [H1, H2] {
        machines.sh(host, "systemctl daemon-reload; systemctl start weft").done();
        machines.sh(host, IMAGES).done();
    }
    let [cluster] = blocks("docs/guides/install.md", "Create the cluster", "sh");
    paste(&machines, H1, &cluster);
    save(&machines, H1, "compose.yml", ORIGINAL);
    let order = "docker compose exec -T db sh -c 'echo 42 >/var/lib/postgresql/data/orders'";
    paste(&machines, H1, &format!("docker compose up -d\n{order}"));
    serves_orders(&machines, H1).await;

    let [stop] = blocks(GUIDE, "Stop the project", "sh");
    paste(&machines, H1, &stop);
    let [file] = blocks(GUIDE, "Edit the file", "yaml");
    let [start] = blocks(GUIDE, "Start the project", "sh");
    for (host, profile, services) in [(H1, "h1", "app\ndb\n"), (H2, "h2", "app\nproxy\n")] {
        save(&machines, host, "compose.yml", &file);
        paste(&machines, host, &start.replace("h1", profile));
        assert_eq!(paste(&machines, host, "docker compose ps --services | sort"), services);
        let is_served = async || (machines.sh(host, SERVED).code == 0).then_some(());
        eventually("`app` has a backend", is_served).await;
    }
    for host in [H1, H2] {
        serves_orders(&machines, host).await;
    }
    let [doctor, remove] = blocks(GUIDE, "Check the result", "sh");
    assert_silent_doctor(&machines, H1, &doctor);

    // The proxy's address for `app` outlives the replica beside it.
    paste(&machines, H2, "docker compose rm --stop --force app");
    serves_orders(&machines, H2).await;

    let warns = || machines.sh(H1, &doctor).stdout.contains("get no clients");
    paste(&machines, H2, "docker compose up -d db");
    eventually("doctor reports the second database", async || warns().then_some(())).await;
    eprint!("{}", machines.sh(H1, &doctor).stdout);
    serves_orders(&machines, H2).await;
    paste(&machines, H2, &remove);
    eventually("the warning ends", async || (!warns()).then_some(())).await;
    serves_orders(&machines, H1).await;
}
