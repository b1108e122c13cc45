//! Lets a client retry a forwarded connection that a backend has refused (ADR 51).
//!
//! conntrack deletes a connection whose first reply is a reset. If the host drops that reset, the
//! client's next SYN passes the NAT rules again, and they select a backend anew. Only the
//! refusal of a SYN has the ACK flag. The reset for any other segment must reach the client.
//!
//! ```text
//! chain replies { hook prerouting priority 0; ct status dying iifgroup EGRESS jump refused }
//! chain refused { ct original proto-dst vmap @refused }    # leads to `jump retry`
//! chain retry {
//!   tcp flags & ack != ack return
//!   BACKEND != @refusing add @retried { BACKEND }    # BACKEND is `ip saddr . tcp sport`
//!   update @refusing { BACKEND } BACKEND @retried drop
//! }
//! ```

use super::expression::{Expressions, Field, Is, REGISTER, Side, TCP, Verdict};
use super::message::Attributes;
use super::set::{DataType, Set};
use super::table::Table;

pub(super) const RETRY: &str = "retry";
const RETRIED: &str = "retried";
const REFUSING: &str = "refusing";
/// For how long a backend's resets are dropped. After that, clients see that its port is closed.
const RETRIED_MS: u64 = 3000;
/// For how long a backend must send no reset before its resets are dropped again. This exceeds the
/// intervals between a client's first four SYNs.
const REFUSING_MS: u64 = 5000;
/// `NFT_DYNSET_OP_ADD`, which keeps the expiry of an existing element.
const ADD: u32 = 0;

/// Adds the chain [`RETRY`] and its sets.
pub(super) fn add(table: &mut Table) {
    let family = table.id.family;
    for (name, timeout_ms) in [(RETRIED, RETRIED_MS), (REFUSING, REFUSING_MS)] {
        table.set(name, Set::expiring(DataType::address(family).and(DataType::PORT), timeout_ms));
    }
    let key = [Field::address(Side::Source, family), Field::port(Side::Source)];
    let backend = || Expressions::default().transport(TCP).together(&key);
    let add = Attributes::default().text(1, RETRIED).number(3, ADD).number(4, REGISTER);
    // If the set is full, the rule ends here, so the reset passes.
    let noted = backend().update(REFUSING);
    let first = backend().not_among(REFUSING).together(&key).push("dynset", add);
    let other_reset = Expressions::default().tcp_ack_flag(Is::Other);
    table.rule(RETRY, "weft retry", other_reset.verdict(Verdict::Return));
    table.rule(RETRY, "weft retry", first);
    table.rule(RETRY, "weft retry", noted.together(&key).among(RETRIED).verdict(Verdict::Drop));
}
