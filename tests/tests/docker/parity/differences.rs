//! The intended differences: one rule per row of the table in docs/reference/docker-plugin.md.

use super::check::{Check, Client, Flow, Target};
use super::probe::NO_REPLY;
use super::scenario::{Action, NetworkKind, Scenario, Step};

const HEADING: &str = "## Differences from Docker's networks";

/// A check with different results.
pub(super) struct Mismatch<'m> {
    pub(super) scenario: &'m Scenario,
    pub(super) step: Option<Step>,
    pub(super) check: &'m Check,
    pub(super) bridge: &'m str,
    pub(super) weft: &'m str,
}

impl Mismatch<'_> {
    /// The kinds of a container's networks that are not internal.
    fn gateways(&self, container: usize) -> Vec<NetworkKind> {
        let networks = self.scenario.containers[container].networks.keys();
        let kinds = networks.map(|network| self.scenario.networks[*network]);
        kinds.filter(|kind| *kind != NetworkKind::Internal).collect()
    }
}

type Rule = fn(&Mismatch<'_>) -> bool;

/// The documented differences between Weft and Docker's bridge networks. Each has the first cell of
/// its table row in the Docker guide, and a rule that recognises the mismatches it explains.
pub(super) const ROWS: &[(&str, Rule)] = &[
    ("Address after a restart", address_after_restart),
    ("Host to container address", host_to_container),
    ("LAN to container address", lan_to_container),
    ("Published UDP port, from a container", published_udp_from_container),
    ("Published port with only internal networks left", published_on_internal_networks),
    ("Default route", default_route),
    ("Name on both a bridge and a Weft network", bridge_answers_first),
];

pub(super) fn row_of(mismatch: &Mismatch<'_>) -> Option<&'static str> {
    ROWS.iter().find(|(_, describes)| describes(mismatch)).map(|(row, _)| *row)
}

fn address_after_restart(one: &Mismatch<'_>) -> bool {
    let Some(Step { container, action: Action::Restart | Action::Replace }) = one.step else {
        return false;
    };
    let Check::Reuse(Flow { target: Target::Endpoint(to, network), protocol: "udp", .. }) =
        *one.check
    else {
        return false;
    };
    // The container moves to a vacated address, unless that address belongs to the other host.
    to == container
        && one.scenario.vacated.contains(&network)
        && [one.bridge, one.weft].contains(&NO_REPLY)
}

fn host_to_container(one: &Mismatch<'_>) -> bool {
    let (Check::Open(flow) | Check::Reuse(flow)) = *one.check else { return false };
    let (Client::Host, Target::Endpoint(to, network)) = (flow.client, flow.target) else {
        return false;
    };
    let is_promised = match one.scenario.networks[network] {
        NetworkKind::LocalBridge => true,
        NetworkKind::WeftGateway => {
            one.scenario.containers[to].engine == 0
                && one.gateways(to) == [NetworkKind::WeftGateway]
        }
        NetworkKind::EngineGateway | NetworkKind::Internal => false,
    };
    !is_promised && one.weft == NO_REPLY
}

fn lan_to_container(one: &Mismatch<'_>) -> bool {
    let (Check::Open(flow) | Check::Reuse(flow)) = *one.check else { return false };
    let (Client::Lan, Target::Endpoint(to, network)) = (flow.client, flow.target) else {
        return false;
    };
    // Docker lets the LAN connect directly to a container's address on a bridge network, if that
    // network provides the container's default route.
    let is_bridge = one.scenario.networks[network] == NetworkKind::LocalBridge;
    one.scenario.containers[to].published_port.is_some() && (one.weft == NO_REPLY || is_bridge)
}

fn published_udp_from_container(one: &Mismatch<'_>) -> bool {
    let Check::Open(Flow { client, target, protocol: "udp" }) = *one.check else { return false };
    let (Client::Container(from), Target::Published(to)) = (client, target) else { return false };
    !one.gateways(from).is_empty()
        && one.bridge == NO_REPLY
        && one.weft == format!("c{to} sees host")
}

fn published_on_internal_networks(one: &Mismatch<'_>) -> bool {
    let (Check::Open(flow) | Check::Reuse(flow)) = *one.check else { return false };
    matches!(flow.target, Target::Published(to) if one.gateways(to).is_empty())
        && one.weft == NO_REPLY
}

fn default_route(one: &Mismatch<'_>) -> bool {
    let (Some(step), Check::Reuse(flow)) = (one.step, one.check) else { return false };
    // After the default route moved to another bridge, an egress UDP flow depends on its conntrack
    // entry. Docker deletes the entries for a port whenever any container publishes that port.
    if let Flow { client: Client::Container(from), target: Target::Lan, protocol: "udp" } = *flow
        && one.scenario.containers[step.container].published_port.is_some()
        && one.gateways(from).len() > 1
        && one.bridge == NO_REPLY
    {
        return true;
    }
    let (Action::Connect(network, _) | Action::Disconnect(network)) = step.action else {
        return false;
    };
    let is_egress = flow.client == Client::Container(step.container)
        && !matches!(flow.target, Target::Endpoint(..));
    let kind = one.scenario.networks[network];
    let is_mixed = one.gateways(step.container).iter().any(|other| *other != kind);
    // With Weft, a UDP flow to a published port must survive, even if the port moves to another of
    // the container's networks.
    let may_break = is_mixed && (is_egress || flow.protocol == "tcp");
    (is_egress || flow.target == Target::Published(step.container))
        && kind != NetworkKind::Internal
        && (one.bridge == NO_REPLY || (may_break && one.weft == NO_REPLY))
}

fn bridge_answers_first(one: &Mismatch<'_>) -> bool {
    let (Check::Resolve(client, ..) | Check::ResolveAtStartup(client)) = *one.check else {
        return false;
    };
    let is_qualified = matches!(one.check, Check::Resolve(.., name) if name.contains('.'));
    let is_from = |answer: &str, network: usize| {
        answer.split(' ').all(|endpoint| endpoint.ends_with(&format!("@n{network}")))
    };
    !is_qualified
        && one.scenario.containers[client].networks.keys().any(|&network| {
            one.scenario.networks[network] == NetworkKind::LocalBridge
                && is_from(one.weft, network)
                && (0..network).any(|earlier| is_from(one.bridge, earlier))
        })
}

#[test]
fn the_documented_differences_are_the_tolerated_ones() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/docker-plugin.md");
    let page = std::fs::read_to_string(path).unwrap();
    let lines = page.split_once(HEADING).expect("the section").1.lines();
    let table = lines.skip_while(|line| !line.starts_with('|')).skip(2);
    let documented: Vec<&str> =
        table.map_while(|line| line.split('|').nth(1)).map(str::trim).collect();
    assert_eq!(documented, ROWS.iter().map(|(row, _)| *row).collect::<Vec<_>>());
}
