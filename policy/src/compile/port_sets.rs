//! Merges the overlapping port ranges of a pair's rules into disjoint prefixes. With overlaps, a
//! longest-prefix lookup would let a narrow allow rule hide a wide deny rule.

use std::collections::BTreeMap;

use weft_collections::SortedMap;
use xxhash_rust::xxh3::Xxh3;

use super::{Flags, Pair, PortPrefix};
use crate::ports::{Ports, Protocol};

/// Adds the prefixes for some rules, each given as its ports and its flag.
pub(super) fn add<'a>(
    rules: impl Iterator<Item = (&'a [Ports], u8)>,
    prefixes: &mut BTreeMap<PortPrefix, Flags>,
) -> Pair {
    let mut any_port = Flags::default();
    // At each boundary: the flags of a range, and whether the range starts (1) or has ended (-1).
    let mut boundaries: Vec<(Protocol, u32, u8, i32)> = Vec::new();
    for (ranges, flag) in rules {
        if ranges.is_empty() {
            any_port.0 |= flag;
        }
        for &Ports { protocol, first, last } in ranges {
            let allows = (flag | flag >> Flags::AUDIT_SHIFT) & Flags::ALLOW != 0;
            let flags = flag | if allows && first != 0 { Flags::NAMED } else { 0 };
            boundaries.push((protocol, first.into(), flags, 1));
            boundaries.push((protocol, u32::from(last) + 1, flags, -1));
        }
    }
    if boundaries.is_empty() {
        return Pair { any_port, port_set: 0 };
    }
    boundaries.sort_unstable();
    let mut hash = Xxh3::new();
    let (mut open, mut blocks) = (SortedMap::<u8, i32>::new(), Vec::new());
    for (&(protocol, start, flags, step), next) in boundaries.iter().zip(&boundaries[1..]) {
        *open.entry(flags).or_default() += step;
        let flags = open.iter().filter(|(_, count)| **count > 0).fold(0, |all, (one, _)| all | one);
        for (first, length) in aligned_blocks(start, if flags == 0 { start } else { next.1 }) {
            let [high, low] = first.to_be_bytes();
            hash.update(&[protocol.0, high, low, length, flags]);
            blocks.push((PortPrefix { set: 0, protocol, first, length }, Flags(flags)));
        }
    }
    let set = hash.digest() | 1;
    prefixes.extend(blocks.into_iter().map(|(at, flags)| (PortPrefix { set, ..at }, flags)));
    Pair { any_port, port_set: set }
}

/// Covers `start..end` with prefixes, each as its first port and its length.
fn aligned_blocks(mut start: u32, end: u32) -> impl Iterator<Item = (u16, u8)> {
    std::iter::from_fn(move || {
        let bits = start.trailing_zeros().min(end.checked_sub(start)?.checked_ilog2()?);
        let block = (u16::try_from(start).ok()?, u8::try_from(16 - bits).ok()?);
        start += 1 << bits;
        Some(block)
    })
}
