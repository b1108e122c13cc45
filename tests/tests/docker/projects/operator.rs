//! Carries out steps with the commands that an operator would run.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;
use weft_tests::testbed::COMPOSE_5;

use super::cluster::{succeeded, until};
use super::model::{RETENTION, State};
use super::plan::{HOSTS, MANAGER, Mode, ServiceId, Step};
use super::trial::Trial;
use super::{ensure, files};

/// The time in which other hosts must learn of a new container or Swarm service.
const PROPAGATION: Duration = Duration::from_millis(500);

impl Trial {
    /// Carries out a step, without waiting for its effects.
    pub(super) fn perform(&mut self, step: Step) {
        let (before, plan) = (self.model.clone(), &self.model.plan);
        let disturbed = match step {
            _ if self.model.shares_names => plan.ids(),
            Step::Up(project)
            | Step::Down(project)
            | Step::Create((project, _))
            | Step::Start((project, _))
            | Step::Stop((project, _))
            | Step::Restart((project, _))
            | Step::Recreate((project, _))
            | Step::Remove((project, _)) => plan.ids_of(project),
            Step::Reboot(_) | Step::PowerOff(_) | Step::PowerOn => plan.ids(),
            Step::Rebuild | Step::RestartAgent(_) | Step::Expire => Vec::new(),
        };
        self.watch.disturb(&disturbed);
        self.model.apply(step);
        match step {
            Step::Up(project) => self.up(project),
            Step::Down(project) => self.down(project),
            Step::Create(id) => self.change(id, &["create"]),
            Step::Start(id) if before.exists(id) => self.change(id, &["start"]),
            Step::Start(id) => self.change(id, &["up", "--detach"]),
            Step::Stop(id) => self.change(id, &["stop"]),
            Step::Restart(id) => self.restart(id),
            Step::Recreate(id) => self.recreate(id),
            Step::Remove(id) => self.remove(id),
            Step::Rebuild => {
                self.deleted_images += self.cluster.rebuild_image();
                (0..HOSTS).for_each(|host| self.cluster.restart_agent(host));
            }
            Step::RestartAgent(host) => self.cluster.restart_agent(host),
            Step::Reboot(host) => {
                self.cluster.power_off(host);
                self.cluster.power_on(host);
            }
            Step::PowerOff(host) => self.cluster.power_off(host),
            Step::PowerOn => self.cluster.power_on(before.powered_off.expect("a host that is off")),
            Step::Expire => {
                for id in before.plan.ids() {
                    if let State::Removed(at) = before.state(id) {
                        sleep(RETENTION.saturating_sub(at.elapsed()));
                    }
                }
            }
        }
    }

    fn write(&self, name: &str, content: &Value) -> String {
        let path = self.cluster.docker.testbed.path(name);
        fs::write(&path, content.to_string()).expect("a file");
        path.display().to_string()
    }

    fn compose(&self, project: usize, hosts: &[usize], arguments: &[&str]) {
        let (plan, directory) = (&self.model.plan, self.watch.directory());
        for &host in hosts {
            let file = self.write("compose.yml", &files::compose(plan, project, host, directory));
            let command = [&["-p", &plan.projects[project].name, "-f", &file], arguments].concat();
            self.cluster.docker.engines[host]
                .cli
                .compose_with(COMPOSE_5, directory, &command)
                .done();
        }
    }

    /// Repeats a Swarm command until it succeeds. With any driver, commands fail after the
    /// manager's restart, and while its engine still has a removed network.
    fn swarm(&self, arguments: &[&str]) {
        until(&self.progress, &mut || succeeded(&self.cluster.manager().docker(arguments)));
    }

    fn deploy(&self, ids: &[ServiceId]) {
        let file = self.write("stack.yml", &files::stack(&self.model, ids, self.watch.directory()));
        let stack = &self.model.plan.projects[ids[0].0].name;
        self.swarm(&["stack", "deploy", "--resolve-image=never", "-c", &file, stack]);
    }

    fn hosts_of(&self, project: usize) -> Vec<usize> {
        let services = &self.model.plan.projects[project].services;
        (0..HOSTS).filter(|host| services.iter().any(|it| it.hosts.contains(host))).collect()
    }

    fn declare(&mut self, ids: &[ServiceId], delay: Duration) {
        if !self.model.shares_names {
            self.watch.declare(ids, delay);
        }
    }

    fn up(&mut self, project: usize) {
        let (ids, hosts) = (self.model.plan.ids_of(project), self.hosts_of(project));
        if self.model.plan.mode == Mode::Swarm {
            self.deploy(&ids);
            return self.declare(&ids, PROPAGATION);
        }
        // On one host, `up` itself creates all containers before it starts the first.
        if hosts.len() > 1 || ids.iter().any(|id| self.model.state(*id) == State::Stopped) {
            self.compose(project, &hosts, &["create"]);
        }
        if hosts.len() > 1 {
            sleep(PROPAGATION);
        }
        self.declare(&ids, Duration::ZERO);
        for host in hosts {
            let started = ids.iter().filter(|id| self.model.running_hosts(**id).contains(&host));
            let names =
                Vec::from_iter(started.map(|id| self.model.plan.service(*id).name.as_str()));
            if !names.is_empty() {
                self.compose(project, &[host], &[&["up", "--detach"], &names[..]].concat());
            }
        }
    }

