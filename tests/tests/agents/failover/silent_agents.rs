//! The backends of hosts whose agents are down, and whose kernels still answer probes.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::failover::{Fault, OUTSIDE, PORT, PUBLISHED, Scenario, VICTIM};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{Host, PATIENCE, Testbed, eventually};

use super::{ALL, SURVIVORS};

/// Long enough for gossip to miss the agent, and well below the 10 s that a restart may take.
const DOWNTIME: Duration = Duration::from_secs(4);

/// Adds addresses to the outside machine, which a sticky port treats as separate clients.
fn add_clients(scenario: &Scenario) -> Vec<Ipv4Addr> {
    let sources = Vec::from_iter((100..116).map(|last| Ipv4Addr::new(198, 18, 7, last)));
    for source in &sources {
        let add = ["address", "add", &format!("{source}/32"), "dev", "eth0"];
        scenario.testbed.hosts[OUTSIDE].run("ip", &add);
    }
    sources
}

/// Returns the backend that each client reaches through the published port.
fn backends_of(scenario: &Scenario, sources: &[Ipv4Addr]) -> std::io::Result<Vec<String>> {
    let hosts = &scenario.testbed.hosts;
    let backend = |source: &Ipv4Addr| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((*source, 0)).into())?;
        socket.connect_timeout(&SocketAddr::new(hosts[0].address(), PUBLISHED).into(), PATIENCE)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        Ok(reporter::report_of(&socket.into())?.server)
    };
    run_in(&hosts[OUTSIDE].namespace, || sources.iter().map(backend).collect())
        .expect("a namespace")
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_silent_agents_backend_is_only_a_fallback_and_stays_in_tasks() {
        let mut scenario = Scenario::new().await;
        scenario.stop_agent_until_it_has_failed(VICTIM).await;
        scenario.reaches_and_lists(&SURVIVORS, &ALL).await;
        scenario.testbed.hosts[0].kill();
        scenario.testbed.hosts[0].start(&[]);
        scenario.testbed.hosts[0].answers().await;
        scenario.reaches_and_lists(&SURVIVORS, &ALL).await;
        scenario.inject(Fault::BlackHole);
        scenario.reaches(&SURVIVORS).await;
        scenario.testbed.cut(&[]);
        for host in SURVIVORS {
            scenario.backends[host].server = None;
        }
        // A failed port check does not remove a container from `tasks.web`.
        scenario.reaches_and_lists(&[VICTIM], &ALL).await;
        for host in SURVIVORS {
            let backend = &mut scenario.backends[host];
            let server = Reporter::start(backend.sandbox.namespace(), &host.to_string(), PORT);
            backend.server = Some(server);
        }
        scenario.testbed.hosts[0].weft(&["forget", "h3", "--force"]).done();
        scenario.reaches(&SURVIVORS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_backends_stay_in_use_while_most_or_all_agents_are_down() {
        let mut scenario = Scenario::new().await;
        scenario.stop_agent_until_it_has_failed(VICTIM).await;
        scenario.stop_agent_until_it_has_failed(1).await;
        scenario.reaches(&ALL).await;
        scenario.testbed.hosts[0].kill();
        scenario.reaches(&ALL).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_agents_restart_moves_no_sticky_client() {
        let mut scenario = Scenario::on(Testbed::cluster(3).await, "", "--sticky").await;
        let sources = add_clients(&scenario);
        // The port can open before it has all backends, so wait for two equal rounds.
        let before = eventually("the sticky clients have their backends", async || {
            let first = backends_of(&scenario, &sources).ok()?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            (backends_of(&scenario, &sources).ok()? == first).then_some(first)
        })
        .await;
        let stay = async |scenario: &Scenario| {
            let end = Instant::now() + DOWNTIME;
            while Instant::now() < end {
                assert_eq!(backends_of(scenario, &sources).unwrap(), before);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        for (host, stop) in
            [(VICTIM, Host::stop as fn(&mut Host)), (1, Host::kill), (0, Host::kill)]
        {
            stop(&mut scenario.testbed.hosts[host]);
            stay(&scenario).await;
            scenario.testbed.hosts[host].start(&[]);
            stay(&scenario).await;
            scenario.testbed.settled().await;
        }
    }
}
