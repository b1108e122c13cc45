//! Reports the routing rules and firewall rules that cut off a network's traffic, or pass too much.
//! Also reports faults of the egress through `docker_gwbridge`, which Weft cannot repair.

use ipnetwork::IpNetwork;
use weft_agent_client::views::{Code, Condition, Finding};
use weft_api::control::NetworkResource;
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::routing::host_paths::{
    BridgeFault, Diversion, Outcome, Probe, Subject, Traffic,
};

const RESTART: &str = "restart Docker (`systemctl restart docker`)";

const LISTED_MAX: usize = 6;
pub(super) const UNMANAGED_HINT: &str = "\
    make the host's network manager (systemd-networkd, NetworkManager, ConnMan) ignore the \
    interfaces `docker*`, `veth*`, `weft-*`, `ws*`, `wh*` and `wx*`";

/// Reports that the host's default route uses a link that leads only to containers.
pub fn misplaced_default_route(link: &str) -> Finding {
    let detail = format!(
        "the host's default route uses `{link}`, which leads only to containers, so the host and \
         its containers have no egress"
    );
    let hint = format!("{UNMANAGED_HINT}; then delete that route, which `ip route` shows");
    Finding::fail(Condition::DefaultRouteMisplaced(link), detail, hint)
}

/// Reports that the host drops the packets for its containers that arrive on an interface.
pub fn closed_uplink(link: &str) -> Finding {
    let detail = format!(
        "interface `{link}` does not forward IPv4, so containers have no egress and no published \
         ports"
    );
    let hint = "set the interface's `forwarding` to 1 in `/proc/sys/net/ipv4/conf`, and in the \
                configuration of the program that turned it off";
    Finding::fail(Condition::UplinkNotForwarding(link), detail, hint)
}

/// Returns one finding for each routing rule. It is a warning if the rule affects only the host's
/// own packets.
pub fn routing(diversions: &[Diversion], networks: &[NetworkResource]) -> Vec<Finding> {
    let mut rules = SortedMap::<_, SortedSet<String>>::new();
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
        let closes = diversions.iter().any(|it| {
            (&it.priority, &it.action) == (priority, action) && it.traffic != Traffic::FromHost
        });
        let finding = if closes { Finding::fail } else { Finding::warn };
        finding(
            Condition::RoutingRuleDiverts(&priority.to_string()),
            format!("this IPv{family} rule (`{action}`) takes the packets {}", listed(&packets)),
            format!(
                "`ip -{family} rule show priority {priority}` prints the rule; unless this is \
                 intended, exclude the networks' subnets from the rule or from its table"
            ),
        )
    });
    checks.collect()
}

