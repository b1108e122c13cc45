//! One plan on one cluster. After each step, the clients and doctor must agree with the model.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::Instant;

use weft_agent_client::views::{Code, Finding, Findings};
use weft_api::control::CheckStatus;
use weft_tests::testbed::{Host, Ran};

use super::cluster::{Cluster, until};
use super::containers::{self, Container};
use super::model::Model;
use super::plan::{Plan, ServiceId, Step};
use super::watch::Watch;
use super::{Outcome, clients, ensure};

/// The checks that rightly report an overloaded test machine.
const LOAD_CHECKS: [&str; 2] = ["clock", "probes"];
const VIOLATIONS_SHOWN: usize = 12;
/// Two projects make this many attempts in about ten seconds.
const LATE_ATTEMPTS: usize = 300;

pub(super) struct Trial {
    pub(super) model: Model,
    pub(super) watch: Watch,
    /// The network and the current step, for messages.
    pub(super) progress: String,
    /// The IDs of the containers that a Swarm must replace.
    pub(super) outdated: BTreeSet<String>,
    /// The virtual IPs that the projects have resolved, which must not change.
    pub(super) virtual_ips: BTreeMap<ServiceId, IpAddr>,
    /// How often an engine has deleted the image of running containers.
    pub(super) deleted_images: usize,
    pub(super) cluster: Cluster,
}

impl Trial {
    pub(super) fn new(cluster: Cluster, plan: Plan) -> Self {
        Self {
            watch: Watch::new(cluster.docker.testbed.path(&plan.network)),
            progress: format!("{:?} {}, deployment", plan.mode, plan.network),
            model: Model::new(plan),
            outdated: BTreeSet::new(),
            virtual_ips: BTreeMap::new(),
            deleted_images: 0,
            cluster,
        }
    }

    /// Deploys a plan on new hosts, in a network with the default options.
    pub(super) fn start(plan: Plan) -> Self {
        let mut trial = Self::new(Cluster::create(plan.mode), plan);
        trial.create_network(&[]);
        trial.deploy_all();
        trial
    }

    pub(super) fn run(&mut self, steps: &[Step]) {
        for &step in steps {
            let (plan, start) = (&self.model.plan, Instant::now());
            self.progress = format!("{:?} {}, {step:?}", plan.mode, plan.network);
            self.perform(step);
            self.settle();
            eprintln!("{}: {:.1?}", self.progress, start.elapsed());
        }
    }

    /// Waits until the clients agree with the model, and doctor is silent if it has to be.
    pub(super) fn settle(&mut self) {
        let progress = self.progress.clone();
        until(&progress, &mut || {
            self.judge_attempts();
            self.clients_agree()
        });
        self.watch.settle(&self.model);
        if self.model.everything_runs() && !self.model.shares_names {
            until(&progress, &mut || {
                let problems = Vec::from_iter(self.problems()?.into_iter().map(|it| it.detail));
                ensure(problems.is_empty(), || format!("doctor reports {problems:?}"))
            });
        }
        self.judge_attempts();
    }

    /// Switches the network to the mode `project` or `shared`.
    pub(super) fn switch_names(&mut self, mode: &str) {
        self.progress = format!("the switch to `{mode}`");
        self.model.shares_names = mode == "shared";
        self.watch.share_names();
        self.virtual_ips.clear();
        self.weft(&format!("network names {} {mode}", self.model.plan.network)).done();
        self.settle();
    }

    /// Waits for further attempts that have to succeed, to detect a change's late effects.
    pub(super) fn await_attempts(&mut self) {
        self.judge_attempts();
        let awaited = self.watch.judged[1] + LATE_ATTEMPTS;
        until(&self.progress.clone(), &mut || {
            self.judge_attempts();
            ensure(self.watch.judged[1] >= awaited, || "the clients make no attempts".to_owned())
        });
    }

    fn judge_attempts(&mut self) {
        let violations = self.watch.violations(&self.model.plan);
        let shown = violations[..violations.len().min(VIOLATIONS_SHOWN)].join("\n");
        assert!(
            violations.is_empty(),
            "{}: {} attempts:\n{shown}",
            self.progress,
            violations.len()
        );
    }

