//! Lets a client retry a forwarded connection that a backend has refused (ADR 51).
//!
//! conntrack deletes a connection whose first reply is a reset. If the host drops that reset, the
//! client's next SYN passes the NAT rules again, and they select a backend anew.
//!
//! ```text
//! chain replies { hook prerouting priority 0; ct status dying iifgroup EGRESS jump refused }
//! chain refused { ct original proto-dst vmap @refused }    # leads to `jump retry`
//! chain retry {
//!   BACKEND != @refusing add @retried { BACKEND }    # BACKEND is `ip saddr . tcp sport`
//!   update @refusing { BACKEND } BACKEND @retried drop
//! }
//! ```

use weft_planner::publish::Protocol;

use super::expression::{Expressions, Field, REGISTER, Verdict};
use super::maps;
use super::message::{Attributes, Family};
use super::rule::Change;

const RETRIED: &str = "retried";
const REFUSING: &str = "refusing";
/// For how long a backend's resets are dropped. After that, clients see that its port is closed.
const RETRIED_MS: u64 = 3000;
/// For how long a backend must send no reset before its resets are dropped again. This exceeds the
/// intervals between a client's first four SYNs.
const REFUSING_MS: u64 = 5000;
/// `NFT_DYNSET_OP_ADD`, which keeps the expiry of an existing element.
const ADD: u32 = 0;
/// `NFT_DYNSET_OP_UPDATE`.
const UPDATE: u32 = 1;

/// Creates the sets, whose ids in the transaction follow `last_id`.
pub(super) fn sets(family: Family, table: &str, last_id: &mut u32) -> [Change; 2] {
    [(RETRIED, RETRIED_MS), (REFUSING, REFUSING_MS)].map(|set| {
        *last_id += 1;
        maps::add_expiring_set(family, table, set, *last_id)
    })
}

/// Returns the rules of the chain `retry`.
pub(super) fn rules(family: Family) -> [Expressions; 2] {
    let source = if family == Family::Ip6 { Field::network(8, 16) } else { Field::network(12, 4) };
    let key = [source, Field::transport(0, 2)];
    let backend = || Expressions::default().transport(Protocol::Tcp as u8).together(&key);
    let write = |set, how| Attributes::default().text(1, set).number(3, how).number(4, REGISTER);
    // If the set is full, the rule ends here, so the reset passes.
    let noted = backend().push("dynset", write(REFUSING, UPDATE));
    [
        backend().not_among(REFUSING).together(&key).push("dynset", write(RETRIED, ADD)),
        noted.together(&key).among(RETRIED).verdict(Verdict::Drop),
    ]
}
