//! Decides which recorded flows a change of a network's policies denies (ADR 92).

use std::borrow::Cow;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_agent_client::failed_nodes::abridged_to;
use weft_collections::{SortedMap, SortedSet};
use weft_policy::{
    Mode, Policy, Port, Predictor, Rule, Selector, Site, TooLarge, Topology, Verdict, Via, Zone,
    unmatched,
};

/// The client, the server and the port of a flow.
pub(super) type FlowEnds = (Selector, Selector, Port);

/// What a change does to a flow that has passed before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    /// Every connection that passes now continues to pass.
    Unaffected,
    /// No connection passes before or after the change.
    AlreadyDenied,
    /// The result depends on the container, the path, or the labels of a stopped container.
    MayDeny,
    /// No connection passes after the change.
    Denies,
}

impl Effect {
    pub(super) fn is_harmful(self) -> bool {
        self >= Self::MayDeny
    }
}

/// A network's policies before and after a change.
#[derive(Debug, Clone)]
pub(super) struct Change<'a> {
    pub(super) before: Vec<&'a Policy>,
    pub(super) after: Vec<&'a Policy>,
}

impl Change<'_> {
    /// Returns the effect on each flow.
    pub(super) fn effects(&self, site: &Site, flows: &[FlowEnds]) -> Result<Vec<Effect>, TooLarge> {
        if flows.is_empty() {
            return Ok(Vec::new());
        }
        let ends = resolve(&site.topology, flows);
        let selectors = || ends.values().flat_map(|it| it.instances.iter().chain([&it.whole]));
        let [before, after] = [&self.before, &self.after].map(|policies| {
            let policies = policies.iter().copied().collect();
            Predictor::new(policies, Cow::Borrowed(site), selectors().collect())
        });
        let (before, after) = (before?, after?);
        let rules = [&self.before, &self.after].map(|policies| Restrictions::of(policies));
        let effect = |(from, to, port): &FlowEnds| {
            let (from, to, port) = (&ends[from], &ends[to], *port);
            let whole = (&from.whole, &to.whole);
            let hidden = HiddenMatches::find(&rules, (from, to), port);
            let unless = |is_uncertain, effect| if is_uncertain { Effect::MayDeny } else { effect };
            if after.strictest(whole, port, None) != Verdict::Denied {
                unless(hidden.new_restriction, Effect::Unaffected)
            } else if !before.has_open_path(whole, port) {
                unless(hidden.lost_allow_rule, Effect::AlreadyDenied)
            } else if !after.has_open_path(whole, port) {
                unless(hidden.allow_rule, Effect::Denies)
            } else {
                let closes = closes_a_path([&before, &after], (from, to), port);
                unless(closes || hidden.lost_allow_rule, Effect::Unaffected)
            }
        };
        Ok(flows.iter().map(effect).collect())
    }

    /// Returns the flows that the change denies, or may deny.
    pub(super) fn harmed<'f>(
        &self,
        site: &Site,
        flows: &'f [FlowEnds],
    ) -> Result<Vec<&'f FlowEnds>, TooLarge> {
        let judged = flows.iter().zip(self.effects(site, flows)?);
        Ok(judged.filter(|(_, effect)| effect.is_harmful()).map(|(flow, _)| flow).collect())
    }
}

/// Returns a policy as it would be in enforce mode.
pub(super) fn enforced(policy: &Policy) -> Policy {
    let mut policy = policy.clone();
    policy.mode = Mode::Enforce;
    policy
}

/// Lists up to `max` flows for a message.
pub(super) fn list_flows<'a>(flows: impl IntoIterator<Item = &'a FlowEnds>, max: usize) -> String {
    let describe = |(from, to, port): &FlowEnds| format!("{port} from `{from}` to `{to}`");
    abridged_to(&Vec::from_iter(flows.into_iter().map(describe)), max)
}

/// What one end of a flow stands for now.
#[derive(Debug)]
struct End<'a> {
    /// Matches all instances.
    whole: Selector,
    /// The single containers or host addresses.
    instances: Vec<Selector>,
    /// The end is a container that no longer runs, so only its name or address is known.
    is_stopped: bool,
    /// The network's subnets.
    pools: &'a [IpNetwork],
}

fn resolve<'a>(topology: &'a Topology, flows: &'a [FlowEnds]) -> SortedMap<&'a Selector, End<'a>> {
    let pools = &topology.pools[..];
    let at = |ip: &IpAddr| Selector::Cidr((*ip).into());
    let mut running = SortedMap::<Selector, Vec<Selector>>::new();
    for member in &topology.members {
        if let Some(selector) = topology.selector_of(member) {
            running.entry(selector).or_default().extend(member.addresses.first().map(at));
        }
    }
    let hosts = topology.hosts.iter().filter(|ip| !ip.is_loopback());
    running.insert(Selector::Host, hosts.map(at).collect());
    let mut end = |selector: &Selector| {
        if let Some(instances) = running.remove(selector) {
            return End { whole: selector.clone(), instances, is_stopped: false, pools };
        }
        let is_stopped = if let Selector::Cidr(range) = selector {
            topology.zone_of(*range) == Zone::Container && topology.member_at(range.ip()).is_none()
        } else {
            !unmatched([selector], topology).is_empty()
        };
        // Broadcasts are recorded as `containers`. The filter judges their destination like an
        // address that no container has.
        let unused = pools.first().filter(|_| *selector == Selector::Containers);
        let whole = unused.map_or_else(|| selector.clone(), |pool| at(&pool.network()));
        End { instances: vec![whole.clone()], whole, is_stopped, pools }
    };
    let all: SortedSet<_> = flows.iter().flat_map(|(from, to, _)| [from, to]).collect();
    all.into_iter().map(|selector| (selector, end(selector))).collect()
}

