//! Drops TCP segments for published ports that conntrack rejects, such as those out of window.
//!
//! Such segments skip DNAT and reach the host's own TCP stack, which would send a reset and end the
//! client's connection. The container itself would have ignored the segments.

use std::collections::BTreeSet;

use weft_planner::publish::{Protocol, PublishedPort};

use super::expression::{Expressions, Field, Verdict};
use super::maps::{self, SetDefinition};
use super::message::{Attributes, Family, NftMessage, Verb};
use super::rule::{self, Change, Hook, Place};
use super::{INPUT_HOOK, TABLE, ours};

/// The set of published TCP host ports. Type 13 is `inet_service`.
const PORTS: SetDefinition = SetDefinition { set: "published-tcp", kind: 13, length: 2 };
const DESTINATION_PORT: Field = Field::transport(2, 2);

/// Returns the changes that drop invalid TCP segments for exactly these ports. The changes are
/// valid whatever rules are installed. Without a TCP port, the chain and the set are removed.
pub(super) fn protect(ports: impl Iterator<Item = PublishedPort>) -> Vec<Change> {
    let tcp = ports.filter(|port| port.protocol == Protocol::Tcp);
    let ports: BTreeSet<u16> = tcp.map(|port| port.host_port).collect();
    let chain = ours("out-of-window");
    let mut changes = vec![
        PORTS.add(Family::Inet, TABLE, 1),
        rule::add_chain(&chain, Hook { kind: "filter", number: INPUT_HOOK, priority: 0 }),
        rule::flush_chain(&chain),
    ];
    if ports.is_empty() {
        let set = Attributes::default().text(1, TABLE).text(2, PORTS.set);
        changes.push(rule::delete_chain(&chain));
        changes.push((NftMessage::new(Verb::DelSet, Family::Inet, set), 0));
        return changes;
    }
    let keys = ports.iter().map(|port| port.to_be_bytes().to_vec()).collect();
    changes.push(rule::flush_set(Family::Inet, TABLE, PORTS.set));
    changes.extend(maps::members((Family::Inet, TABLE, PORTS.set), Verb::NewElement, keys));
    let invalid = Expressions::default().invalid_connection().transport(Protocol::Tcp as u8);
    let drop = invalid.together(&[DESTINATION_PORT]).all_among(PORTS.set).verdict(Verdict::Drop);
    changes.push(rule::add_rule(&chain, Place::Tail, "weft invalid", drop));
    changes
}
