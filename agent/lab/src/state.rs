//! Describes a test cluster after `weft lab up`, as a JSON file and as text.

use std::fmt;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weft_agent_client::failure::Failure;

use super::build::Lab;

const FILE: &str = "lab.json";

/// A running test cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningLab {
    /// The test cluster's name.
    pub name: String,
    /// The directory that holds all of the test cluster's files.
    pub directory: PathBuf,
    /// The hosts.
    pub hosts: Vec<LabHost>,
    /// The names of the networks.
    pub networks: Vec<String>,
    /// The endpoints.
    pub endpoints: Vec<LabEndpoint>,
}

/// A host of a running test cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabHost {
    /// The host's name.
    pub name: String,
    /// The host's underlay address.
    pub address: IpAddr,
    /// The path of the host's namespace.
    pub netns: PathBuf,
    /// The agent's control socket.
    pub socket: PathBuf,
    /// The agent's log file.
    pub log: PathBuf,
}

/// An endpoint of a running test cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabEndpoint {
    /// The endpoint's name.
    pub name: String,
    /// The endpoint's id.
    pub id: String,
    /// The name of its network.
    pub network: String,
    /// The name of its host.
    pub host: String,
    /// The path of the endpoint's namespace.
    pub netns: PathBuf,
    /// The endpoint's addresses, IPv4 first.
    pub addresses: Vec<IpAddr>,
}

impl RunningLab {
    pub(super) fn of(name: &str, lab: &Lab) -> Self {
        let hosts = lab.hosts.iter().map(|host| LabHost {
            name: host.plan.name.clone(),
            address: host.plan.address.ip(),
            netns: host.plan.namespace.clone(),
            socket: host.plan.socket.clone(),
            log: host.plan.log.clone(),
        });
        let endpoints = lab.endpoints.iter().map(|endpoint| LabEndpoint {
            name: endpoint.plan.name.clone(),
            id: endpoint.id.clone(),
            network: lab.plan.networks[endpoint.plan.network].clone(),
            host: lab.hosts[endpoint.plan.host].plan.name.clone(),
            netns: endpoint.plan.namespace.clone(),
            addresses: endpoint.addresses.clone(),
        });
        Self {
            name: name.to_owned(),
            directory: lab.plan.directory.clone(),
            hosts: hosts.collect(),
            networks: lab.plan.networks.clone(),
            endpoints: endpoints.collect(),
        }
    }

    pub(super) fn save(&self, directory: &Path) -> Result<(), Failure> {
        let path = directory.join(FILE);
        serde_json::to_vec_pretty(self)
            .map_err(std::io::Error::from)
            .and_then(|json| fs::write(&path, json))
            .map_err(|error| Failure::failed(format!("cannot write `{}`: {error}", path.display())))
    }
}

impl fmt::Display for RunningLab {
    /// Describes the test cluster, and suggests commands to explore it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, directory, .. } = self;
        writeln!(f, "Lab `{name}` is running in {}.\n", directory.display())?;
        for host in &self.hosts {
            writeln!(f, "  {:<6} {:<16} {}", host.name, host.address, host.socket.display())?;
        }
        writeln!(f)?;
        for endpoint in &self.endpoints {
            let addresses: Vec<_> = endpoint.addresses.iter().map(ToString::to_string).collect();
            writeln!(f, "  {:<16} {}", endpoint.name, addresses.join("  "))?;
        }
        writeln!(f, "\nLook around:")?;
        if let Some(host) = self.hosts.first() {
            let socket = host.socket.display();
            writeln!(f, "  weft members --socket {socket}")?;
            writeln!(f, "  weft network ls --socket {socket}")?;
            if let Some(network) = self.networks.first() {
                writeln!(f, "  weft table ls {network} overlay_peer_table --socket {socket}")?;
            }
        }
        // Suggest a ping to another host in the first endpoint's network.
        if let Some((from, others)) = self.endpoints.split_first()
            && let Some(far) =
                others.iter().find(|it| it.network == from.network && it.host != from.host)
            && let Some(to) = far.addresses.first()
        {
            let netns = from.netns.display();
            writeln!(f, "  nsenter --net={netns} ping -c 3 {to}")?;
        }
        writeln!(f, "Remove it:\n  weft lab down --name {name}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standing() -> RunningLab {
        let endpoint = |host: &str, last: u8| LabEndpoint {
            name: format!("blue-{host}-1"),
            id: "0f".to_owned(),
            network: "blue".to_owned(),
            host: host.to_owned(),
            netns: PathBuf::from(format!("/lab/ns/blue-{host}-1")),
            addresses: vec![IpAddr::from([10, 128, 0, last])],
        };
        RunningLab {
            name: "weft-lab".to_owned(),
            directory: PathBuf::from("/lab"),
            hosts: vec![LabHost {
                name: "h1".to_owned(),
                address: IpAddr::from([10, 99, 0, 1]),
                netns: PathBuf::from("/lab/ns/h1"),
                socket: PathBuf::from("/lab/h1/run/weft.sock"),
                log: PathBuf::from("/lab/h1/log"),
            }],
            networks: vec!["blue".to_owned()],
            endpoints: vec![endpoint("h1", 2), endpoint("h2", 3)],
        }
    }

    #[test]
    fn description_lists_commands_to_explore_and_remove_the_lab() {
        let text = standing().to_string();
        for line in [
            "weft members --socket /lab/h1/run/weft.sock",
            "nsenter --net=/lab/ns/blue-h1-1 ping -c 3 10.128.0.3",
            "weft lab down --name weft-lab",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn saved_state_can_be_read_back() {
        let directory = tempfile::tempdir().unwrap();
        standing().save(directory.path()).unwrap();
        let json = fs::read(directory.path().join(FILE)).unwrap();
        assert_eq!(serde_json::from_slice::<RunningLab>(&json).unwrap(), standing());
    }
}
