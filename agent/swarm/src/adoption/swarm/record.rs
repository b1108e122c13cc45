//! The record of an unfinished move, which a Swarm config holds in a label. Doctor reads it too.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use weft_agent_client::docker_names::ADOPTION;
use weft_collections::SortedMap;

use super::container::Attachment;
use super::document::Document;
use super::network::NetworkSpec;

const CONTENT: &str = "`weft swarm adopt` needs this config to continue.\n";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    /// The config's version. `None` until the config exists.
    pub version: Option<u64>,
    /// The original overlay.
    pub overlay: NetworkSpec,
    /// The name of the host that has the containers.
    pub host: String,
    /// The flags of the last run. Release 0.5.0 records neither.
    pub is_undo: bool,
    pub is_forced: bool,
    /// The standalone containers, by id.
    pub containers: SortedMap<String, Attachment>,
    /// The services, by id.
    pub services: SortedMap<String, ServiceRecord>,
}

/// How a service ran before the move.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceRecord {
    /// The number of tasks that must run again.
    pub running: u64,
    /// The id of each task's node, in the order of the slots. Release 0.5.0 records none.
    pub nodes: Vec<String>,
}

impl Record {
    pub(crate) fn new(overlay: NetworkSpec, host: &str) -> Self {
        Self {
            version: None,
            overlay,
            host: host.to_owned(),
            is_undo: false,
            is_forced: false,
            containers: SortedMap::new(),
            services: SortedMap::new(),
        }
    }

    /// Returns `None` if the config has no valid record.
    pub(crate) fn read(config: &Document) -> Option<Self> {
        let label = Document::parse(&config.text(&format!("Spec/Labels/{ADOPTION}")))?;
        let mut record = Self::new(NetworkSpec::read(label.part("Overlay")), &label.text("Host"));
        record.version = Some(config.number("Version/Index"));
        record.is_undo = label.flag("Undo");
        record.is_forced = label.flag("Force");
        for (id, saved) in label.entries("Containers") {
            record.containers.insert(id, Attachment::read(&saved));
        }
        for (id, count) in label.entries("Tasks") {
            let nodes = label.texts(&format!("Nodes/{id}"), "");
            record.services.insert(id, ServiceRecord { running: count.number(""), nodes });
        }
        Some(record).filter(|record| !record.overlay.name.is_empty())
    }

    /// Returns the specification of the config.
    pub(crate) fn config_spec(&self) -> Value {
        let (mut label, mut spec) = (Document::object(), Document::object());
        label.set("Overlay", self.overlay.json().clone());
        label.set("Host", self.host.as_str().into());
        label.set("Undo", self.is_undo.into());
        label.set("Force", self.is_forced.into());
        for (id, attachment) in &self.containers {
            label.set(&format!("Containers/{id}"), attachment.write());
        }
        for (id, service) in &self.services {
            label.set(&format!("Tasks/{id}"), service.running.into());
            label.set(&format!("Nodes/{id}"), service.nodes.clone().into());
        }
        spec.set("Name", ADOPTION.into());
        spec.set("Data", BASE64_STANDARD.encode(CONTENT).into());
        spec.set(&format!("Labels/{ADOPTION}"), label.0.to_string().into());
        spec.0
    }

    /// Returns the command that continues the move.
    pub(crate) fn command(&self) -> String {
        let flag = if self.is_undo { " --undo" } else { "" };
        format!("weft swarm adopt {}{flag}", self.overlay.name)
    }
}
