//! Finds the networks, services and published ports that both sides of a partition created.

use weft_agent_client::text::listed;
use weft_agent_client::views::{Condition, Finding, Severity};
use weft_api::{Definition, NetworkId};
use weft_collections::SortedSet;
use weft_node::State;
use weft_node::access::port_conflicts::{LostPort, remove_losers};
use weft_node::access::{self, declarations, port_edits};
use weft_node::conflicts::shared_resource;
use weft_node::services::Service;
use weft_node::services::scoped::{self, ScopedService};

/// A conflict and its outcome.
#[derive(Debug, Clone)]
pub struct Conflict {
    /// The object that lost or was merged.
    pub subject: String,
    /// The rest of the sentence, which names the winner.
    pub text: String,
    /// `Info` if nothing was lost.
    pub severity: Severity,
}

/// A conflict that lasts until an operator ends it.
#[derive(Debug)]
pub struct OpenConflict {
    /// The loser's network.
    pub network: NetworkId,
    /// The description.
    pub conflict: Conflict,
    /// The warning of `weft doctor`.
    pub finding: Finding,
}

impl OpenConflict {
    fn new(
        network: NetworkId,
        condition: Condition<'_>,
        subject: String,
        text: String,
        hint: String,
    ) -> Self {
        let finding = Finding::warn(condition, format!("{subject} {text}"), hint);
        Self { network, conflict: Conflict { subject, text, severity: Severity::Warning }, finding }
    }
}

/// Lists the frozen networks, and the ports that two services publish.
pub fn open(state: &State) -> Vec<OpenConflict> {
    let networks = state.definitions().filter_map(|network| frozen(state, network));
    // Networks that never share a host do not compete for its ports.
    let ports = remove_losers(&mut access::published(state)).into_iter().filter(|port| {
        let both = state.definition(port.loser.0).zip(state.definition(port.winner.0));
        both.is_none_or(|(loser, winner)| shared_resource(loser, winner).is_none())
    });
    networks.chain(ports.map(|port| closed(state, port))).collect()
}

fn frozen(state: &State, network: &Definition) -> Option<OpenConflict> {
    let (winner, id) = (state.frozen_by(network.id)?, network.id.short());
    let kept = if winner.name == network.name { "name" } else { "subnet or VNI" };
    let text = format!(
        "is frozen and works only on its current hosts: `{}` ({}) keeps the {kept}",
        winner.name,
        winner.id.short()
    );
    let hint = format!(
        "detach its containers (`weft ps {id}`), run `weft network rm {id}`, and attach them \
         again; with Docker, recreate the network on their hosts"
    );
    let condition = Condition::NetworkFrozen(&network.name);
    Some(OpenConflict::new(network.id, condition, format!("network {id}"), text, hint))
}

fn closed(state: &State, LostPort { port, loser, winner }: LostPort) -> OpenConflict {
    let (network, name) = (loser.0, access::service_of(&loser.1));
    let subject = format!("port {port} of service {name}");
    let text = format!(
        "is closed: service `{}` in `{}` keeps the port",
        access::service_of(&winner.1),
        state.network_name(winner.0)
    );
    let hint = format!(
        "publish another port, or run `weft service rm {name} --network {}`",
        network.short()
    );
    let network_name = state.network_name(network);
    OpenConflict::new(network, Condition::PortConflict(name, &network_name), subject, text, hint)
}

/// Lists the services whose published ports two nodes changed concurrently, with their networks.
pub fn overruled_ports(state: &State) -> Vec<(NetworkId, Conflict)> {
    let describe = |one: port_edits::Overruled| {
        let (winner, loser) = (state.member_name(one.winner), state.member_name(one.loser));
        let subject = format!("ports of service {}", one.service);
        let text = format!(
            "were changed concurrently on `{loser}` and `{winner}`; the change from `{winner}` is \
             in force"
        );
        (one.network, Conflict { subject, text, severity: Severity::Warning })
    };
    port_edits::overruled(state).into_iter().map(describe).collect()
}

/// Lists a network's services that were created more than once. They need no operator.
pub fn merged_services(state: &State, network: &Definition) -> Vec<Conflict> {
    let merged = scoped::of_network(state, network).into_iter().filter(|service| {
        let ipv4 = service.addresses.iter().filter(|address| address.is_ipv4()).count();
        ipv4 > 1 || service.addresses.len() - ipv4 > 1
    });
    let describe = |ScopedService { service: Service { name, addresses, .. }, .. }| {
        let all = scoped::reservations(state, network).into_iter();
        let versions: SortedSet<_> =
            all.map(|it| it.name).filter(|it| it.name == name.name).collect();
        let has_loser =
            versions.len() > 1 && declarations::settings(state, network.id, &name.name).is_none();
        let mut kept = vec![format!("the virtual IPs {}", listed(addresses))];
        kept.extend(name.port.map(|port| format!("the health check on port {port}")));
        let published = access::published(state).remove(&(network.id, name.name.clone()));
        let ports = published.into_iter().flat_map(|record| record.publication.ports);
        kept.extend(ports.map(|port| format!("the published port {port}")));
        Conflict {
            subject: format!("service {}", name.name),
            text: format!("was created more than once, and keeps {}", kept.join("; ")),
            severity: if has_loser { Severity::Warning } else { Severity::Info },
        }
    };
    merged.map(describe).collect()
}
