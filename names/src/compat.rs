//! Public items of earlier releases, kept for compatibility and re-exported at their old paths.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};

use crate::{ContainerRecord, Directory, Host, Sandbox, ServiceRecord, Update};
pub use crate::{
    ContainerRecord as Called, Querier as Asker, ServiceRecord as Served, Upstream as Behind,
    Zone as Book,
};

/// The version of [`Update`] from an earlier Weft release, kept for API compatibility. The variants
/// are documented on `Update`, under their current names.
#[expect(missing_docs, reason = "documented on the successor")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Told {
    Anew,
    Whole,
    Partly,
    Container { network: NetworkId, endpoint: EndpointId, called: ContainerRecord, is_away: bool },
    Away { network: NetworkId, endpoint: EndpointId, is_away: bool },
    Gone { network: NetworkId, endpoint: EndpointId },
    Others { set: String, names: BTreeSet<String> },
    Services(Vec<ServiceRecord>),
    Host(Host),
    Sandbox(Sandbox),
    Left(String),
}

impl From<Told> for Update {
    fn from(told: Told) -> Self {
        match told {
            Told::Anew => Self::SyncStart,
            Told::Whole => Self::SyncEnd,
            Told::Partly => Self::Incomplete,
            Told::Container { network, endpoint, called, is_away } => {
                Self::Container { network, endpoint, record: called, is_unreachable: is_away }
            }
            Told::Away { network, endpoint, is_away } => {
                Self::Reachability { network, endpoint, is_unreachable: is_away }
            }
            Told::Gone { network, endpoint } => Self::ContainerRemoved { network, endpoint },
            Told::Others { set, names } => Self::EngineNames { set, names },
            Told::Services(value) => Self::Services(value),
            Told::Host(value) => Self::Host(value),
            Told::Sandbox(value) => Self::Sandbox(value),
            Told::Left(value) => Self::SandboxRemoved(value),
        }
    }
}

/// Converts an update to `Told`, the update type of an earlier release. If `Told` has no matching
/// variant, the update is returned unchanged as the error.
impl TryFrom<Update> for Told {
    type Error = Update;

    fn try_from(update: Update) -> Result<Self, Update> {
        Ok(match update {
            Update::SyncStart => Self::Anew,
            Update::SyncEnd => Self::Whole,
            Update::Incomplete => Self::Partly,
            Update::Container { network, endpoint, record, is_unreachable } => {
                Self::Container { network, endpoint, called: record, is_away: is_unreachable }
            }
            Update::Reachability { network, endpoint, is_unreachable } => {
                Self::Away { network, endpoint, is_away: is_unreachable }
            }
            Update::ContainerRemoved { network, endpoint } => Self::Gone { network, endpoint },
            Update::EngineNames { set, names } => Self::Others { set, names },
            Update::Services(value) => Self::Services(value),
            Update::Host(value) => Self::Host(value),
            Update::Sandbox(value) => Self::Sandbox(value),
            Update::SandboxRemoved(value) => Self::Left(value),
            Update::Identity(..) | Update::View(..) | Update::BalancedAtPort(_) => {
                return Err(update);
            }
        })
    }
}

impl Directory {
    /// See [`Directory::apply`].
    #[deprecated(note = "use `apply`")]
    pub fn hear(&mut self, told: Told) -> bool {
        self.apply(told.into())
    }

    /// See [`Directory::snapshot`].
    #[deprecated(note = "use `snapshot`")]
    pub fn tell(&self) -> impl Iterator<Item = Told> {
        self.snapshot().filter_map(|update| update.try_into().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Upstream;

    #[test]
    fn updates_are_serialised_as_in_the_release() {
        let (network, endpoint) = (NetworkId::from_bytes([1; 16]), EndpointId::from_bytes([2; 16]));
        let sandbox = Sandbox {
            path: "/a".to_owned(),
            id: "1".to_owned(),
            behind: Upstream::Host,
            networks: Vec::new(),
            others: Vec::new(),
            engine_told: true,
            netns: None,
        };
        for told in [
            Told::Anew,
            Told::Whole,
            Told::Partly,
            Told::Container {
                network,
                endpoint,
                called: ContainerRecord::default(),
                is_away: true,
            },
            Told::Away { network, endpoint, is_away: true },
            Told::Gone { network, endpoint },
            Told::Others { set: "own".to_owned(), names: ["db".to_owned()].into() },
            Told::Services(Vec::new()),
            Told::Host(Host::default()),
            Told::Sandbox(sandbox),
            Told::Left("/a".to_owned()),
        ] {
            let (update, json) = (Update::from(told.clone()), serde_json::json!(told));
            assert_eq!(serde_json::json!(update), json);
            assert_eq!(Told::try_from(update), Ok(told));
        }
    }
}
