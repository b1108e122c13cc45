//! The source of a trace's connections: a local container, or this host.

use std::collections::BTreeSet;

use weft_api::control::{ContainerResource, TraceEnd};
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::SharedSort;
use weft_node::Node;

use super::access::AccessRecords;
use super::ends::{End, Pair, end, own};
use super::targets::{Server, Target};

/// The source of the connections.
pub(super) struct Client {
    pub(super) node: NodeId,
    pub(super) end: TraceEnd,
    /// The container's endpoints, the one with the default route first. Empty for a host.
    pub(super) endpoints: Vec<ContainerResource>,
    /// The encrypted networks. A packet capture on a host cannot read their traffic.
    pub(super) encrypted: BTreeSet<NetworkId>,
    pub(super) access: AccessRecords,
}

impl Client {
    pub(super) fn of(node: &Node, endpoint: Option<EndpointId>) -> Self {
        let namespace = endpoint.and_then(|id| node.endpoints().get(id)?.sandbox.as_ref());
        let mut joined: Vec<_> =
            node.endpoints().all().filter_map(|one| Some((one, one.sandbox.as_ref()?))).collect();
        joined.retain(|(_, sandbox)| namespace.is_some_and(|own| own.key == sandbox.key));
        joined.shared_sort_by_key(|(_, sandbox)| !sandbox.default_route);
        let endpoints: Vec<_> = joined.into_iter().map(|(one, _)| own(node, one)).collect();
        let host = node.member_name(node.id());
        let end = match endpoints.iter().find(|one| Some(one.endpoint) == endpoint) {
            Some(one) => {
                let all: Vec<_> = endpoints.iter().flat_map(|own| own.addresses.clone()).collect();
                end(one, &all)
            }
            None => TraceEnd {
                name: host.clone(),
                addresses: node
                    .db()
                    .member(node.id())
                    .map(|own| own.addr.ip())
                    .into_iter()
                    .collect(),
                host: Some(host),
                network: None,
                endpoint: None,
            },
        };
        let encrypted = node.db().definitions().filter(|one| one.is_encrypted());
        let (encrypted, access) = (encrypted.map(|one| one.id).collect(), AccessRecords::of(node));
        Self { node: node.id(), end, endpoints, encrypted, access }
    }

    pub(super) fn host(&self) -> &str {
        self.end.host.as_deref().unwrap_or_default()
    }

    /// Returns the source and destination for tracing the path to a target, or `None` if that path
    /// cannot be traced.
    pub(super) fn pair(&self, target: &Target<'_>) -> Option<Pair> {
        let (from, to) = match target.server {
            Server::Container { container, .. } => {
                let from = self.endpoints.iter().find(|own| own.network_id == container.network_id);
                (
                    from.filter(|own| own.endpoint != container.endpoint)?,
                    End::Container(container.clone()),
                )
            }
            Server::Host(_) | Server::Outside => {
                (self.endpoints.first()?, End::Outside(target.address))
            }
            Server::Service(_) => return None,
        };
        let pair = Pair::new(End::Container(from.clone()), to, &BTreeSet::from([target.address]));
        (!pair.to_addresses.is_empty()).then_some(pair)
    }
}
