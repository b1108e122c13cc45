//! The queries that the engine must not answer from a Weft network. The engine knows all of its
//! host's containers there, also those that the client must not get.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::Directory;
use crate::answer::{asked_name, deny, fail};
use crate::query::renamed;
use crate::view::View;

/// How to answer a query that the resolver has no record for, and must not simply forward.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Withheld {
    /// The queries that may find the name in the client's other networks, in search order. Each
    /// follows an A query for its name.
    pub alternatives: Vec<(Vec<u8>, Vec<u8>)>,
    /// The response if no alternative has an answer.
    pub response: Vec<u8>,
    subnets: Vec<IpNetwork>,
}

impl Withheld {
    /// Whether the engine has found the name outside the Weft networks.
    pub fn accepts(&self, found: &[IpAddr]) -> bool {
        let is_in_weft = |ip: &IpAddr| self.subnets.iter().any(|subnet| subnet.contains(*ip));
        !found.is_empty() && !found.iter().any(is_in_weft)
    }
}

impl Directory {
    /// Returns `None` if a query that the resolver cannot answer may be forwarded as it is.
    pub fn withheld(&self, query: &[u8], view: &View) -> Option<Withheld> {
        let (name, search) = (asked_name(query)?, self.search(view));
        let may_lead_to_standby = search.may_lead_to_standby(&name);
        if !may_lead_to_standby && !search.withholds(&name) {
            return None;
        }
        let others = view.networks.iter().filter(|network| network.id.is_none());
        let qualified = others.filter_map(|it| Some(format!("{name}.{}", it.names.first()?)));
        let alternatives =
            [name.clone()].into_iter().chain(qualified).filter(|_| !may_lead_to_standby);
        let alternatives =
            alternatives.filter_map(|it| crate::ask(0, &it).zip(renamed(query, &it)));
        let weft = view.networks.iter().filter(|network| network.id.is_some());
        Some(Withheld {
            alternatives: alternatives.collect(),
            // Clients retry after SERVFAIL, and the engine will report the client soon.
            response: if search.is_unidentified() { fail(query) } else { deny(query) }?,
            subnets: weft.flat_map(|network| network.subnets.iter().copied()).collect(),
        })
    }
}
