//! Runs one step, and compares the clients with the model before, during and after the fault.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use tokio::time::{sleep, sleep_until};
use weft_tests::failover::engines::{
    Backend, CLIENT_HOST, Cluster, Deployment, ENGINE_TIMEOUT, Fault, HOSTS, Request, Traffic,
};
use weft_tests::testbed::{PATIENCE, eventually_within};

use super::clients::{self, Assignment, responder};
use super::model::{self, HEALTHY, HOST_LOST, RESTART, Ranking, Scope, Server, UDP_GRACE};
use super::plan::Step;
use super::report::{self, Report};
use super::sessions::{self, Flows, Reaction, Session};
use super::{Verdict, ensure, listings};

/// A younger request may still be in flight.
const IN_FLIGHT: Duration = Duration::from_millis(500);
/// The time that a busy agent may need to apply a decision.
const DATA_PATH_DELAY: Duration = Duration::from_millis(1500);
/// A new agent resets no connections for 10 s.
const AGENT_WARM_UP: Duration = Duration::from_secs(12);
/// A kernel sends a reset without scheduling a process, so load does not delay it. This timeout
/// ends before the fourth retransmission, which would hide a published port that drops resets.
const RESET_TIMEOUT: Duration = Duration::from_millis(2500);
/// A report covers releases that never agree with the model, so it waits less.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);

struct Trial<'a> {
    step: &'a Step,
    cluster: &'a mut Cluster,
    deployment: Deployment,
    traffic: Traffic,
}

pub(super) async fn run(cluster: &mut Cluster, step: &Step) -> Report {
    let (begin, mut report) = (Instant::now(), Report::new(step));
    let deployment = cluster.deploy(&step.service).await;
    let traffic = Traffic::start(&deployment);
    let mut trial = Trial { step, cluster, deployment, traffic };
    trial.run(&mut report).await;
    drop(trial.traffic);
    trial.cluster.remove(&trial.deployment).await;
    report.cells.push(format!("took {} s", begin.elapsed().as_secs()));
    report
}

/// Waits for the effect of a fault.
async fn until<T>(attempt: impl Fn() -> Verdict<T>) -> Verdict<T> {
    within(if report::file().is_some() { REPORT_TIMEOUT } else { PATIENCE }, attempt).await
}

/// Returns the first success, or the last difference.
async fn within<T>(timeout: Duration, attempt: impl Fn() -> Verdict<T>) -> Verdict<T> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < timeout => sleep(Duration::from_millis(250)).await,
            verdict => return verdict,
        }
    }
}

