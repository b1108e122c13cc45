//! Engines in a Swarm, with Weft as their managed plugin.

use super::Container;
use super::distribution::Distribution;
use super::docker::{Docker, Mode};
use super::engine::{Engine, IMAGE};

impl Docker {
    /// Starts a Swarm of managers, each with the managed plugin. The first engine is the leader.
    ///
    /// # Panics
    /// Without root, Docker or the plugin that `make plugin` builds.
    pub async fn swarm(hosts: usize) -> Self {
        Self::swarm_of(hosts, &Distribution::under_test()).await
    }

    /// As [`Docker::swarm`], with the engines of a distribution.
    ///
    /// # Panics
    /// Without root, Docker or the plugin that `make plugin` builds.
    pub async fn swarm_of(hosts: usize, distribution: &Distribution) -> Self {
        let mut docker = Self::with_plugin(hosts, distribution).await;
        docker.mode = Mode::Swarm;
        docker.enable_plugin(0, &["WEFT_INIT=true"]);
        let token = docker.first_token().await;
        let address = |host: usize| docker.testbed.hosts[host].address().to_string();
        docker.engines[0].docker(&["swarm", "init", "--advertise-addr", &address(0)]).done();
        let secret =
            docker.engines[0].docker(&["swarm", "join-token", "--quiet", "manager"]).line();
        for host in 1..hosts {
            docker.enable_plugin(host, &[&docker.token_source(host, &token)]);
            let join = ["swarm", "join", "--token", &secret, "--advertise-addr", &address(host)];
            docker.engines[host].docker(&[&join[..], &[&address(0)]].concat()).done();
        }
        docker.agents_know(hosts).await;
        docker
    }

    /// Starts a Swarm of one manager and one worker, and only then enables the plugin on both.
    ///
    /// # Panics
    /// The worker's agent does not join the manager's.
    pub async fn swarm_before_weft() -> Self {
        let mut docker = Self::with_plugin(2, &Distribution::under_test()).await;
        docker.mode = Mode::Swarm;
        let [manager, worker] = [0, 1].map(|host| docker.testbed.hosts[host].address().to_string());
        docker.engines[0].docker(&["swarm", "init", "--advertise-addr", &manager]).done();
        let secret = docker.engines[0].docker(&["swarm", "join-token", "--quiet", "worker"]).line();
        let join = ["swarm", "join", "--token", &secret, "--advertise-addr", &worker, &manager];
        docker.engines[1].docker(&join).done();
        docker.enable_plugin(0, &["WEFT_INIT=true"]);
        let token = docker.first_token().await;
        docker.enable_plugin(1, &[&docker.token_source(1, &token)]);
        docker.agents_know(2).await;
        docker
    }

    /// The running tasks of a service, each with the index of its engine.
    pub fn tasks(&self, service: &str) -> Vec<(usize, Container)> {
        let running = self.engines.iter().enumerate().filter(|(_, engine)| engine.runs());
        running
            .flat_map(|(number, engine)| {
                engine.tasks(service).into_iter().map(move |task| (number, task))
            })
            .collect()
    }
}

impl Engine {
    /// The running tasks of a service on this engine.
    pub fn tasks(&self, service: &str) -> Vec<Container> {
        let label = format!("label=com.docker.swarm.service.name={service}");
        let running = ["ps", "--quiet", "--no-trunc", "--filter", "status=running"];
        let listed = self.docker(&[&running[..], &["--filter", &label]].concat());
        listed.done();
        listed.stdout.lines().map(|id| self.container(id)).collect()
    }

    /// Creates a service of sleeping tasks from the test image, and waits until they run. `more`
    /// goes to `docker service create`.
    ///
    /// # Panics
    /// The engine returns an error, or the tasks do not start.
    pub fn create_service(&self, more: &[&str]) {
        let create = ["service", "create", "--quiet", "--no-resolve-image"];
        let mode = ["--endpoint-mode", "dnsrr", "--stop-grace-period", "1s"];
        self.docker(&[&create, &mode, more, &[IMAGE]].concat()).done();
    }
}
