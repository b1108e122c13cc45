//! The policies of one network, and which of their restrictions apply to a connection.

use crate::policy::{Mode, Policy};

/// Selects the restrictions that apply to a connection. Allow rules always apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// On the network's interface: all of them.
    Network,
    /// From that interface to a published port's backend: all deny rules, and the isolation of the
    /// policies with `interfaces: all`.
    Detour,
    /// On one of Docker's interfaces: those of the policies with `interfaces: all`.
    Engine,
}

/// The policies of one network.
#[derive(Debug, Clone, Default)]
pub struct PolicySet<'a>(Vec<&'a Policy>);

impl<'a> PolicySet<'a> {
    pub(crate) fn all(&self) -> impl Iterator<Item = &'a Policy> {
        self.0.iter().copied()
    }

    pub(crate) fn enforced(&self) -> Self {
        self.all().filter(|policy| policy.mode == Mode::Enforce).collect()
    }

    /// The stricter mode of the policies with `interfaces: all`, or `None` without such a policy.
    pub fn engine_mode(&self) -> Option<Mode> {
        let covering = self.all().filter(|policy| policy.covers_all());
        covering.map(|policy| policy.mode).max_by_key(|mode| *mode == Mode::Enforce)
    }

    /// Whether a published port's backends can affect a verdict.
    pub(crate) fn restricts_host_ports(&self) -> bool {
        self.engine_mode().is_some() || self.all().any(|policy| !policy.deny.is_empty())
    }

    /// With `enable_icc=false`, published ports stay open to containers, as on Docker's bridges.
    pub(crate) fn detour_scope(&self) -> Scope {
        if self.all().any(|it| it.name == Policy::ICC) { Scope::Engine } else { Scope::Detour }
    }
}

impl<'a> FromIterator<&'a Policy> for PolicySet<'a> {
    fn from_iter<T: IntoIterator<Item = &'a Policy>>(all: T) -> Self {
        Self(all.into_iter().collect())
    }
}
