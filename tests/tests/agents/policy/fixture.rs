//! Two hosts, with the clients `web` and `intruder` on the first and `db` on the second.

use std::process::Command;
use std::time::Duration;

use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::policy::{Labelled, Sink, send};
use weft_tests::testbed::{Host, Ran, Testbed, knows};

pub(super) const PORT: u16 = 5432;
pub(super) const PAUSE: Duration = Duration::from_millis(2);
pub(super) const POLICY: &str = "\
network: blue
isolate: {ingress: name:db}
allow: [{from: label:role=web, to: name:db, ports: [5432, 5432/udp]}]
";

pub(super) struct Fixture {
    pub(super) web: Labelled,
    pub(super) intruder: Labelled,
    pub(super) db: Labelled,
    pub(super) testbed: Testbed,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        Self::on(Testbed::cluster(2).await, 1).await
    }

    /// All containers reach each other when this returns.
    pub(super) async fn on(testbed: Testbed, db_host: usize) -> Self {
        weft(&testbed.hosts[0], "network create blue --subnet 10.96.0.0/24 --subnet fd96::/64")
            .done();
        knows(&testbed.hosts[1].client, "blue").await;
        let web = testbed.container(0, "web", "blue -o weft.label.role=web");
        let intruder = testbed.container(0, "intruder", "blue");
        let db = testbed.container(db_host, "db", "blue");
        for client in [&web, &intruder] {
            client.sandbox.reaches(&db.addresses).await;
        }
        Self { web, intruder, db, testbed }
    }

    pub(super) fn host(&self) -> &Host {
        &self.testbed.hosts[0]
    }

    /// Returns the texts that have reached `db` before a new datagram of `web`, except its own.
    pub(super) async fn leaks(&self, sink: &mut Sink) -> Vec<String> {
        let before = sink.count("web");
        send(self.web.namespace(), self.db.at(PORT), &format!("web marker {before}"));
        sink.receives("web", before + 1).await;
        sink.received().iter().filter(|text| !text.starts_with("web")).cloned().collect()
    }
}

pub(super) fn weft(host: &Host, command: &str) -> Ran {
    host.weft(&command.split_whitespace().collect::<Vec<_>>())
}

#[track_caller]
pub(super) fn sh(namespace: &Namespace, script: &str) -> String {
    let run = || Command::new("sh").args(["-ec", script]).output();
    let ran = run_in(namespace, run).expect("the namespace").expect("sh starts");
    assert!(ran.status.success(), "{script}: {ran:?}");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}
