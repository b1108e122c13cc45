//! Classifies an installed rule by the names of its expressions. No condition is evaluated.

use super::expression::{JUMP, Verdict};
use super::message::{each, find, find_number, find_text};

/// What a rule can do to a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Accepts, counts or modifies packets.
    Passes,
    /// Only logs packets.
    Logs,
    /// May drop some packets, itself or in another chain.
    Filters,
    /// Passes every packet to this chain.
    Jumps(String),
    /// Drops or rejects every packet.
    Refuses,
}

impl Effect {
    /// Classifies the content of `NFTA_RULE_EXPRESSIONS`.
    pub(super) fn of(encoded: &[u8]) -> Self {
        let (mut effect, mut is_conditional) = (Self::Passes, false);
        for (name, data) in expressions(encoded) {
            match name {
                "counter" | "comment" => {}
                "log" | "LOG" | "NFLOG" => effect = Self::Logs,
                "reject" | "REJECT" => effect = Self::Refuses,
                // A lookup can yield a verdict.
                "queue" | "NFQUEUE" | "lookup" => return Self::Filters,
                "immediate" => effect = Self::of_verdict(data).unwrap_or(effect),
                _ => is_conditional = true,
            }
        }
        if is_conditional && effect.may_drop() { Self::Filters } else { effect }
    }

    fn of_verdict(immediate: &[u8]) -> Option<Self> {
        let verdict = find(find(immediate, 2)?, 2)?;
        Some(match find_number(verdict, 1)? {
            code if code == Verdict::Accept as u32 => Self::Passes,
            code if code == Verdict::Drop as u32 => Self::Refuses,
            JUMP => Self::Jumps(find_text(verdict, 2)?.to_owned()),
            _ => Self::Filters,
        })
    }

    pub(super) const fn may_drop(&self) -> bool {
        !matches!(self, Self::Passes | Self::Logs)
    }
}

/// Iterates over the names and data of expressions. An iptables extension has its own name.
pub(super) fn expressions(encoded: &[u8]) -> impl Iterator<Item = (&str, &[u8])> {
    each(encoded).filter_map(|(_, expression)| {
        let data = find(expression, 2).unwrap_or_default();
        match find_text(expression, 1)? {
            "match" | "target" => Some((find_text(data, 1)?, data)),
            name => Some((name, data)),
        }
    })
}
