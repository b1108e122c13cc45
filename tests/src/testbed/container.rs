//! A Docker container.

use std::net::IpAddr;

use serde_json::Value;

use super::engine::Cli;
use super::sandbox::Sandbox;

/// A running or stopped container, identified by name or id.
#[derive(Debug, Clone)]
pub struct Container {
    /// Name or id.
    pub id: String,
    cli: Cli,
}

impl Container {
    pub(super) fn new(id: &str, cli: Cli) -> Self {
        Self { id: id.to_owned(), cli }
    }

    /// Returns the output of `docker container inspect`.
    ///
    /// # Panics
    /// The container does not exist.
    pub fn inspect(&self) -> Value {
        let mut found: Vec<Value> = self.cli.run(&["container", "inspect", &self.id]).json();
        found.pop().expect("the inspected container")
    }

    /// Returns true if the container exists and is running.
    pub fn runs(&self) -> bool {
        let format = "{{.State.Running}}";
        let ran = self.cli.run(&["container", "inspect", "--format", format, &self.id]);
        ran.stdout.trim() == "true"
    }

    /// Opens the container's current network namespace. The handle keeps the namespace and its
    /// devices alive, so drop it before checking for leftovers.
    ///
    /// # Panics
    /// The container is not running.
    pub fn sandbox(&self) -> Sandbox {
        let process = self.inspect()["State"]["Pid"].as_u64().unwrap_or_default();
        assert_ne!(process, 0, "container {} does not run", self.id);
        let process = u32::try_from(process).expect("a process id");
        Sandbox::open(self.cli.entrance().namespace_of(process))
    }

    /// The container's addresses on a Docker network, IPv4 first.
    ///
    /// # Panics
    /// The container is not on that network.
    pub fn addresses(&self, network: &str) -> Vec<IpAddr> {
        let all = &self.inspect()["NetworkSettings"]["Networks"];
        let found = all.get(network).unwrap_or_else(|| panic!("no `{network}` among {all}"));
        ["IPAddress", "GlobalIPv6Address"]
            .iter()
            .filter_map(|key| found[key].as_str().filter(|text| !text.is_empty()))
            .map(|text| text.parse().expect("an address"))
            .collect()
    }

    /// Runs a program in the container, and returns its standard output.
    ///
    /// # Panics
    /// The program fails.
    pub fn exec(&self, program: &[&str]) -> String {
        let ran = self.cli.run(&[&["exec", &self.id], program].concat());
        assert_eq!(ran.code, 0, "{program:?} in {}: {ran:?}", self.id);
        ran.stdout
    }

    /// Stops and removes the container.
    ///
    /// # Panics
    /// The engine returns an error.
    pub fn remove(&self) {
        self.cli.run(&["rm", "--force", "--volumes", &self.id]).line();
    }
}
