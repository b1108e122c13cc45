//! Evaluates the policies of a network for one connection, rule by rule.

use serde::{Deserialize, Serialize};

use crate::labels::extensions_match;
use crate::perimeter::Perimeter;
use crate::policy::{Policy, Rule};
use crate::ports::Port;
use crate::scoped::{Interfaces, PolicySet, Scope};
use crate::topology::{Match, Party, Zone};

const NO_ALLOW_RULE: &str = "no allow rule matches";

/// What happens to a connection. The numbers are those of the data path's flow records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The connection passes.
    Allowed = 0,
    /// The connection passes, but would be denied if all policies were enforced.
    WouldDeny = 1,
    /// The connection's packets are dropped.
    Denied = 2,
}

impl Verdict {
    /// The verdict in words.
    pub const fn words(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::WouldDeny => "would deny",
            Self::Denied => "denied",
        }
    }
}

/// A verdict and its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The verdict.
    pub verdict: Verdict,
    /// The deciding rule or isolation, as a clause for messages.
    pub reason: String,
}

/// Decides whether `from` may open a connection to `to`.
pub fn decide(policies: &[&Policy], (from, to): (&Party, &Party), port: Port) -> Decision {
    let policies = PolicySet::unscoped(policies);
    decide_in((&policies, Scope::Network), &Perimeter::default(), (from, to), port)
}

pub(crate) fn decide_in(
    (policies, scope): (&PolicySet<'_>, Scope),
    perimeter: &Perimeter,
    (from, to): (&Party, &Party),
    port: Port,
) -> Decision {
    let evaluate = |all: &PolicySet<'_>| evaluate((all, scope), perimeter, (from, to), port);
    let (verdict, mut reason) = match evaluate(&policies.enforced()) {
        Err(reason) => (Verdict::Denied, reason),
        Ok(_) => match evaluate(policies) {
            Err(reason) => (Verdict::WouldDeny, reason),
            Ok(reason) => (Verdict::Allowed, reason),
        },
    };
    let ends = [("client", from), ("server", to)];
    if verdict != Verdict::Allowed {
        let rules = || policies.all().flat_map(|policy| &policy.allow);
        let mut otherwise_matching =
            rules().filter(|rule| matches_selectors(rule, (from, to), port) == Match::Yes);
        if let Some((end, _)) = ends.iter().find(|(_, party)| party.is_unidentified()) {
            reason += &format!("; the names and labels of the {end} are unknown");
        } else if let Some((end, _)) = ends.iter().find(|(_, party)| party.has_unknown_labels()) {
            reason += &format!("; the `deploy.labels` of the {end} are unknown");
        } else if rules().any(|rule| matches(rule, (from, to), port) == Match::Maybe) {
            reason += "; image labels and host names do not count in allow rules";
        } else if let Some(label) = otherwise_matching.find_map(Rule::same)
            && reason.ends_with(NO_ALLOW_RULE)
            && ends.iter().all(|(_, party)| party.zone == Zone::Container)
            && rules().all(|rule| matches(rule, (from, to), port) == Match::No)
        {
            reason += &format!("; the two ends do not have the same `{label}`");
        }
    }
    Decision { verdict, reason }
}

/// Returns why the connection is allowed, or as the error why it is denied.
fn evaluate(
    (policies, scope): (&PolicySet<'_>, Scope),
    perimeter: &Perimeter,
    ends: (&Party, &Party),
    port: Port,
) -> Result<String, String> {
    let find = |kind: &str, policy: &Policy, rules: &[Rule], ends, needed| {
        let (number, rule) = (1..).zip(rules).find(|(_, it)| matches(it, ends, port) >= needed)?;
        Some(format!("{kind} rule {number} of policy `{}` matches: {rule}", policy.name))
    };
    let former = (perimeter.former(ends.0), perimeter.former(ends.1));
    let former = (former.0.as_ref().unwrap_or(ends.0), former.1.as_ref().unwrap_or(ends.1));
    for (policy, interfaces) in &policies.0 {
        let denial = |ends| find("deny", policy, &policy.deny, ends, Match::Maybe);
        let found = match interfaces {
            Interfaces::All => denial(ends),
            Interfaces::Network if scope == Scope::Engine => None,
            Interfaces::Network => denial(ends).or_else(|| denial(former)),
        };
        found.map_or(Ok(()), Err)?;
    }
    if let Some(reason) =
        policies.all().find_map(|it| find("allow", it, &it.allow, ends, Match::Yes))
    {
        return Ok(reason);
    }
    let isolating =
        policies.0.iter().filter(|it| scope == Scope::Network || it.1 == Interfaces::All);
    for (Policy { name, isolate, .. }, _) in isolating {
        let sides = [
            ("egress", "client", ends.0, &isolate.egress),
            ("ingress", "server", ends.1, &isolate.ingress),
        ];
        for (direction, end, party, selectors) in sides {
            if party.zone == Zone::Container && party.matches_any(selectors) >= Match::Maybe {
                return Err(format!(
                    "policy `{name}` isolates the {end}'s {direction}, and {NO_ALLOW_RULE}"
                ));
            }
        }
    }
    Ok("no policy isolates either end, and no deny rule matches".to_owned())
}

pub(crate) fn matches(rule: &Rule, (from, to): (&Party, &Party), port: Port) -> Match {
    let shared = rule.same_key().map_or(Match::Yes, |key| {
        let pairs = from.values(key).flat_map(|own| to.values(key).map(move |other| (own, other)));
        let equal =
            pairs.filter(|(own, other)| own.0 == other.0 && extensions_match(own.2, other.2));
        equal.map(|(own, other)| own.1.min(other.1)).max().unwrap_or(Match::No)
    });
    shared.min(matches_selectors(rule, (from, to), port))
}

/// Matches a rule without its condition `same`.
fn matches_selectors(rule: &Rule, (from, to): (&Party, &Party), port: Port) -> Match {
    if !rule.ports.is_empty() && !rule.ports.iter().any(|range| range.contains(port)) {
        return Match::No;
    }
    from.matches_client(rule).min(to.matches_end(&rule.to, &rule.except_to))
}
