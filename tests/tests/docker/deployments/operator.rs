//! Carries out steps with the commands that an operator would run.

use std::fs;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use tokio::time::sleep;
use weft_tests::testbed::{COMPOSE_5, Host};

use super::cluster::{Cluster, ensure, succeeded};
use super::files;
use super::model::{BLOG, DB, Mode, SHOP, WEB};
use super::plan::{Change, Step};

impl Cluster {
    pub(super) async fn apply(&mut self, step: Step) {
        let replicas = self.until(async || self.replicas()).await;
        let before = self.model.clone();
        self.model.apply(step);
        self.start_traffic(step, &before, &replicas);
        // The namespaces must not stay open while their containers are removed.
        let containers: Vec<_> = replicas.into_iter().map(|one| (one.stack, one.id)).collect();
        if let Step::Redeploy(stack, _) | Step::Replace(stack) = step {
            self.removed.extend(containers.into_iter().filter(|c| c.0 == stack).map(|c| c.1));
        }
        if matches!(step, Step::SetPolicy(..) | Step::ToggleExposure(..)) {
            self.await_failure_detection().await;
        }
        match step {
            Step::Deploy(stack) => self.deploy(stack, &[WEB, DB]).await,
            Step::Remove(stack) => self.remove(stack).await,
            Step::Redeploy(stack, pause) => {
                self.remove(stack).await;
                sleep(Duration::from_millis(pause)).await;
                self.deploy(stack, &[WEB, DB]).await;
            }
            Step::Replace(stack) => {
                self.remove(stack).await;
                self.deploy(1 - stack, &[WEB, DB]).await;
            }
            Step::Update(stack, _, Change::Rename) => self.deploy(stack, &[WEB, DB]).await,
            Step::Update(stack, service, _) => self.deploy(stack, &[service]).await,
            Step::RollBack(stack) => {
                let (service, _) = before.stacks[stack].previous.as_ref().expect("an update");
                self.roll_back(stack, *service).await;
            }
            Step::AbortUpdate(stack, service, change, pause) => {
                self.model.apply(Step::Update(stack, service, change));
                if self.model.mode == Mode::Compose {
                    self.update_project(stack, self.model.live_hosts()[1]);
                } else {
                    self.deploy(stack, &[service]).await;
                }
                sleep(Duration::from_millis(pause)).await;
                self.model.apply(Step::RollBack(stack));
                self.roll_back(stack, service).await;
            }
            Step::SetPolicy(stack, _) => self.set_policy(stack),
            Step::ToggleExposure(stack, host) => self.set_exposure(stack, host),
            Step::Crash(stack, service) => self.crash(stack, service).await,
            Step::RestartAgent(host) => self.restart_agent(host, Host::stop).await,
            Step::KillAgent(host) => self.restart_agent(host, Host::kill).await,
            Step::RestartEngine(host) => {
                self.docker.engines[host].stop();
                self.start_engine(host).await;
            }
            Step::ChangeLeader => self.change_leader(before.only_manager).await,
            Step::Reboot(host) => self.reboot(host).await,
            Step::PowerOff(host) => self.power_off(host),
            Step::PowerOn => self.power_on(before.powered_off.expect("a host that is off")).await,
            Step::RemoveAll => {
                self.removed.clear();
                for stack in [SHOP, BLOG] {
                    let old = &before.stacks[stack];
                    if old.is_deployed {
                        self.remove(stack).await;
                    }
                    old.exposed.iter().for_each(|host| self.set_exposure(stack, *host));
                    if old.policy.is_some() {
                        self.set_policy(stack);
                    }
                    self.remove_external_network(stack).await;
                }
            }
        }
    }

    fn write(&self, name: &str, content: &Value) -> String {
        let path = self.docker.testbed.path(name);
        fs::write(&path, content.to_string()).expect("a file");
        path.display().to_string()
    }

    /// Repeats a Swarm command until it succeeds. With any driver, commands fail during an
    /// election, and while the manager's engine still has a removed network.
    pub(super) async fn command(&self, arguments: &[&str]) {
        self.until(async || succeeded(&self.manager().docker(arguments))).await;
    }

