//! What the agent's tasks observe on the host and on its paths. The node takes each observation as
//! an input, and does not answer it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_networkdb::report_rejected_keys;

use super::Node;
use crate::backend_reports::Report;
use crate::encryption::{Inspection, Obstacle};
use crate::endpoints::{Hold, Sandbox};
use crate::mesh::{self, Contact};
use crate::paths::{Announcement, PathStatus};
use crate::peers::Verdicts;

/// An input of [`Node::observe`].
#[derive(Debug)]
pub enum Observation {
    /// The results of the tunnel probes, which steer new connections.
    Verdicts(Verdicts),
    /// A peer's tunnel is down. NAT may have given the peer a new source address.
    TunnelDown(NodeId),
    /// The result of [`Paths::announcement`](crate::paths::Paths::announcement).
    Paths(Announcement),
    /// The result of [`Paths::statuses`](crate::paths::Paths::statuses), for the table of peers.
    PathStatuses(SortedMap<NodeId, PathStatus>),
    /// The data path has the tunnel to an introduced peer.
    TunnelReady(Contact),
    /// A peer has rejected all keys of this node in an introduction.
    KeysRejected(NodeId),
    /// The configured join addresses, while a peer is unreachable.
    Seeds(Vec<SocketAddr>),
    /// An endpoint's DNS name, and its addresses.
    Resolved(String, Vec<IpAddr>),
    /// The addresses of the host's uplink.
    UplinkAddresses(Vec<IpAddr>),
    /// The subnets of the host's interfaces.
    HostSubnets(Vec<IpNetwork>),
    /// The largest MTUs that the uplink permits in a network.
    Mtus {
        /// For an unencrypted network.
        plain: u32,
        /// For an encrypted network.
        encrypted: u32,
    },
    /// This host cannot enforce policies.
    CannotEnforce,
    /// The networks that this host forwards traffic into.
    Forwarded(BTreeSet<NetworkId>),
    /// An engine's latest data about a network that it uses.
    Hold(Hold),
    /// A local endpoint's sandbox, with its new gateways.
    Gateways(EndpointId, Box<Sandbox>),
    /// All local endpoints that are shutting down.
    Stopping(BTreeSet<EndpointId>),
    /// A local endpoint's health, and the virtual IPs that it serves if those have changed.
    Health(EndpointId, Report, Option<Vec<IpAddr>>),
    /// The result of an inspection in `weft network encrypt`.
    Inspected(Inspection, Vec<Obstacle>),
}

impl Node {
    /// Handles an observation.
    pub fn observe(&mut self, observation: Observation, now: Instant) {
        match observation {
            Observation::Verdicts(verdicts) => {
                self.state.tracker.set_verdicts(&self.db, &verdicts, now);
            }
            Observation::TunnelDown(peer) => self.with_db(now, |db| db.request_stream(peer, now)),
            Observation::Paths(announcement) => self.announce_paths(announcement, now),
            Observation::PathStatuses(statuses) => self.state.tracker.set_path_statuses(statuses),
            Observation::TunnelReady(peer) => self.greet(&peer, now),
            Observation::KeysRejected(peer) => {
                let is_member = self.member(peer).is_some_and(|it| !it.state.is_gone());
                if is_member && !self.is_in_contact(peer) {
                    self.with_db(now, |db| report_rejected_keys(db, peer));
                }
            }
            Observation::Seeds(mut seeds) => {
                seeds.retain(|it| !mesh::is_mesh_node(self) && self.is_unknown_address(*it));
                self.with_db(now, |db| db.dial_seeds(&seeds, now));
            }
            Observation::Resolved(name, addresses) => self.set_resolved(&name, &addresses),
            Observation::UplinkAddresses(addresses) => self.set_local_addresses(&addresses, now),
            Observation::HostSubnets(subnets) => self.set_host_subnets(subnets),
            Observation::Mtus { plain, encrypted } => {
                self.note_mtu(|it| if it.is_encrypted() { encrypted } else { plain }, now);
            }
            Observation::CannotEnforce => self.give_up_enforcing(now),
            Observation::Forwarded(networks) => self.forward_into(networks, now),
            Observation::Hold(hold) => self.renew_hold(hold),
            Observation::Gateways(id, sandbox) => self.set_gateways(id, &sandbox, now),
            Observation::Stopping(endpoints) => self.set_stopping(&endpoints, now),
            Observation::Health(id, report, serves) => self.publish_report(id, report, serves, now),
            Observation::Inspected(of, obstacles) => self.finish_inspection(&of, obstacles, now),
        }
    }
}
