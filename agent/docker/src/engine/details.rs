//! The properties of a running container that do not depend on a network.

use std::collections::BTreeMap;
use std::time::Duration;

use nix::sys::signal::Signal;
use weft_agent_client::docker_names::SHORT_ID_LENGTH;
use weft_agent_client::host_ports::{HostPort, PortRequest};
use weft_collections::SortedMap;
use weft_names::Project;
use weft_node::projects::{COMPOSE_ONE_OFF, COMPOSE_SERVICE};
use weft_policy::{Binding, Port, Publisher};

use super::container::{Inspection, Mount, SERVICE, SERVICE_ID};

const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(10);

type Labels = BTreeMap<String, String>;

/// The properties of a running container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Details {
    /// The name, without a leading slash.
    pub name: String,
    /// The Swarm service, if the container is a task.
    pub swarm_service: Option<String>,
    /// The id of that service.
    pub swarm_service_id: Option<String>,
    /// The Compose service.
    pub compose_service: Option<String>,
    /// The Compose project or the stack.
    pub project: Option<Project>,
    /// The default names for the container's Weft service, in order of preference.
    pub service_names: Vec<String>,
    /// The `weft.*` labels.
    pub labels: Labels,
    /// The `weft.*` labels that have no effect because they come from the image.
    pub image_labels: Labels,
    /// Whether `docker compose run` created the container.
    pub is_one_off: bool,
    /// The `weft.*` labels of those of the container's networks that have any, by network name.
    pub network_labels: SortedMap<String, Labels>,
    /// The writable named volumes of the driver `local`.
    pub volumes: Vec<String>,
    /// The published ports, except those of Swarm's routing mesh.
    pub(super) ports: Vec<Binding>,
    /// The same ports, one by one.
    pub host_ports: Vec<HostPort>,
    /// The `-p` options that name no single host address.
    pub port_requests: Vec<PortRequest>,
    /// Whether the container uses another container's network namespace.
    pub shares_namespace: bool,
    /// The engine's timestamp, which identifies one run of the container.
    pub(super) started_at: String,
    stop_signal: Option<i32>,
    /// How long the engine waits after the stop signal before it kills the container.
    pub(super) stop_timeout: Duration,
    /// Whether the container has received its stop signal.
    pub is_stopping: bool,
}

impl Details {
    pub(super) fn of(container: &Inspection) -> Self {
        let name = container.name.trim_start_matches('/').to_owned();
        let labels = container.config.labels.clone().unwrap_or_default();
        let networks = container.network_settings.networks.iter().flatten();
        let aliases = networks.flat_map(|(_, network)| network.aliases.iter().flatten());
        // Engines before 25 list the short id as an alias.
        let short_id = container.id.get(..SHORT_ID_LENGTH);
        let aliases = aliases.filter(|alias| Some(alias.as_str()) != short_id);
        let names = labels.get(COMPOSE_SERVICE).into_iter().chain(aliases).chain([&name]);
        let is_one_off = labels.get(COMPOSE_ONE_OFF).is_some_and(|value| value == "True");
        let distrusted = container.image_labels.distrusted();
        let distrusted = distrusted.map(|(key, value)| (key.to_owned(), value.to_owned()));
        Self {
            image_labels: weft_labels(distrusted.collect()),
            service_names: names.cloned().collect(),
            swarm_service: labels.get(SERVICE).cloned(),
            swarm_service_id: labels.get(SERVICE_ID).cloned(),
            compose_service: labels.get(COMPOSE_SERVICE).cloned(),
            project: super::projects::membership(&labels).project,
            name,
            labels: weft_labels(labels),
            is_one_off,
            network_labels: SortedMap::new(),
            volumes: container.mounts.iter().flatten().filter_map(Mount::named_volume).collect(),
            ports: ports_of(container),
            host_ports: host_ports_of(container),
            port_requests: port_requests_of(container),
            shares_namespace: container.host_config.network_mode.starts_with("container:"),
            started_at: container.state.started_at.clone(),
            stop_signal: signal_number(container.config.stop_signal.as_deref().unwrap_or("TERM")),
            stop_timeout: container.config.stop_timeout.map_or(DEFAULT_STOP_TIMEOUT, |seconds| {
                u64::try_from(seconds).map_or(Duration::MAX, Duration::from_secs)
            }),
            is_stopping: false,
        }
    }

    /// Returns false for signals such as a `SIGHUP` that reloads a server.
    pub(super) fn is_stopped_by(&self, signal: i32) -> bool {
        Some(signal) == self.stop_signal || signal == Signal::SIGKILL as i32
    }
}

fn ports_of(container: &Inspection) -> Vec<Binding> {
    let all = container.network_settings.ports.iter().flatten();
    Binding::merged(all.flat_map(|(target, hosts)| {
        hosts.iter().flatten().filter_map(|host| {
            let target: Port = target.parse().ok()?;
            let port = Port { number: host.host_port.parse().ok()?, ..target };
            Binding::new(Publisher::Engine, host.host_ip.parse().ok(), port, target.number)
        })
    }))
}

fn host_ports_of(container: &Inspection) -> Vec<HostPort> {
    let all = container.network_settings.ports.iter().flatten();
    let ports = all.flat_map(|(target, hosts)| {
        hosts.iter().flatten().filter_map(|host| {
            Some(HostPort {
                host_ip: host.host_ip.parse().ok()?,
                host_port: host.host_port.parse().ok()?,
                container_port: target.parse().ok()?,
            })
        })
    });
    ports.collect()
}

fn port_requests_of(container: &Inspection) -> Vec<PortRequest> {
    let all = container.host_config.port_bindings.iter().flatten();
    let requests = all.flat_map(|(target, hosts)| {
        hosts.iter().flatten().filter_map(|host| {
            PortRequest::parse(&host.host_ip, &host.host_port, target.parse().ok()?)
        })
    });
    requests.collect()
}

/// Keeps the labels that are meant for Weft, including those with wrong capitalisation.
pub(crate) fn weft_labels(mut labels: Labels) -> Labels {
    labels.retain(|key, _| key.trim().to_ascii_lowercase().starts_with("weft."));
    labels
}

/// Parses forms such as `15`, `TERM`, `SIGTERM` and `SIGRTMIN+3`.
fn signal_number(text: &str) -> Option<i32> {
    // Docker uses glibc's range of real-time signals, whereas musl's starts at 35.
    const REAL_TIME: [(&str, i32); 2] = [("RTMIN", 34), ("RTMAX", 64)];
    let name = text.to_ascii_uppercase();
    let name = name.trim_start_matches("SIG");
    let real_time =
        REAL_TIME.iter().find_map(|(prefix, base)| match name.strip_prefix(prefix)? {
            "" => Some(*base),
            offset => Some(base + i32::from(offset.parse::<i8>().ok()?)),
        });
    let standard = format!("SIG{name}").parse::<Signal>().ok().map(|signal| signal as i32);
    text.parse().ok().or(real_time).or(standard)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_names_have_dockers_numbers() {
        let names = ["15", "term", "SIGABRT", "RTMIN", "SIGRTMIN+3", "sigrtmax-1", "RTMINX"];
        let numbers = [Some(15), Some(15), Some(6), Some(34), Some(37), Some(63), None];
        assert_eq!(names.map(signal_number), numbers);
    }
}