impl Trial<'_> {
    async fn run(&mut self, report: &mut Report) {
        let step = self.step;
        let before =
            Ranking(self.deployment.backends.iter().map(|it| (it.clone(), HEALTHY)).collect());
        let mut sticky = self.await_clients(&before).await;
        report.check(until(|| self.names_and_listing_follow(&before)).await);
        if step.service.is_sticky {
            // The port can get its last backend later than the virtual IP, which moves clients.
            sticky = self.await_clients(&before).await;
        }
        let mut connections = sessions::open_tcp(&self.deployment);
        // A flow with one request expires after 30 s by default, and a Swarm can take that long.
        let timeout = "net.netfilter.nf_conntrack_udp_timeout=3600";
        self.cluster.docker.testbed.hosts[CLIENT_HOST].run("sysctl", &["-qw", timeout]);
        let idle_flows = sessions::open_udp(&self.deployment);
        let flows = Flows::start(sessions::open_udp(&self.deployment));
        sleep_until((self.cluster.started + AGENT_WARM_UP).into()).await;

        let outage = self.cluster.inject(step.fault, &self.deployment);
        let start = outage.start;
        let look = async || self.ranking_during_fault();
        let ranking = eventually_within(ENGINE_TIMEOUT, "Docker reacts to the fault", look).await;
        let detected = start + step.detection_time();
        sleep_until(detected.into()).await;
        report.check(until(|| self.clients_follow(&ranking, detected)).await);
        report.check(until(|| self.names_and_listing_follow(&ranking)).await);
        let idle_flows = Flows::start(idle_flows);
        report.check(until(|| flows.follow(&ranking).and(idle_flows.follow(&ranking))).await);
        if step.takes_node_down() && !step.stops_kernel() {
            report.check(self.doctor_reports(Some(self.target().host)).await);
        }
        self.check_history(&ranking, &sticky, start, report).await;
        self.check_flows(&flows, start, report);
        self.check_connections(&connections, &ranking, start, report).await;
        if ranking.selected().iter().all(|(_, it)| it.server == Server::Hangs)
            && ranking.selects(&self.target().id)
        {
            connections.extend(
                report.check(sessions::open_waiting(&self.deployment)).into_iter().flatten(),
            );
        }
        drop((flows, idle_flows));

        let is_lost = step.stops_kernel() && start.elapsed() > HOST_LOST - PATIENCE / 8;
        self.cluster.heal(outage, &self.deployment).await;
        // A manager that returns can mark its workers as down, and replace all their tasks.
        if step.stops_manager() {
            return;
        }
        if !step.keeps_servers() || is_lost {
            connections.retain(|connection| !self.is_affected(&connection.backend));
        }
        self.check_recovery(&connections, &sticky, report).await;
    }

    async fn await_clients(&self, ranking: &Ranking) -> Assignment {
        let since = Instant::now();
        let verdict = within(PATIENCE, || self.clients_follow(ranking, since)).await;
        verdict.unwrap_or_else(|difference| panic!("before {:?}: {difference}", self.step))
    }

    fn target(&self) -> &Backend {
        &self.deployment.backends[0]
    }

    fn affected(&self) -> Vec<&Backend> {
        let is_affected = |backend: &&Backend| match model::scope(self.step.fault) {
            Scope::Host => backend.host == self.target().host,
            Scope::Container => *backend == self.target(),
        };
        self.deployment.backends.iter().filter(is_affected).collect()
    }

    fn is_affected(&self, id: &str) -> bool {
        self.affected().iter().any(|backend| backend.id == id)
    }

    /// Returns the ranking once Docker has done its part, such as replacing tasks.
    fn ranking_during_fault(&self) -> Option<Ranking> {
        let (step, affected, host) = (self.step, self.affected(), self.target().host);
        let mut ranking =
            Vec::from_iter(affected.iter().map(|it| ((*it).clone(), step.condition())));
        for host in (0..HOSTS).filter(|it| *it != host || !step.stops_engine()) {
            let own = self.cluster.backends_on(host, &self.deployment.name)?.into_iter();
            ranking.extend(own.filter(|it| !self.is_affected(&it.id)).map(|it| (it, HEALTHY)));
        }
        let replacements = if step.replaces_tasks() { affected.len() } else { 0 };
        let is_complete = ranking.len() == self.deployment.backends.len() + replacements;
        (is_complete && (!step.takes_node_down() || self.cluster.is_down(host)))
            .then_some(Ranking(ranking))
    }

    fn requests_since(&self, since: Instant) -> Vec<Request> {
        self.traffic.requests(since..Instant::now() - IN_FLIGHT)
    }

    fn clients_follow(&self, ranking: &Ranking, since: Instant) -> Verdict<Assignment> {
        clients::follow(&self.requests_since(since), ranking, self.step)
    }

    fn names_and_listing_follow(&self, ranking: &Ranking) -> Verdict {
        clients::resolve(self.cluster, &self.deployment, ranking, self.step)?;
        let service = listings::service(self.cluster, &self.deployment);
        service.map_or(Ok(()), |service| listings::shows(&service, self.cluster, ranking))
    }

    async fn doctor_reports(&self, down: Option<usize>) -> Verdict {
        // A release that lists no ranks does not have this check either.
        if listings::service(self.cluster, &self.deployment).is_none() {
            return Ok(());
        }
        until(|| listings::doctor_reports(self.cluster, down)).await
    }

    /// Checks the requests from the start of the fault until now.
    async fn check_history(
        &self,
        ranking: &Ranking,
        sticky: &Assignment,
        start: Instant,
        report: &mut Report,
    ) {
        let (step, end) = (self.step, Instant::now() - IN_FLIGHT);
        let requests = || self.traffic.requests(start..end);
        report.check(
            until(|| clients::lose_no_more_than_necessary(&requests(), ranking, step)).await,
        );
        let is_unchanged = ranking.selected().len() == self.deployment.backends.len()
            && self.deployment.backends.iter().all(|backend| ranking.selects(&backend.id));
        if is_unchanged && !ranking.uses(Server::Exited) {
            report.check(clients::stay(&requests(), sticky));
        }
        if step.stops_agent_only() {
            report.check(clients::stay(&self.traffic.requests(start..start + RESTART), sticky));
            let later = self.traffic.requests(start + RESTART..end);
            let is_used = later.iter().filter_map(responder).any(|id| self.is_affected(id));
            report.check(ensure(is_used, || "an agent's restart would change ranks".to_owned()));
        }
        let affected = Vec::from_iter(self.affected().into_iter().map(|it| it.id.as_str()));
        report.add_requests(&requests(), start, &affected);
        let tasks = self.cluster.resolve(&format!("tasks.{}", self.deployment.name));
        let is_listed = tasks.is_some_and(|tasks| tasks.contains(&self.target().address));
        report.cells.push(format!("`tasks` {} it", if is_listed { "lists" } else { "omits" }));
    }

    fn check_flows(&self, flows: &Flows, start: Instant, report: &mut Report) {
        let step = self.step;
        let may_work = step.condition().rank.is_some() && step.fault != Fault::ContainerStopping;
        // A backend loses its rank after its last new request, unless it remains the last resort.
        let requests = self.requests_since(start);
        let last = requests.iter().rfind(|it| responder(it) == Some(&self.target().id));
        let last = last.filter(|_| self.deployment.backends.len() > 1);
        let demoted = last.map_or(start, |request| start.max(request.start - DATA_PATH_DELAY));
        let mut cell = Vec::new();
        for (route, moved) in flows.moves(&self.target().id) {
            let after = moved.map(|at| at.saturating_duration_since(start));
            let is_early = may_work && moved.is_some_and(|at| at < demoted + UDP_GRACE);
            report.check(ensure(!is_early, || format!("{route:?}: a flow moved after {after:?}")));
            let moved = after.map_or("stays".to_owned(), |after| format!("moves at {after:.1?}"));
            cell.push(format!("{route:?} {moved}"));
        }
        report.cells.push(cell.join(", "));
    }

    /// Sends the first segment since the fault on each idle connection.
    async fn check_connections(
        &self,
        connections: &[Session<TcpStream>],
        ranking: &Ranking,
        start: Instant,
        report: &mut Report,
    ) {
        let awaits_loss = self.step.fault == Fault::KernelGone;
        if awaits_loss {
            sleep_until((start + HOST_LOST).into()).await;
        }
        let mut cell = Vec::new();
        for connection in connections {
            let (expected, timeout) = match ranking.condition(&connection.backend).server {
                Server::Responds => (Reaction::Data, PATIENCE),
                Server::Exited => (Reaction::Reset, RESET_TIMEOUT),
                Server::Unreachable if awaits_loss => (Reaction::Reset, PATIENCE),
                Server::Hangs | Server::Unreachable => (Reaction::Nothing, IN_FLIGHT),
            };
            let (Session { route, backend, .. }, found) = (connection, connection.send(timeout));
            // On a busy machine, a frozen host can stay frozen until it counts as lost.
            let is_lost = self.step.stops_kernel() && start.elapsed() > HOST_LOST - IN_FLIGHT;
            let is_right = found == expected || (is_lost && expected == Reaction::Nothing);
            report.check(ensure(is_right, || {
                format!(
                    "{route:?}: an idle connection to {backend} got {found:?}, not {expected:?}"
                )
            }));
            if *backend == self.target().id {
                cell.push(format!("{route:?} {found:?} at {} s", start.elapsed().as_secs()));
            }
        }
        report.cells.push(cell.join(", "));
    }

    async fn check_recovery(
        &self,
        connections: &[Session<TcpStream>],
        sticky: &Assignment,
        report: &mut Report,
    ) {
        let (step, name) = (self.step, &self.deployment.name);
        let backends = eventually_within(ENGINE_TIMEOUT, "outdated tasks stop", async || {
            let all = self.cluster.await_backends(name, self.deployment.backends.len()).await;
            let is_outdated = |it: &Backend| step.takes_node_down() && self.is_affected(&it.id);
            Some(all).filter(|all| !all.iter().any(is_outdated))
        })
        .await;
        let after = Ranking(backends.iter().map(|it| (it.clone(), HEALTHY)).collect());
        let since = Instant::now();
        let is_same = backends.iter().all(|backend| self.deployment.backends.contains(backend));
        let recovers = || {
            let found = self.clients_follow(&after, since)?;
            let has_returned = !is_same || !step.keeps_servers() || found == *sticky;
            ensure(has_returned, || format!("sticky clients have {found:?}, not {sticky:?}"))?;
            self.names_and_listing_follow(&after)
        };
        let recovered = within(PATIENCE, recovers).await;
        report.check(recovered.map_err(|it| format!("after the repair: {it}")));
        if step.takes_node_down() {
            report.check(self.doctor_reports(None).await);
        }
        for connection in connections.iter().filter(|it| after.selects(&it.backend)) {
            let (Session { route, backend, .. }, found) = (connection, connection.send(PATIENCE));
            report.check(ensure(found == Reaction::Data, || {
                format!("{route:?}: after the repair, a connection to {backend} got {found:?}")
            }));
        }
    }
}
