//! Control API requests about the names of projects (ADR 93).

use hyper::Method;
use serde::{Deserialize, Serialize};
use weft_names::{NameMode, Project};

use crate::client::{Called, Client, Target, segment};
use crate::views::{ContainerView, Listing};

/// The resource `/networks/{network}/names`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkNames {
    /// The network's name.
    pub network: String,
    /// Whether the names belong to projects.
    pub mode: NameMode,
    /// The names that containers of several projects have, as far as the agent knows them.
    pub shared: Vec<String>,
}

/// The body of `PUT /networks/{network}/names`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NameModeRequest {
    /// The new mode.
    pub mode: NameMode,
}

/// The query of `GET /cluster/names/{name}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LookupQuery {
    /// The client's project.
    pub project: Option<Project>,
}

impl Client {
    /// Reads a network's mode.
    pub async fn name_mode(&self, network: &str) -> Called<NetworkNames> {
        self.get(names(network)).await
    }

    /// Switches a network's mode.
    pub async fn set_name_mode(&self, network: &str, mode: NameMode) -> Called<NetworkNames> {
        self.send(Method::PUT, names(network), &NameModeRequest { mode }).await
    }

    /// Lists the containers that a name leads to, each with the rule that has selected it.
    pub async fn lookup(&self, name: &str, query: &LookupQuery) -> Called<Listing<ContainerView>> {
        let target = Target::new(format!("/cluster/names/{}", segment(name)));
        self.get(target.optional("project", &query.project.clone().map(String::from))).await
    }
}

fn names(network: &str) -> Target {
    Target::new(format!("/networks/{}/names", segment(network)))
}
