//! Finds the backends to which the eBPF load balancer sent a trace's test connections.

use std::net::SocketAddr;

use weft_agent_client::views::{Port, Protocol};
use weft_agent_diagnostics::peer_messages::Observations;
use weft_api::EndpointId;
use weft_planner::publish;

use super::Tracer;
use super::targets::{Server, Target};

impl Tracer {
    /// Replaces virtual IPs with backends in the packet capture of a client container. The load
    /// balancer runs at the container's bridge port, so the capture cannot show its choice. `flows`
    /// are the targets, each with the source port of its connection.
    pub(super) async fn note_backends(
        &self,
        observations: &mut Observations,
        client: Option<EndpointId>,
        port: Port,
        flows: Vec<(&Target<'_>, u16)>,
    ) {
        let mut captures = observations.endpoints.iter_mut();
        let Some((_, capture)) = captures.find(|(id, _)| Some(*id) == client) else { return };
        let protocol = match port.protocol {
            Protocol::Tcp => publish::Protocol::Tcp,
            Protocol::Udp => publish::Protocol::Udp,
        };
        for (target, source_port) in flows {
            let Server::Service(view) = target.server else { continue };
            let Some(seen) = capture.sightings.get_mut(&source_port) else { continue };
            let (Some(from), Some(to)) = (seen.request_from, &mut seen.request_out) else {
                continue;
            };
            let (network, ends) =
                (view.service.network_id, (SocketAddr::new(from, source_port), *to));
            let backend = self.overlay.service_backend(network, protocol, ends).await;
            to.set_ip(backend.unwrap_or(to.ip()));
        }
    }
}
