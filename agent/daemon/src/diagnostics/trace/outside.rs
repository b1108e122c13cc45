//! Traces a connection from an address outside the cluster.
//!
//! Weft cannot send from such an address. So the trace inspects everything behind the published
//! port, and predicts the policy's verdict. It can find a fault, but never reports success.

use std::net::IpAddr;

use weft_agent_client::views::{Destination, Outcome, Port, Trace};
use weft_agent_diagnostics::probe::capture::Flows;
use weft_agent_diagnostics::probe::expected::ExpectedProbes;
use weft_agent_diagnostics::probe::observer::Role;
use weft_agent_diagnostics::trace::summary::{Owner, Parts, Tested};
use weft_api::control::{ControlError, HopState, TraceHop};

use super::access::{AccessRecords, fault};
use super::ends::{End, describe, dns_name};
use super::published::Entrance;
use super::targets::{self, Host, Server, Target};
use super::{Tracer, policy, watches};
use crate::control::Answer;
use crate::diagnostics::directory::Directory;

const HINT: &str = "trace to a published port, as NODE:PORT";

impl Tracer {
    /// `text` is a node, an address, or a published service, which is traced through this node.
    pub(super) async fn trace_from_outside(
        &self,
        (directory, hosts): (&Directory, &[Host]),
        from: IpAddr,
        (text, mut port): (&str, Port),
    ) -> Answer<Trace> {
        let own = hosts.first().ok_or_else(|| ControlError::unavailable("this node has left"))?;
        let access = self.core.with_node(|node, _| AccessRecords::of(node)).await?;
        let mut name = text.to_owned();
        let address = if let Ok(address) = text.parse() {
            address
        } else if let Some(host) = hosts.iter().find(|host| host.name == text) {
            address_for(host, from)
        } else if let Some(mapping) = access.mapping_of(&dns_name(text), port) {
            let bound = mapping.address.filter(|ip| !ip.is_unspecified());
            (name, port.number) =
                (bound.map_or(own.name.clone(), |ip| ip.to_string()), mapping.port);
            bound.unwrap_or(address_for(own, from))
        } else {
            let error =
                format!("`{text}` is neither a node nor a service that publishes this port");
            return Err(ControlError::not_found(error).with_hint(HINT));
        };
        if address.is_ipv4() != from.is_ipv4() {
            let error = format!("`{from}` and `{text}` have no IP version in common");
            return Err(
                ControlError::invalid(error).with_hint("specify the destination by address")
            );
        }
        let client = describe(&End::Outside(from), &[]);
        let target = targets::at(&[address], directory, &[], hosts).first().copied();
        let target = target.unwrap_or(Target { address, server: Server::Outside });
        let entrance = access.entrance(&target, port, directory);
        let tested = match (access.explain(&client, &target, port), &entrance) {
            (Some(closed), _) => vec![result(&target, Outcome::Refused, closed)],
            (None, Some(entrance)) => self.inspect_backends(from, entrance).await?,
            (None, None) => {
                let mut tested = unpublished(&own.name, &target, port);
                if let Server::Host(host) = target.server
                    && let Some(hop) =
                        self.predict_at_port((&host.name, &[from]), address, port).await
                {
                    tested.apply_policy(hop);
                }
                vec![tested]
            }
        };
        let parts = Parts {
            from: client,
            destination: Destination { host: name, port: Some(port) },
            name: None,
            is_name_usable: true,
            tested,
            skipped: entrance.map_or(0, |one| one.skipped),
        };
        Ok(parts.summarise())
    }

    async fn inspect_backends(&self, from: IpAddr, entrance: &Entrance<'_>) -> Answer<Vec<Tested>> {
        let roles = (entrance.backends.iter())
            .map(|one| ((one.container.node, Some(one.container.endpoint)), Role::Server))
            .collect();
        let flows = Flows { port: entrance.port, source_ports: Vec::new() };
        let watches = watches::requests(roles, flows, ExpectedProbes::default())?;
        let (paths, observations) = self.watched(watches, self.host_paths(entrance.paths())).await;
        let addresses: Vec<_> = entrance.backends.iter().map(|one| one.address).collect();
        let to = (&*addresses, policy::port_of(Some(entrance.port)));
        let denials =
            self.predict_denials(entrance.network, (&entrance.host.name, &[from]), to).await;
        let mut denials = denials.unwrap_or_default();
        let results = entrance.backends.iter().map(|backend| {
            let mut tested = entrance.inspect(backend, &paths, &observations);
            if let Some(hop) = denials.remove(&backend.address) {
                tested.apply_policy(hop);
            }
            tested
        });
        Ok(results.collect())
    }
}

/// Returns the host's advertised address, unless only another one has the client's IP version.
fn address_for(host: &Host, client: IpAddr) -> IpAddr {
    let mut all = [&host.address].into_iter().chain(&host.other_addresses);
    *all.find(|ip| ip.is_ipv4() == client.is_ipv4()).unwrap_or(&host.address)
}

/// Judges a destination that is not the published port of a Weft service.
fn unpublished(host: &str, target: &Target<'_>, port: Port) -> Tested {
    let address = target.address;
    if matches!(target.server, Server::Container { .. } | Server::Service(_)) {
        let detail = format!("{address} is in a Weft network, which outside clients cannot reach");
        return result(target, Outcome::Dropped, fault(host, "way in", detail, HINT.to_owned()));
    }
    let detail = format!(
        "no Weft service publishes port {} at {address}, and other ports cannot be tested from an \
         outside address",
        port.number
    );
    let hint = "trace from another node, or connect from the real client";
    let hop = fault(host, "way in", detail, hint.to_owned());
    result(target, Outcome::NoReply, TraceHop { state: HopState::Unknown, ..hop })
}

fn result(target: &Target<'_>, outcome: Outcome, finding: TraceHop) -> Tested {
    let (end, owner, hops) = (target.end(), Owner::Machine, Vec::new());
    Tested { end, owner, outcome, finding, hops, round_trip_us: None, passes_full_size: false }
}
