//! Cluster-wide records that list each host's addresses, routes and name servers outside Weft. New
//! networks must not overlap a host's on-link prefixes.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

pub use crate::records::Reach;
use crate::records::Writes;
use crate::state::State;

/// The prefixes that this host reaches without Weft.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnRoutes {
    /// See [`Reach::OnLink`].
    pub on_link: BTreeSet<IpNetwork>,
    /// See [`Reach::Routed`].
    pub routed: BTreeSet<IpNetwork>,
}

impl OwnRoutes {
    /// Lists the prefixes without the default routes, the on-link ones first.
    pub fn iter(&self) -> impl Iterator<Item = IpNetwork> {
        self.on_link.iter().chain(&self.routed).copied().filter(|it| it.prefix() > 0)
    }
}

/// A prefix that a member reaches without Weft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoute {
    /// The member's name.
    pub member: String,
    /// The destination.
    pub to: IpNetwork,
    /// How the member reaches the destination.
    pub reach: Reach,
}

/// Publishes this host's routes if they have changed.
pub fn publish(state: &State, routes: &OwnRoutes) -> Writes {
    Writes::from_iter(state.records.update_host_routes(state.id(), &routes.on_link, &routes.routed))
}

/// Returns the routes of all members, except those that left or were removed with `weft forget`.
pub fn of_members(state: &State) -> Vec<HostRoute> {
    let mut all = Vec::new();
    for member in state.members().filter(|member| !member.state.is_gone()) {
        let routes = state.records.host_routes.get(&member.id).into_iter().flat_map(|it| it.iter());
        all.extend(routes.map(|(to, reach)| HostRoute { member: member.name.clone(), to, reach }));
    }
    all
}

/// Returns the routes and name servers of all current members, each with the member's name.
pub fn by_host(state: &State) -> Vec<(String, IpNetwork)> {
    of_members(state).into_iter().map(|route| (route.member, route.to)).collect()
}
