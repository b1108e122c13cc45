//! Evaluates the policies of a network for one connection, rule by rule.

use serde::{Deserialize, Serialize};

use crate::policy::{Mode, Policy, Rule};
use crate::ports::Port;
use crate::selector::Selector;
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
    let mut enforced = policies.to_vec();
    enforced.retain(|policy| policy.mode == Mode::Enforce);
    let (verdict, mut reason) = match evaluate(&enforced, (from, to), port) {
        Err(reason) => (Verdict::Denied, reason),
        Ok(_) => match evaluate(policies, (from, to), port) {
            Err(reason) => (Verdict::WouldDeny, reason),
            Ok(reason) => (Verdict::Allowed, reason),
        },
    };
    let ends = [("client", from), ("server", to)];
    if verdict != Verdict::Allowed
        && let Some((end, _)) = ends.iter().find(|(_, party)| party.is_unidentified())
    {
        reason += &format!("; the names and labels of the {end} are unknown");
    }
    Decision { verdict, reason }
}

/// Returns why the connection is allowed, or as the error why it is denied.
fn evaluate(policies: &[&Policy], ends: (&Party, &Party), port: Port) -> Result<String, String> {
    let find = |kind: &str, rules: fn(&Policy) -> &[Rule], needed| {
        policies.iter().find_map(|policy| {
            let mut numbered = (1..).zip(rules(policy));
            let (number, rule) = numbered.find(|(_, rule)| matches(rule, ends, port) >= needed)?;
            Some(format!("{kind} rule {number} of policy `{}` matches: {rule}", policy.name))
        })
    };
    if let Some(reason) = find("deny", |policy| &policy.deny, Match::Maybe) {
        return Err(reason);
    }
    if let Some(reason) = find("allow", |policy| &policy.allow, Match::Yes) {
        return Ok(reason);
    }
    for Policy { name, isolate, .. } in policies {
        let sides = [
            ("egress", "client", ends.0, &isolate.egress),
            ("ingress", "server", ends.1, &isolate.ingress),
        ];
        for (direction, end, party, selectors) in sides {
            if party.zone == Zone::Container && party.matches_any(selectors) >= Match::Maybe {
                return Err(format!(
                    "policy `{name}` isolates the {end}'s {direction}, and no allow rule matches"
                ));
            }
        }
    }
    Ok("no policy isolates either end, and no deny rule matches".to_owned())
}

fn matches(rule: &Rule, (from, to): (&Party, &Party), port: Port) -> Match {
    if !rule.ports.is_empty() && !rule.ports.iter().any(|range| range.contains(port)) {
        return Match::No;
    }
    let end = |party: &Party, selected: &[Selector], excepted: &[Selector]| {
        let remains = match party.matches_any(excepted) {
            Match::No => Match::Yes,
            Match::Maybe => Match::Maybe,
            Match::Yes => Match::No,
        };
        party.matches_any(selected).min(remains)
    };
    end(from, &rule.from, &rule.except_from).min(end(to, &rule.to, &rule.except_to))
}
