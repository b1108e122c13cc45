//! Reports the routing rules and firewall rules that cut off a network's traffic.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use weft_api::control::{Check, NetworkResource};
use weft_collections::SortedMap;
use weft_datapath::routing::host_paths::{Diversion, Outcome, Probe, Subject, Traffic};

use super::gateway_bridge::missing_rules;

const LISTED_MAX: usize = 6;
pub(super) const UNMANAGED_HINT: &str = "\
    make the host's network manager (systemd-networkd, NetworkManager, ConnMan) ignore the \
    interfaces `docker*`, `veth*`, `weft-*`, `ws*`, `wh*` and `wx*`";

/// Reports that the host's default route uses a link that leads only to containers.
pub fn misplaced_default_route(link: &str) -> Check {
    let detail = format!(
        "the host's default route uses `{link}`, which leads only to containers, so the host and \
         its containers have no egress"
    );
    let hint = format!("{UNMANAGED_HINT}; then delete that route, which `ip route` shows");
    Check::fail("routing", detail, hint)
}

/// Returns one warning for each routing rule.
pub fn routing(diversions: &[Diversion], networks: &[NetworkResource]) -> Vec<Check> {
    let mut rules = SortedMap::<_, BTreeSet<String>>::new();
    for Diversion { pool, traffic, priority, action } in diversions {
        let network = network(*pool, networks);
        let family = if pool.is_ipv4() { 4 } else { 6 };
        rules.entry((priority, family, action)).or_default().insert(match traffic {
            Traffic::FromHost => format!("from this host to {network}"),
            Traffic::FromOutside => format!("from outside to {network}"),
            Traffic::Egress => format!("from {network} to the outside"),
        });
    }
    let checks = rules.into_iter().map(|((priority, family, action), packets)| {
        Check::warn(
            format!("routing rule {priority}"),
            format!("this IPv{family} rule (`{action}`) takes the packets {}", listed(&packets)),
            format!(
                "`ip -{family} rule show priority {priority}` prints the rule; unless this is \
                 intended, exclude the networks' subnets from the rule or from its table"
            ),
        )
    });
    checks.collect()
}

/// Returns one warning for each firewall rule or policy that dropped a probe of container traffic,
/// and a failure if Docker's rules are missing.
pub fn firewall(probes: &[Probe], networks: &[NetworkResource]) -> Vec<Check> {
    let mut rules = SortedMap::<_, Vec<&Probe>>::new();
    let missing = probes.iter().find_map(missing_rules);
    for probe in probes.iter().filter(|probe| !(probe.uses_bridge && missing.is_some())) {
        let rule = match &probe.outcome {
            _ if matches!(probe.subject, Subject::Between(..)) => continue,
            Outcome::Forwarded | Outcome::NotMasqueraded | Outcome::Unknown => continue,
            Outcome::Dropped { chain, handle } => Some((chain.as_str(), *handle)),
            Outcome::DroppedByLegacyRules => None,
        };
        rules.entry(rule).or_default().push(probe);
    }
    let dropped = rules.into_iter().map(|(rule, probes)| dropped(rule, &probes, networks));
    missing.into_iter().chain(dropped).collect()
}

fn dropped(
    rule: Option<(&str, Option<u64>)>,
    probes: &[&Probe],
    networks: &[NetworkResource],
) -> Check {
    let describe = |Probe { subject, from, to, protocol, uses_bridge, .. }: &&Probe| match subject {
        Subject::Egress(_) if *uses_bridge => format!("egress from `docker_gwbridge` to {to}"),
        Subject::Reply(_) if *uses_bridge => "UDP replies to `docker_gwbridge`".to_owned(),
        Subject::Between(input, output) => format!("from `{input}` to `{output}`"),
        Subject::Egress(pool) => format!("egress from {} to {to}", network(*pool, networks)),
        Subject::Reply(pool) => format!("UDP replies to {}", network(*pool, networks)),
        Subject::PublishedPort => format!("published port {}/{protocol} from {from}", to.port()),
    };
    // Blocked replies add nothing if the rule blocks the requests too.
    let blocks_egress = probes.iter().any(|probe| matches!(probe.subject, Subject::Egress(_)));
    let shown = probes
        .iter()
        .filter(|probe| !(blocks_egress && matches!(probe.subject, Subject::Reply(_))));
    let traffic = listed(&shown.map(describe).collect());
    let uses_bridge = |wanted| probes.iter().any(|probe| probe.uses_bridge == wanted);
    let links = |wefts: &str| match (uses_bridge(false), uses_bridge(true)) {
        (true, true) => format!("`{wefts}` and `docker_gwbridge`"),
        (false, true) => "`docker_gwbridge`".to_owned(),
        (_, false) => format!("`{wefts}`"),
    };
    let restart =
        if uses_bridge(true) { "; if Docker's rules are gone, restart Docker" } else { "" };
    let Some((chain, handle)) = rule else {
        return Check::warn(
            "firewall iptables-legacy",
            format!("a rule outside nftables blocked these probes: {traffic}"),
            format!(
                "`iptables-legacy -S` and `ip6tables-legacy -S` show the rules; unless this is \
                 intended, accept packets from and to {} ahead of the rule that blocks \
                 them{restart}",
                links("weft-+")
            ),
        );
    };
    let cause = handle.map_or("the policy".to_owned(), |one| format!("the rule with handle {one}"));
    let detail = format!("{cause} of chain `{chain}` blocked these probes: {traffic}");
    if !chain.starts_with("inet firewalld ") {
        let hint = format!(
            "`nft --handle list ruleset` shows the chain; unless this is intended, accept packets \
             from and to the interfaces {} there",
            links("weft-*")
        );
        return Check::warn(format!("firewall {chain}"), detail, hint);
    }
    let hint = if chain.contains("PREROUTING") {
        "unless this is intended, check `IPv6_rpfilter` in /etc/firewalld/firewalld.conf"
    } else if uses_bridge(true) {
        "unless this is intended, restart Docker, which assigns `docker_gwbridge` to the zone \
         `docker`, and check `firewall-cmd --list-all-policies`"
    } else if probes.iter().any(|probe| probe.subject != Subject::PublishedPort) {
        "unless this is intended, run `firewall-cmd --permanent --zone=trusted \
         --change-interface=weft-+ && firewall-cmd --reload`; containers then also reach all \
         ports of this host"
    } else {
        "unless this is intended, set `StrictForwardPorts=no` in /etc/firewalld/firewalld.conf, \
         and check `firewall-cmd --list-all-policies`"
    };
    Check::warn(format!("firewall {}", "firewalld"), detail, hint)
}

fn network(pool: IpNetwork, networks: &[NetworkResource]) -> String {
    let owner = networks.iter().find(|one| one.subnets.iter().any(|subnet| subnet.pool == pool));
    owner.map_or(pool.to_string(), |network| format!("`{}`", network.name))
}

pub(super) fn listed(items: &BTreeSet<String>) -> String {
    let mut shown: Vec<_> = items.iter().take(LISTED_MAX).cloned().collect();
    let more = items.len() - shown.len();
    shown.extend((more > 0).then(|| format!("and {more} more")));
    shown.join(", ")
}
