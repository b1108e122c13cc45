//! Public items of earlier releases, kept for compatibility and re-exported at their old paths.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};

use crate::{ContainerRecord, Directory, Host, InNetwork, Sandbox, ServiceRecord, Update, Zone};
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
            Update::Identity(..)
            | Update::View(..)
            | Update::BalancedAtPort(_)
            | Update::SwarmServices(_)
            | Update::TaskReadiness(..)
            | Update::Avoided(..)
            | Update::ContainerStatus(..)
            | Update::Service(_)
            | Update::Projects(_)
            | Update::WithheldNames(_)
            | Update::EgressFilters(_) => {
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

    /// See [`Directory::zone`].
    #[deprecated(note = "use `zone`")]
    pub const fn book(&self) -> &Zone {
        self.zone()
    }

    /// See [`Directory::backends`].
    #[deprecated(note = "use `backends`")]
    pub fn behind(&self, sandbox: &str) -> BTreeMap<IpAddr, BTreeSet<IpAddr>> {
        self.backends(sandbox)
    }

    /// See [`Directory::revision`].
    #[deprecated(note = "use `revision`")]
    pub const fn shifts(&self) -> u64 {
        self.revision()
    }

    /// See [`Directory::is_complete`].
    #[deprecated(note = "use `is_complete`")]
    pub const fn is_whole(&self) -> bool {
        self.is_complete()
    }

    /// See [`Directory::is_bare_name`].
    #[deprecated(note = "use `is_bare_name`")]
    pub fn is_nobodys(&self, query: &[u8], sandbox: &str) -> bool {
        self.is_bare_name(query, sandbox)
    }
}

impl Zone {
    /// See [`Zone::backends`].
    #[deprecated(note = "use `backends`")]
    pub fn behind(&self, of: &[InNetwork]) -> BTreeMap<IpAddr, BTreeSet<IpAddr>> {
        self.backends(of)
    }

    /// See [`Zone::revision`].
    #[deprecated(note = "use `revision`")]
    pub const fn shifts(&self) -> u64 {
        self.revision()
    }

    /// See [`Zone::set_unreachable`].
    #[deprecated(note = "use `set_unreachable`")]
    pub fn set_away(&mut self, network: NetworkId, endpoint: EndpointId, is_unreachable: bool) {
        self.set_unreachable(network, endpoint, is_unreachable);
    }

    /// See [`Zone::begin_sync`].
    #[deprecated(note = "use `begin_sync`")]
    pub fn begin_anew(&mut self) {
        self.begin_sync();
    }

    /// See [`Zone::end_sync`].
    #[deprecated(note = "use `end_sync`")]
    pub fn drop_old(&mut self) {
        self.end_sync();
    }

    /// See [`Zone::resolve`].
    #[deprecated(note = "use `resolve`")]
    pub fn reached(&self, of: &[InNetwork], name: &str) -> Option<BTreeSet<IpAddr>> {
        self.resolve(of, name)
    }
}

impl InNetwork {
    /// See [`InNetwork::candidates`].
    #[deprecated(note = "use `candidates`")]
    pub fn meant<'n>(&self, name: &'n str) -> impl Iterator<Item = &'n str> + use<'n> {
        self.candidates(name)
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
