//! Evaluates the policies of a network for one connection, rule by rule.

use serde::{Deserialize, Serialize};

use crate::perimeter::Perimeter;
use crate::policy::{Interfaces, Policy, Rule};
use crate::policy_set::{PolicySet, Scope};
use crate::ports::Port;
use crate::reason::{Cause, Judgement, MatchedRule, Mismatch, Reason, Role};
use crate::topology::{Match, Party, Zone};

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

/// Decides whether `from` may open a connection to `to`.
pub(crate) fn decide(
    (policies, scope): (&PolicySet<'_>, Scope),
    perimeter: &Perimeter,
    (from, to): (&Party, &Party),
    port: Port,
) -> Judgement {
    let evaluate = |all: &PolicySet<'_>| evaluate((all, scope), perimeter, (from, to), port);
    let (verdict, cause) = match evaluate(&policies.enforced()) {
        Err(cause) => (Verdict::Denied, cause),
        Ok(_) => match evaluate(policies) {
            Err(cause) => (Verdict::WouldDeny, cause),
            Ok(cause) => (Verdict::Allowed, cause),
        },
    };
    let mut reason = Reason::new(cause);
    if verdict != Verdict::Allowed {
        reason.mismatch = mismatch(policies, &reason.cause, (from, to), port);
    }
    Judgement { verdict, reason }
}

/// Returns why no allow rule matches a denied connection, if the rules do not show that.
fn mismatch(
    policies: &PolicySet<'_>,
    cause: &Cause,
    (from, to): (&Party, &Party),
    port: Port,
) -> Option<Mismatch> {
    let ends = [(Role::Client, from), (Role::Server, to)];
    if let Some((end, _)) = ends.iter().find(|(_, party)| party.is_unidentified()) {
        return Some(Mismatch::Unidentified(*end));
    }
    if let Some((end, _)) = ends.iter().find(|(_, party)| party.has_unknown_labels()) {
        return Some(Mismatch::UnknownServiceLabels(*end));
    }
    if let Some((end, _)) = ends.iter().find(|(_, party)| party.has_unknown_names()) {
        return Some(Mismatch::TooManyNames(*end));
    }
    let rules = || policies.all().flat_map(|policy| &policy.allow);
    if rules().any(|rule| matches(rule, (from, to), port) == Match::Maybe) {
        return Some(Mismatch::UntrustedMatch);
    }
    let mut otherwise_matching =
        rules().filter(|rule| matches_selectors(rule, (from, to), port) == Match::Yes);
    let label = otherwise_matching.find_map(Rule::same_selector)?;
    let is_only_obstacle = matches!(cause, Cause::Isolated { .. })
        && ends.iter().all(|(_, party)| party.zone == Zone::Container)
        && rules().all(|rule| matches(rule, (from, to), port) == Match::No);
    is_only_obstacle.then(|| Mismatch::NotSame(label.to_string()))
}

/// Returns why the connection is allowed, or as the error why it is denied.
fn evaluate(
    (policies, scope): (&PolicySet<'_>, Scope),
    perimeter: &Perimeter,
    ends: (&Party, &Party),
    port: Port,
) -> Result<Cause, Cause> {
    let find = |policy: &Policy, rules: &[Rule], ends, needed| {
        let (number, rule) = (1..).zip(rules).find(|(_, it)| matches(it, ends, port) >= needed)?;
        Some(MatchedRule { policy: policy.name.clone(), number, yaml: rule.to_string() })
    };
    let former = (perimeter.former(ends.0), perimeter.former(ends.1));
    let former = (former.0.as_ref().unwrap_or(ends.0), former.1.as_ref().unwrap_or(ends.1));
    for policy in policies.all() {
        let denial = |ends| find(policy, &policy.deny, ends, Match::Maybe);
        let found = match policy.interfaces {
            Interfaces::All => denial(ends),
            Interfaces::Network if scope == Scope::Engine => None,
            Interfaces::Network => denial(ends).or_else(|| denial(former)),
        };
        if let Some(rule) = found {
            return Err(Cause::DenyRule(rule));
        }
    }
    if let Some(rule) = policies.all().find_map(|it| find(it, &it.allow, ends, Match::Yes)) {
        return Ok(Cause::AllowRule(rule));
    }
    let isolating = policies.all().filter(|it| scope == Scope::Network || it.covers_all());
    for Policy { name, isolate, .. } in isolating {
        let sides =
            [(Role::Client, ends.0, &isolate.egress), (Role::Server, ends.1, &isolate.ingress)];
        for (end, party, selectors) in sides {
            if party.zone == Zone::Container && party.matches_any(selectors) >= Match::Maybe {
                return Err(Cause::Isolated { policy: name.clone(), end });
            }
        }
    }
    Ok(Cause::NotIsolated)
}

pub(crate) fn matches(rule: &Rule, (from, to): (&Party, &Party), port: Port) -> Match {
    let shared = rule.same_key().map_or(Match::Yes, |key| from.matches_same(to, key));
    shared.min(matches_selectors(rule, (from, to), port))
}

/// Matches a rule without its condition `same`.
fn matches_selectors(rule: &Rule, (from, to): (&Party, &Party), port: Port) -> Match {
    if !rule.has_port(port) {
        return Match::No;
    }
    from.matches_client(rule).min(to.matches_end(&rule.to, &rule.except_to))
}