    fn down(&mut self, project: usize) {
        let ids = self.model.plan.ids_of(project);
        self.watch.remove(&ids);
        if self.model.plan.mode == Mode::Compose {
            return self.compose(project, &self.hosts_of(project), &["down"]);
        }
        self.virtual_ips.retain(|id, _| id.0 != project);
        until(&self.progress, &mut || {
            let stack = &self.model.plan.projects[project].name;
            let ran = self.cluster.manager().docker(&["stack", "rm", stack]);
            ensure(ran.code == 0 || ran.stderr.contains("othing found"), || format!("{ran:?}"))
        });
    }

    /// Runs a Compose command for a service, or deploys the Swarm service as the model has it.
    fn change(&self, id: ServiceId, command: &[&str]) {
        let service = self.model.plan.service(id);
        match self.model.plan.mode {
            Mode::Compose => {
                self.compose(id.0, &service.hosts, &[command, &[&service.name]].concat())
            }
            Mode::Swarm => self.deploy(&[id]),
        }
    }

    /// Returns the hosts and IDs of a service's containers, which the Swarm must then replace.
    fn outdate(&mut self, id: ServiceId) -> Vec<(usize, String)> {
        let own = self.containers().into_iter().filter(|it| it.service == Some(id));
        let own = Vec::from_iter(own.map(|it| (it.host, it.id)));
        self.outdated.extend(own.iter().map(|(_, id)| id.clone()));
        own
    }

    fn restart(&mut self, id: ServiceId) {
        if self.model.plan.mode == Mode::Compose {
            return self.change(id, &["restart"]);
        }
        for (host, container) in self.outdate(id) {
            self.cluster.docker.engines[host].docker(&["kill", &container]).done();
        }
    }

    fn recreate(&mut self, id: ServiceId) {
        if self.model.plan.mode == Mode::Compose {
            return self.change(id, &["up", "--detach", "--force-recreate"]);
        }
        self.outdate(id);
        let service = self.model.plan.qualified_name(id);
        self.swarm(&["service", "update", "--detach", "--force", "--no-resolve-image", &service]);
    }

    fn remove(&mut self, id: ServiceId) {
        self.watch.remove(&[id]);
        if self.model.plan.mode == Mode::Compose {
            return self.change(id, &["rm", "--stop", "--force"]);
        }
        self.virtual_ips.remove(&id);
        self.swarm(&["service", "rm", &self.model.plan.qualified_name(id)]);
    }

    /// Creates the shared network on all hosts. `flags` go to `weft network create`.
    pub(super) fn create_network(&self, flags: &[&str]) {
        let create = [&["network", "create", "--docker", &self.model.plan.network], flags].concat();
        self.cluster.host(MANAGER).weft(&create).done();
    }

    /// Applies the policy, and starts the proxy and all projects.
    pub(super) fn deploy_all(&mut self) {
        let plan = &self.model.plan;
        if plan.is_isolated {
            let file = self.write("policy.json", &files::policy(plan));
            let apply = ["policy", "apply", &file];
            until(&self.progress, &mut || succeeded(&self.cluster.host(MANAGER).weft(&apply)));
        }
        let proxy = files::proxy(plan, self.watch.directory());
        let proxy = Vec::from_iter(proxy.iter().map(String::as_str));
        let engine = &self.cluster.docker.engines[plan.proxy_host];
        if plan.mode == Mode::Compose {
            let inspect = ["network", "inspect", &plan.network];
            for engine in &self.cluster.docker.engines {
                until(&self.progress, &mut || succeeded(&engine.docker(&inspect)));
            }
            engine.docker(&[&["run", "--detach", "--restart=always"], &proxy[..]].concat()).done();
        } else {
            let create = ["service", "create", "--detach", "--no-resolve-image"];
            let constraint = format!("--constraint=node.hostname=={}", engine.name);
            self.swarm(&[&create[..], &[&constraint, "--restart-delay=500ms"], &proxy].concat());
        }
        (0..plan.projects.len()).for_each(|project| self.perform(Step::Up(project)));
        self.settle();
    }

    /// Removes all containers and networks, so that the hosts can run another plan.
    pub(super) fn remove_all(&mut self) {
        self.watch.share_names();
        self.watch.disturb(&self.model.plan.ids());
        if self.model.plan.mode == Mode::Swarm {
            self.swarm(&["service", "rm", files::PROXY]);
            (0..self.model.plan.projects.len()).for_each(|project| self.down(project));
        }
        for engine in &self.cluster.docker.engines {
            until(&self.progress, &mut || {
                let left = engine.cli.list("/containers/json?all=true").ok_or("no engine")?;
                let ids = Vec::from_iter(left.iter().filter_map(|it| it["Id"].as_str()));
                // A Swarm can leave behind the tasks that a power failure has ended.
                let remove = || engine.docker(&[&["rm", "--force"], &ids[..]].concat());
                if ids.is_empty() { Ok(()) } else { succeeded(&remove()) }
            });
            if self.model.plan.mode == Mode::Compose {
                let filter = "--filter=label=com.docker.compose.project";
                engine.docker(&["network", "prune", "--force", filter]).done();
            }
        }
        let remove = ["network", "rm", &self.model.plan.network];
        until(&self.progress, &mut || succeeded(&self.cluster.host(MANAGER).weft(&remove)));
    }
}
