//! The stored form of the catalog: a log of JSON lines, in which later lines replace earlier ones.
//! Services are not stored, because the state file has them.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};

use super::{Catalog, Container};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "lines are encoded and decoded one at a time")]
enum Line<'c> {
    Container(NetworkId, EndpointId, Option<Cow<'c, Container>>),
    Complete(bool),
}

/// Stores a [`HostState`](crate::peers::HostState) in two keys.
pub(super) mod host_state {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::peers::HostState;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Stored {
        #[serde(rename = "is_reachable")]
        has_live_agent: bool,
        /// The result of the probes, unless it agrees with gossip.
        #[serde(rename = "host_answers", skip_serializing_if = "Option::is_none")]
        answers_probes: Option<bool>,
    }

    pub(crate) fn serialize<S: Serializer>(state: &HostState, to: S) -> Result<S::Ok, S::Error> {
        let answers_probes = match state {
            HostState::Live => None,
            HostState::AgentSilent => Some(true),
            HostState::Unreachable | HostState::Offline | HostState::Lost => Some(false),
        };
        Stored { has_live_agent: state.has_live_agent(), answers_probes }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<HostState, D::Error> {
        let Stored { has_live_agent, answers_probes } = Stored::deserialize(from)?;
        Ok(match (has_live_agent, answers_probes) {
            (true, None | Some(true)) => HostState::Live,
            (true, Some(false)) => HostState::Unreachable,
            (false, Some(true)) => HostState::AgentSilent,
            (false, None | Some(false)) => HostState::Offline,
        })
    }
}

impl Catalog {
    /// Returns the lines to append to the log of an earlier snapshot.
    pub fn encode_since(&self, earlier: &Self) -> Vec<u8> {
        let changes = self.changes_since(earlier).into_iter();
        let lines = changes.map(|(of, id, one)| Line::Container(of, id, one.map(Cow::Borrowed)));
        let is_new = self.is_complete != earlier.is_complete;
        let mut log = Vec::new();
        for line in lines.chain(is_new.then_some(Line::Complete(self.is_complete))) {
            serde_json::to_writer(&mut log, &line).expect("a line has no maps");
            log.push(b'\n');
        }
        log
    }

    /// Reads a log up to its first damaged line, which leaves the catalog incomplete.
    pub fn decode(log: &[u8]) -> Self {
        let mut catalog = Self::default();
        for line in log.split_inclusive(|byte| *byte == b'\n') {
            match serde_json::from_slice(line) {
                Ok(Line::Container(of, id, one)) => catalog.set(of, id, one.map(Cow::into_owned)),
                Ok(Line::Complete(is_complete)) => catalog.is_complete = is_complete,
                Err(_) => return Self { is_complete: false, ..catalog },
            }
        }
        catalog
    }
}