/// Compares each pair of instances. Two Compose projects can each have a service `db`, so the
/// policies often deny some of a flow's pairs both before and after a change.
fn closes_a_path(
    [before, after]: [&Predictor<'_>; 2],
    (from, to): (&End<'_>, &End<'_>),
    port: Port,
) -> bool {
    let mut pairs =
        from.instances.iter().flat_map(|it| to.instances.iter().map(move |to| (it, to)));
    pairs.any(|pair| {
        let denies = |it: &Predictor<'_>, via| it.strictest(pair, port, via) == Verdict::Denied;
        let mut paths = [None, Some(Via::Bridge), Some(Via::Mesh)].into_iter();
        denies(after, None)
            && paths.any(|via| denies(after, via) && !denies(before, via))
            && before.has_open_path(pair, port)
    })
}

/// The rules and the isolation of the policies in enforce mode.
#[derive(Debug, Default)]
struct Restrictions<'a> {
    allow: Vec<&'a Rule>,
    deny: Vec<&'a Rule>,
    ingress: Vec<&'a Selector>,
    egress: Vec<&'a Selector>,
}

impl<'a> Restrictions<'a> {
    fn of(policies: &[&'a Policy]) -> Self {
        let mut all = Self::default();
        for policy in policies.iter().copied().filter(|it| it.mode == Mode::Enforce) {
            all.allow.extend(&policy.allow);
            all.deny.extend(&policy.deny);
            all.ingress.extend(&policy.isolate.ingress);
            all.egress.extend(&policy.isolate.egress);
        }
        all
    }
}

/// Describes the restrictions of `policy` that no enforced policy in `others` repeats. A selector
/// that is only written differently counts as lost.
pub(super) fn lost_restrictions(policy: &Policy, others: &[&Policy]) -> Option<String> {
    let (own, others) = (Restrictions::of(&[policy]), Restrictions::of(others));
    let mut lost = Vec::new();
    for (side, own, others) in
        [("to", own.ingress, others.ingress), ("from", own.egress, others.egress)]
    {
        let covers_all = others.iter().any(|it| matches!(it, Selector::All | Selector::Containers));
        let uncovered = own.into_iter().filter(|it| !covers_all && !others.contains(it));
        lost.extend(uncovered.map(|selector| format!("isolates connections {side} `{selector}`")));
    }
    let has_own_denial = own.deny.iter().any(|rule| !others.deny.contains(rule));
    lost.extend(has_own_denial.then(|| "has its deny rules".to_owned()));
    (!lost.is_empty()).then(|| format!("no other policy {}", lost.join(", or ")))
}

/// What may match a stopped container by its labels, its other names or its address, none of which
/// a flow records.
#[derive(Debug, Default)]
struct HiddenMatches {
    /// An allow rule after the change.
    allow_rule: bool,
    /// An allow rule that the change removes.
    lost_allow_rule: bool,
    /// A deny rule or an isolation that takes effect with the change.
    new_restriction: bool,
}

impl HiddenMatches {
    fn find(
        [before, after]: &[Restrictions<'_>; 2],
        (from, to): (&End<'_>, &End<'_>),
        port: Port,
    ) -> Self {
        if !from.is_stopped && !to.is_stopped {
            return Self::default();
        }
        let may_match = |rule: &&Rule| {
            let mut clients = rule.from.iter().chain(&rule.except_from).chain(rule.same_selector());
            let mut servers = rule.to.iter().chain(&rule.except_to).chain(rule.same_selector());
            rule.has_port(port)
                && (clients.any(|it| from.may_match(it)) || servers.any(|it| to.may_match(it)))
        };
        let is_lost = |rule: &&Rule| rule.has_port(port) && !after.allow.contains(rule);
        let sides = [(from, &before.egress, &after.egress), (to, &before.ingress, &after.ingress)];
        let isolates = sides.into_iter().any(|(end, old, new)| {
            let mut matching = new.iter().filter(|it| end.may_match(it));
            matching.any(|it| !old.contains(it) || before.allow.iter().any(is_lost))
        });
        Self {
            allow_rule: after.allow.iter().any(may_match),
            lost_allow_rule: before.allow.iter().any(|it| may_match(it) && is_lost(it)),
            new_restriction: isolates
                || after.deny.iter().any(|it| may_match(it) && !before.deny.contains(it)),
        }
    }
}

impl End<'_> {
    /// Whether the container has stopped, and its record does not show if `selector` matches it.
    fn may_match(&self, selector: &Selector) -> bool {
        let is_named = self.whole.is_identity();
        let is_unknown = match selector {
            Selector::All | Selector::Containers | Selector::Host | Selector::Outside => false,
            Selector::Label { .. } => *selector != self.whole,
            Selector::Name(_) | Selector::Service(_) => !is_named || selector.prefix().is_some(),
            Selector::Cidr(range) => {
                let overlaps = |it: &IpNetwork| it.contains(range.ip()) || range.contains(it.ip());
                is_named && self.pools.iter().any(overlaps)
            }
        };
        self.is_stopped && is_unknown
    }
}