    fn clients_agree(&mut self) -> Outcome {
        let (model, containers) = (&self.model, &self.try_containers()?);
        let views = thread::scope(|scope| {
            let spawn = |own| scope.spawn(move || clients::check(model, own, containers));
            let threads = Vec::from_iter(containers.iter().map(spawn));
            Vec::from_iter(threads.into_iter().map(|it| it.join().expect("a client")))
        });
        let differences = Vec::from_iter(views.iter().filter_map(|it| it.clone().err()));
        ensure(differences.is_empty(), || differences.join("\n"))?;
        self.published_ports_agree()?;
        for (id, address) in views.into_iter().flatten().flatten() {
            let first = *self.virtual_ips.entry(id).or_insert(address);
            let name = model.plan.qualified_name(id);
            assert_eq!(address, first, "{}: the virtual IP of {name} has changed", self.progress);
        }
        Ok(())
    }

    fn published_ports_agree(&self) -> Outcome {
        let plan = &self.model.plan;
        let mut ports = BTreeMap::<u16, Vec<ServiceId>>::new();
        for id in plan.ids() {
            if let Some((port, _)) = plan.published(id) {
                ports.entry(port).or_default().push(id);
            }
        }
        for (port, services) in ports {
            for host in self.model.live_hosts() {
                let to = SocketAddr::new(self.cluster.host(host).address(), port);
                clients::reaches(
                    &self.cluster.outside.namespace,
                    to,
                    &self.model.servers(&services),
                )?;
            }
        }
        Ok(())
    }

    fn try_containers(&self) -> Outcome<Vec<Container>> {
        containers::running(&self.cluster, &self.model, &self.outdated)
    }

    /// The running containers of a settled trial.
    pub(super) fn containers(&self) -> Vec<Container> {
        self.try_containers().unwrap_or_else(|error| panic!("{}: {error}", self.progress))
    }

    /// A running container of a service, or the proxy.
    pub(super) fn container(&self, service: Option<ServiceId>) -> Container {
        self.containers().into_iter().find(|it| it.service == service).expect("a container")
    }

    /// The first host with power.
    pub(super) fn host(&self) -> &Host {
        self.cluster.host(self.model.live_hosts()[0])
    }

    pub(super) fn weft(&self, line: &str) -> Ran {
        self.host().weft(&Vec::from_iter(line.split(' ')))
    }

    /// The warnings and failures of `weft doctor --cluster`.
    pub(super) fn problems(&self) -> Outcome<Vec<Finding>> {
        let ran = self.weft("doctor --cluster --json");
        let Findings { checks } = serde_json::from_str(&ran.stdout).map_err(|_| ran.stderr)?;
        let mut problems = Vec::from_iter(checks.into_iter().map(|shared| shared.finding));
        problems.retain(|it| it.status != CheckStatus::Ok && !LOAD_CHECKS.contains(&&*it.check));
        // Where the tests run in a sandbox, an agent cannot inspect the mount namespace of PID 1.
        problems.retain(|it| !it.is_any(&[Code::MountsUnknown]));
        // The policy of the shared network does not apply to a private one.
        if self.model.plan.projects.iter().any(|project| project.private.is_some()) {
            problems.retain(|it| !it.is_any(&[Code::PolicyForeignNetwork]));
        }
        Ok(problems)
    }

    /// Waits until one of doctor's problems has all of these words in its detail or its hint.
    pub(super) fn doctor_reports(&self, words: &[&str]) {
        until(&format!("{}: doctor does not report {words:?}", self.progress), &mut || {
            let problems = self.problems()?;
            let has_words = |it: &Finding| {
                let text = format!("{} {}", it.detail, it.hint.as_deref().unwrap_or_default());
                words.iter().all(|word| text.contains(word))
            };
            ensure(problems.iter().any(has_words), || format!("{problems:?}"))
        });
    }
}