    async fn remove_external_network(&self, stack: usize) {
        let network = self.model.stacks[stack].network();
        let run = |verb| self.live_host().weft(&["network", verb, &network]);
        if self.model.external_stack == Some(stack) && run("inspect").code == 0 {
            self.until(async || succeeded(&run("rm"))).await;
        }
    }

    async fn deploy(&mut self, stack: usize, services: &[usize]) {
        if self.model.external_stack == Some(stack) {
            let network = self.model.stacks[stack].network();
            let mut create = vec!["network", "create", "--docker", &network];
            create.extend(self.model.is_encrypted.then_some("--encrypted"));
            let host = self.docker.testbed.hosts.iter().find(|it| it.name == self.manager().name);
            self.until(async || succeeded(&host.expect("a host").weft(&create))).await;
        }
        if self.model.mode == Mode::Compose {
            for host in self.model.live_hosts() {
                self.update_project(stack, host);
                self.backends_serve_traffic(host).await;
            }
            return;
        }
        let file = self.write("stack.yml", &files::stack(&self.model, stack, services));
        let prune = format!("--prune={}", services == [WEB, DB]);
        let name = self.model.stacks[stack].name;
        self.command(&["stack", "deploy", "--resolve-image=never", &prune, "-c", &file, name])
            .await;
    }

    async fn roll_back(&mut self, stack: usize, service: usize) {
        if self.model.mode == Mode::Compose {
            self.deploy(stack, &[service]).await;
        } else {
            self.command(&["service", "rollback", "--detach", &self.name(stack, service)]).await;
        }
    }

    async fn remove(&mut self, stack: usize) {
        if self.model.mode == Mode::Compose {
            for host in self.model.live_hosts() {
                self.set_project(stack, host, None);
            }
            return;
        }
        self.until(async || {
            let ran = self.manager().docker(&["stack", "rm", self.model.stacks[stack].name]);
            ensure(ran.code == 0 || ran.stderr.contains("othing found"), || format!("{ran:?}"))
        })
        .await;
    }

    pub(super) fn update_project(&mut self, stack: usize, host: usize) {
        self.set_project(stack, host, files::project(&self.model, stack, host));
    }

    /// Runs `compose up` or `compose down`, which must succeed at the first attempt.
    fn set_project(&mut self, stack: usize, host: usize, project: Option<Value>) {
        if self.projects.get(&(stack, host)) == project.as_ref() {
            return;
        }
        let old = self.projects.remove(&(stack, host));
        let file = self.write("compose.yml", project.as_ref().or(old.as_ref()).expect("a file"));
        let mut arguments = vec!["-p", self.model.stacks[stack].name, "-f", &file];
        if let Some(project) = project {
            self.projects.insert((stack, host), project);
            arguments.extend(["up", "--detach", "--pull=never", "--remove-orphans"]);
        } else {
            arguments.push("down");
        }
        let directory = self.docker.testbed.path("");
        self.docker.engines[host].cli.compose_with(COMPOSE_5, &directory, &arguments).done();
    }

    fn set_policy(&mut self, stack: usize) {
        if self.model.mode == Mode::Overlay {
            return;
        }
        let declared = &self.model.stacks[stack];
        let Some(policy) = files::policy(declared) else {
            self.protected_since[stack] = None;
            return self.live_host().weft(&["policy", "rm", declared.name]).done();
        };
        let file = self.write("policy.json", &policy);
        let mut arguments = vec!["policy", "apply", &file];
        arguments.extend((!declared.is_deployed).then_some("--before-network"));
        self.live_host().weft(&arguments).done();
        if self.model.powered_off.is_none() {
            self.protected_since[stack].get_or_insert_with(SystemTime::now);
        }
    }

    fn set_exposure(&self, stack: usize, host: usize) {
        if self.model.mode != Mode::Overlay {
            let stack = &self.model.stacks[stack];
            let verb = if stack.exposed.contains(&host) { "expose" } else { "unexpose" };
            self.docker.testbed.hosts[host].weft(&[verb, &stack.network()]).done();
        }
    }
}
