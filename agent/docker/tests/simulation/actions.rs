//! The random actions of users, and the faults that happen at one moment.

use std::collections::BTreeMap;

use crate::containers::{Id, SIGHUP, SIGTERM};
use crate::engine::{Container, Phase, State};
use crate::world::World;

impl World {
    pub(crate) fn act(&mut self) {
        let host = self.choose((0..self.engines.len()).collect()).expect("there is a host");
        let is_running = self.engines[host].phase == Phase::Running;
        // An agent that has never seen the engine's process must trust a call. It cannot know that
        // the engine has begun to stop before its first connection.
        let is_starting = self.agents[host].as_ref().is_some_and(|it| it.is_starting(self.now()));
        match self.pick(0..if self.swarm.is_some() { 30 } else { 20 }) {
            0 | 1 if self.node(host).is_some() => self.restart_agent(host),
            2 if is_running && !is_starting => self.stop_engine(host),
            3 => self.close_idle(host),
            4 => self.close_stream(host),
            5 | 6 => self.toggle_red(),
            7..11 if is_running => {
                self.run_container(host);
            }
            11..20 if is_running => self.change_container(host),
            20.. if self.swarm().leader.is_some() => self.change_swarm(),
            _ => {}
        }
    }

    /// `docker run`, with labels that publish a port or without.
    pub(crate) fn run_container(&mut self, host: usize) -> Option<Id> {
        let blue = self.engines[host].network("blue")?;
        let mut labels = BTreeMap::from([("tier".to_owned(), self.pick(0..3).to_string())]);
        if labels["tier"] != "0" {
            labels.insert("com.docker.compose.project".to_owned(), labels["tier"].clone());
            labels.insert("com.docker.compose.service".to_owned(), "app".to_owned());
            labels.insert("com.docker.compose.oneoff".to_owned(), "False".to_owned());
        }
        if self.chance(0.5) {
            labels.insert("weft.service".to_owned(), "app".to_owned());
            labels.insert("weft.publish".to_owned(), format!("{}:80", self.pick(8000..8002)));
        }
        let container = Container {
            name: "app".to_owned(),
            aliases: vec!["app".to_owned()],
            labels,
            health: self.chance(0.5).then_some("starting"),
            ..Container::default()
        };
        let id = self.create_container(host, container);
        self.start(id, blue, None);
        Some(id)
    }

    fn change_container(&mut self, host: usize) {
        let all = self.engines[host].containers.values();
        let own = all.filter(|it| it.task.is_none() && it.state != State::Starting);
        let Some(key) = self.choose(own.map(|it| it.key).collect()) else { return };
        let (id, engine) = ((host, key), &self.engines[host]);
        let (container, blue, red) =
            (&engine.containers[&key], engine.network("blue"), engine.network("red"));
        let (state, health) = (container.state, container.health);
        let second = container.attachments.get(1).cloned();
        match (state, self.pick(0..10), blue) {
            (State::Exited, 0..7, Some(blue)) => self.start(id, blue, None),
            (State::Exited, ..) => self.remove(id),
            (_, 0, _) => self.signal(id, SIGTERM),
            (_, 1, _) => self.signal(id, SIGHUP),
            (_, 2, _) => self.rename(id),
            (_, 3, _) => self.toggle_pause(id),
            (_, 4, _) if health == Some("healthy") => self.set_health(id, "unhealthy"),
            (_, 4 | 5, _) if health.is_some() => self.set_health(id, "healthy"),
            // The container exits while the agent inspects it.
            (_, 6, _) => {
                self.rename(id);
                self.during_run(id, 1..30, move |world| world.exit(id));
            }
            (_, 7, Some(blue)) => {
                self.exit(id);
                self.start(id, blue, None);
            }
            _ => match (second, red) {
                (Some(it), _) if it.address.is_some() => self.disconnect(id, it.endpoint),
                (None, Some(red)) => self.connect(id, red, None),
                _ => {}
            },
        }
    }

    /// Creates or deletes a second network with `--docker`. The cluster refuses to delete it while
    /// it is in use.
    fn toggle_red(&mut self) {
        if self.node(0).is_none() {
            return;
        }
        match self.nodes.network_named(0, "red") {
            None => self.create_docker_network("red"),
            Some(red) if self.chance(0.5) => {
                self.note(0, "network red is deleted");
                self.nodes.delete(0, red);
            }
            Some(_) => {}
        }
    }

    fn change_swarm(&mut self) {
        let (name, first_port) = if self.chance(0.7) { ("web", 9000) } else { ("db", 9100) };
        let port = first_port + self.pick(0..2);
        let ports = self.chance(0.6).then(|| format!("{port}:80"));
        if !self.swarm().services.contains_key(name) {
            return self.create_service(name, ports);
        }
        let number = self.pick(0..4);
        match self.pick(0..10) {
            0..3 => self.update_service(name, |it| it.replicas = number),
            3 | 4 => self.update_service(name, |it| it.aliases = vec![format!("{name}-{number}")]),
            5 | 6 => self.update_service(name, |it| it.ports = ports),
            7 => self.remove_service(name),
            8 => self.change_leader(),
            _ => self.remove_spare_network(),
        }
    }
}