/// Returns one failure for each firewall rule or policy that dropped a probe of container traffic,
/// and one if Docker's rules are missing.
pub fn firewall(probes: &[Probe], networks: &[NetworkResource]) -> Vec<Finding> {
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

/// Applies the setting `accept_firewall_blocks` to a result of [`firewall`].
pub fn with_acceptance(mut finding: Finding, is_accepted: bool) -> Finding {
    if !finding.is_any(&[Code::FirewallBlocks, Code::FirewallLegacyBlocks]) {
        return finding;
    }
    if is_accepted {
        let detail = format!("`accept_firewall_blocks` is set, and {}", finding.detail);
        return Finding::ok(Condition::FirewallBlocksAccepted, detail);
    }
    let accept = "; for a deliberate allowlist, set `accept_firewall_blocks = true`";
    finding.hint.get_or_insert_default().push_str(accept);
    finding
}

/// Returns whether `checks` lack the result for `fault`, because a read or a probe has failed.
pub fn is_unexamined(fault: Code, checks: &[Finding]) -> bool {
    const PROBED: &[Code] =
        &[Code::FirewallBlocks, Code::FirewallLegacyBlocks, Code::GatewayRulesMissing];
    const ROUTED: &[Code] =
        &[Code::RoutingRuleDiverts, Code::DefaultRouteMisplaced, Code::UplinkNotForwarding];
    let has = |codes: &[Code]| checks.iter().any(|it| it.is_any(codes));
    let needs_bridge = PROBED.contains(&fault) || fault == Code::GatewayBridgeBroken;
    PROBED.contains(&fault) && has(&[Code::FirewallUnreadable, Code::FirewallNotProbed])
        || needs_bridge && has(&[Code::GatewayUnreadable])
        || ROUTED.contains(&fault) && has(&[Code::RoutingUnreadable])
}

fn dropped(
    rule: Option<(&str, Option<u64>)>,
    probes: &[&Probe],
    networks: &[NetworkResource],
) -> Finding {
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
    let Some((chain, handle)) = rule else {
        return Finding::fail(
            Condition::FirewallLegacyBlocks,
            "a rule outside nftables blocked these probes",
            format!(
                "`iptables-legacy -S` and `ip6tables-legacy -S` show the rules; unless this is \
                 intended, accept packets from and to {} ahead of the rule that blocks them{}",
                links("weft-+"),
                if uses_bridge(true) { "; if Docker's rules are gone, restart Docker" } else { "" }
            ),
        )
        .with_specifics(&traffic);
    };
    let cause = handle.map_or("the policy".to_owned(), |one| format!("the rule with handle {one}"));
    let summary = format!("{cause} of chain `{chain}` blocked these probes");
    if !chain.starts_with("inet firewalld ") {
        let hint = format!(
            "`nft --handle list ruleset` shows the chain; unless this is intended, accept packets \
             from and to the interfaces {} there",
            links("weft-*")
        );
        return Finding::fail(Condition::FirewallBlocks(chain), summary, hint)
            .with_specifics(&traffic);
    }
    let hint = if chain.contains("PREROUTING") {
        "unless this is intended, check `IPv6_rpfilter` in /etc/firewalld/firewalld.conf"
    } else if uses_bridge(true) {
        "unless this is intended, restart Docker, which assigns `docker_gwbridge` to the zone \
         `docker` if you have assigned no other zone, and check `firewall-cmd --list-all-policies`"
    } else if probes.iter().any(|probe| probe.subject != Subject::PublishedPort) {
        "unless this is intended, run `firewall-cmd --permanent --zone=trusted \
         --change-interface=weft-+ && firewall-cmd --reload`; containers then also reach all \
         ports of this host"
    } else {
        "unless this is intended, set `StrictForwardPorts=no` in /etc/firewalld/firewalld.conf, \
         and check `firewall-cmd --list-all-policies`"
    };
    Finding::fail(Condition::FirewallBlocks("firewalld"), summary, hint).with_specifics(&traffic)
}

fn network(pool: IpNetwork, networks: &[NetworkResource]) -> String {
    let owner = networks.iter().find(|one| one.subnets.iter().any(|subnet| subnet.pool == pool));
    owner.map_or(pool.to_string(), |network| format!("`{}`", network.name))
}

pub(super) fn listed(items: &SortedSet<String>) -> String {
    let mut shown: Vec<_> = items.iter().take(LISTED_MAX).cloned().collect();
    let more = items.len() - shown.len();
    shown.extend((more > 0).then(|| format!("and {more} more")));
    shown.join(", ")
}

/// Warns if the host forwarded a probe between two of its own interfaces.
pub fn forwarding(probes: &[Probe]) -> Option<Finding> {
    let [mut paths, mut pairs, mut settings] = [(); 3].map(|()| SortedSet::new());
    for probe in probes.iter().filter(|probe| probe.outcome == Outcome::Forwarded) {
        let Subject::Between(input, output) = &probe.subject else { continue };
        paths.insert(format!("from `{input}` to `{output}`"));
        pairs.insert(format!("\"{}\" . \"{}\"", in_command(input), in_command(output)));
        let key = if probe.from.is_ipv4() { "ipv4.ip_forward" } else { "ipv6.conf.all.forwarding" };
        settings.insert(format!("net.{key}=1"));
    }
    let (pairs, settings) = (Vec::from_iter(pairs).join(", "), Vec::from_iter(settings).join(" "));
    let hint = format!(
        "to block it, run `nft 'table inet no-routing {{ chain forward {{ type filter hook forward \
         priority 0; iifname . oifname {{ {pairs} }} drop; }}; }}'`, and add that table to \
         /etc/nftables.conf; if this host is a router, accept it with `sysctl -w {settings}`, and \
         add that setting to /etc/sysctl.d"
    );
    let summary = "Weft enabled IP forwarding, so this host also routes other machines' traffic";

    (!paths.is_empty()).then(|| {
        Finding::warn(Condition::ForwardingOpen, summary, hint).with_specifics(&listed(&paths))
    })
}

/// Replaces a name that the shell or `nft` would interpret with a placeholder.
fn in_command(name: &str) -> &str {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain { name } else { "INTERFACE" }
}

/// Reports a fault that cuts these containers off from the bridge.
pub fn broken(fault: BridgeFault, containers: &SortedSet<String>) -> Finding {
    let cause = match fault {
        BridgeFault::Down => "`docker_gwbridge` is down or missing".to_owned(),
        BridgeFault::NoAddress(gateway) => format!("`docker_gwbridge` lacks its address {gateway}"),
        BridgeFault::Detached => "a veth is down or detached from `docker_gwbridge`".to_owned(),
    };
    let containers = listed(&containers.iter().map(|name| format!("`{name}`")).collect());
    let detail = format!("{cause}, so there is no egress from {containers}");
    let hint = format!("{UNMANAGED_HINT}; then {RESTART} and the containers");
    Finding::fail(Condition::GatewayBridgeBroken, detail, hint)
}

/// Reports a probe that shows that Docker's rules for the bridge are missing.
pub fn missing_rules(probe: &Probe) -> Option<Finding> {
    let Subject::Egress(subnet) = probe.subject else { return None };
    let effect = match &probe.outcome {
        Outcome::NotMasqueraded => "are not masqueraded, so they get no replies",
        // Docker's rules accept all requests from the bridge ahead of this chain's policy.
        Outcome::Dropped { chain, handle: None } if chain == "ip filter FORWARD" => {
            "are dropped by the policy of `ip filter FORWARD`"
        }
        Outcome::Dropped { .. }
        | Outcome::DroppedByLegacyRules
        | Outcome::Forwarded
        | Outcome::Unknown => return None,
    };
    let detail = format!(
        "Docker's firewall rules for `docker_gwbridge` are missing: outgoing packets from {subnet} \
         {effect}"
    );
    let hint = format!(
        "{RESTART}, because only a restart restores its rules after `nft flush ruleset` or a \
         firewall reload; if /etc/docker/daemon.json has `\"iptables\": false`, first remove that \
         setting, or accept and masquerade {subnet} in your own rules"
    );
    probe.uses_bridge.then(|| Finding::fail(Condition::GatewayRulesMissing, detail, hint))
}

/// Keeps the check `repairs` from suggesting that egress works again while `checks` show otherwise.
pub fn qualify_repairs(mut repairs: Finding, checks: &[Finding]) -> Finding {
    let gateway = [Code::GatewayBridgeBroken, Code::GatewayRulesMissing, Code::GatewayUnreadable];
    if repairs.code == Some(Code::RepairsRecent) && checks.iter().any(|it| it.is_any(&gateway)) {
        repairs.detail += "; Weft repairs only its own objects, so see also `docker gateway`";
    }
    repairs
}

#[cfg(test)]
mod tests {
    use weft_api::control::CheckStatus;

    use super::*;

    #[test]
    fn the_setting_accepts_only_blocks() {
        let block = dropped(Some(("ip filter DOCKER-USER", Some(4))), &[], &[]);
        let reported = with_acceptance(block.clone(), false);
        assert_eq!(reported.status, CheckStatus::Fail);
        assert!(reported.hint.unwrap().contains("accept_firewall_blocks = true"));
        assert_eq!(with_acceptance(block, true).status, CheckStatus::Ok);
        assert_eq!(with_acceptance(closed_uplink("eth0"), true), closed_uplink("eth0"));
    }

    #[test]
    fn a_failed_probe_hides_only_the_faults_that_probes_find() {
        let checks = [Finding::warn(Condition::FirewallNotProbed, "", "")];
        assert!(is_unexamined(Code::FirewallBlocks, &checks));
        assert!(!is_unexamined(Code::GatewayBridgeBroken, &checks));
        assert!(!is_unexamined(Code::FirewallBlocks, &[]));
    }

    #[test]
    fn only_plain_interface_names_appear_in_the_command() {
        let names = ["enp1s0.10", "a';reboot;'", "a\"b", "eth*"].map(in_command);
        assert_eq!(names, ["enp1s0.10", "INTERFACE", "INTERFACE", "INTERFACE"]);
    }
}
