//! Inspects the path on which a host sends or forwards packets to a container.
//!
//! Both hosts probe the tunnel with full-size packets. Pings would not work here: a policy may deny
//! them, and a host that only forwards a published port cannot send into the network.

use std::iter::once;
use std::net::IpAddr;

use weft_agent_diagnostics::doctor::tunnels::{Outcome, PeerProbe};
use weft_agent_diagnostics::peer_messages::{Call, FarEnd, HostPathRequest};
use weft_agent_diagnostics::trace::HostPath;
use weft_agent_diagnostics::trace::side::{
    ContainerState, Elsewhere, HostObservation, PeerLocation, Underlay, judge,
};
use weft_agent_diagnostics::tunnels::Path;
use weft_api::control::{ContainerResource, ControlError, HopState, TraceHop};
use weft_api::{Definition, NodeId};
use weft_node::endpoints::Endpoint;
use weft_planner::names;

use super::Tracer;
use super::access::fault;
use super::agent_state::RemoteEndpoint;
use super::container::{self, InterfaceId};
use super::walk::device;
use crate::control::Answer;
use crate::peer_calls::Timeouts;

const TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 8000);
/// The hops that check a host's entries for a remote container.
const ENTRIES: [&str; 2] = ["tunnel neighbour", "tunnel fdb"];

impl Tracer {
    /// Asks both nodes for their parts of the path. `from` is a node's id and name.
    pub(super) async fn host_path(
        &self,
        from: (NodeId, &str),
        server: &ContainerResource,
        address: IpAddr,
    ) -> HostPath {
        let to = FarEnd { endpoint: server.endpoint, node: server.node };
        let request = HostPathRequest { network: server.network_id, from: from.0, to, address };
        let part = |node| self.peers.call::<HostPath>(node, TIMEOUTS, Call::HostPath(request));
        let near =
            async { if from.0 == to.node { Ok(HostPath::default()) } else { part(from.0).await } };
        let (near, far) = tokio::join!(near, part(to.node));
        let (mut path, mut missing) = (HostPath::default(), Vec::new());
        for (host, part) in [(from.1, near), (&*server.host, far)] {
            match part {
                Ok(part) => {
                    path.hops.extend(part.hops);
                    path.is_narrow |= part.is_narrow;
                }
                Err(error) => missing.push((host, error.error)),
            }
        }
        for (host, cause) in missing {
            let detail = format!("`{host}` was not inspected: {cause}");
            let hint = format!("check that `{host}` is up, and run `weft doctor` there");
            let agent = fault(host, "agent", detail, hint);
            // Only an agent replies to tunnel probes, so their loss says nothing about the tunnel.
            let mut faults = path.hops.iter_mut().filter(|hop| hop.state == HopState::Fault);
            match faults.find(|hop| hop.hop == "underlay" && !path.is_narrow) {
                Some(hop) => *hop = agent,
                None => path.hops.push(TraceHop { state: HopState::Unknown, ..agent }),
            }
        }
        path
    }

    /// Inspects this host's part: that of the sender, of the container, or both.
    pub(crate) async fn host_path_part(&self, request: HostPathRequest) -> Answer<HostPath> {
        let may_be_pending =
            |hop: &TraceHop| hop.state == HopState::Fault && ENTRIES.contains(&&*hop.hop);
        let is_pending = |path: &HostPath| path.hops.iter().any(may_be_pending);
        self.await_entries(|| self.inspect_host_path(request), is_pending).await
    }

    async fn inspect_host_path(&self, request: HostPathRequest) -> Answer<HostPath> {
        let HostPathRequest { network: id, from, to, address } = request;
        let known = self.core.with_node(move |node, _| {
            let network =
                node.db().definition(id).filter(|it| Definition::is_built_in(&it.driver))?;
            let (endpoint, far) = if to.node == node.id() {
                (Some(node.endpoints().get(to.endpoint)?.clone()), FarEnd { node: from, ..to })
            } else {
                (None, to)
            };
            let far = (from != to.node).then(|| RemoteEndpoint::of(node, id, far));
            Some((node.member_name(node.id()), network.clone(), endpoint, far))
        });
        let unknown = || ControlError::not_found("the container is in no Weft network");
        let (host, network, endpoint, far) = known.await?.ok_or_else(unknown)?;
        let kernel = self.overlay.inspect(id).await.ok();
        let far = match far.transpose()? {
            Some(far) => Some(self.full_size_tunnel(&network, &far, address).await),
            None => None,
        };
        let is_narrow = far.as_ref().is_some_and(|far| is_narrow(&far.underlay));
        let mut hops = judge(&HostObservation {
            host,
            name: endpoint.as_ref().map(Endpoint::called).unwrap_or_default(),
            addresses: vec![address],
            to: vec![address],
            inside: inside(endpoint.as_ref()).await,
            port: names::port(to.endpoint),
            bridge: device(&network, Some(&address), names::bridge),
            kernel,
            lookup: None,
            far: far.map_or(PeerLocation::Here(None), |far| PeerLocation::Elsewhere(Box::new(far))),
            pings: Vec::new(),
        });
        if endpoint.is_some() {
            hops.retain(|hop| hop.hop != "route" && !ENTRIES.contains(&&*hop.hop));
            hops.reverse();
        } else {
            hops.retain(|hop| hop.hop != "container");
        }
        Ok(HostPath { hops, is_narrow })
    }

    /// A WireGuard handshake is small, so an encrypted network also gets an unencrypted probe of
    /// the same size on the wire. Only a size limit counts, because the VXLAN port may be closed.
    async fn full_size_tunnel(
        &self,
        network: &Definition,
        far: &RemoteEndpoint,
        address: IpAddr,
    ) -> Elsewhere {
        let mut tunnel = self.tunnel_to(network, far, Some(&address)).await;
        if matches!(tunnel.underlay, Underlay::Encrypted { agreed: true, .. }) {
            let overhead = self
                .prober
                .full_size(once(None))
                .saturating_sub(self.uplink.largest_mtu(&network.driver));
            let plain = self.probe_tunnel(far, self.size_of(network) + overhead).await;
            if is_narrow(&plain) {
                tunnel.underlay = plain;
            }
        }
        tunnel
    }
}

const fn is_narrow(underlay: &Underlay) -> bool {
    matches!(
        underlay,
        Underlay::Plain(_, PeerProbe { outcome: Outcome::Path(Path::Narrow { .. }), .. })
    )
}

async fn inside(endpoint: Option<&Endpoint>) -> ContainerState {
    let Some(endpoint) = endpoint else { return ContainerState::Nowhere };
    match container::open(endpoint) {
        Ok(namespace) => container::inspect(&namespace, &InterfaceId::of(endpoint), &[]).await.0,
        Err(state) => state,
    }
}
