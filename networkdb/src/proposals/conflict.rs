//! Detects conflicting definitions, and repeated requests for the same network.

use ipnetwork::IpNetwork;
use weft_api::cidr::overlap;
use weft_api::{Definition, Subnet, Vni};

use super::message::{Origin, ProposalBody};
use crate::wire::codec;

/// The IPAM driver whose pools share the cluster-wide address space. Third-party drivers check
/// their own pools for overlap.
const GLOBAL_IPAM: &str = "weft";

const MAX_NAME: usize = 128;
/// Maximum number of nodes that one proposal may remove.
pub(super) const MAX_VICTIMS: usize = 256;
const MAX_SUBNETS: usize = 64;
const MAX_ENCODED: usize = 16 * 1024;

/// A resource that two definitions cannot share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clash {
    Id,
    Name,
    Pool {
        mine: IpNetwork,
        other: IpNetwork,
    },
    /// Both networks use this VNI, so their packets would mix. VNIs are allocated uniquely, but a
    /// disk rollback, or a refused proposal that takes effect late, can duplicate a VNI.
    Vni(Vni),
}

/// Returns the conflict that prevents `mine` and `other` from coexisting.
pub(super) fn clash(mine: &Definition, other: &Definition) -> Option<Clash> {
    if mine.id == other.id {
        return Some(Clash::Id);
    }
    if mine.name == other.name {
        return Some(Clash::Name);
    }
    let pairs = || mine.subnets.iter().flat_map(|a| other.subnets.iter().map(move |b| (a, b)));
    let by_vni = pairs().find(|(a, b)| a.vni == b.vni).map(|(a, _)| Clash::Vni(a.vni));
    if mine.ipam != GLOBAL_IPAM || other.ipam != GLOBAL_IPAM {
        return by_vni;
    }
    let by_pool = pairs()
        .find(|(a, b)| overlap(a.pool, b.pool))
        .map(|(a, b)| Clash::Pool { mine: a.pool, other: b.pool });
    by_pool.or(by_vni)
}

/// Returns whether two proposals conflict, so that at most one of them may succeed.
pub(super) fn rivals(a: &ProposalBody, b: &ProposalBody) -> bool {
    match (a, b) {
        (
            ProposalBody::Define { definition: a, .. },
            ProposalBody::Define { definition: b, .. },
        ) => clash(a, b).is_some(),
        (ProposalBody::Delete(a), ProposalBody::Delete(b)) => a == b,
        (ProposalBody::Forget { victims: a, .. }, ProposalBody::Forget { victims: b, .. }) => {
            a.iter().any(|victim| b.contains(victim))
        }
        // Any two key rotations conflict, because a cluster has only one key ring.
        (ProposalBody::Rotate { .. }, ProposalBody::Rotate { .. }) => true,
        (ProposalBody::Define { .. }, _)
        | (ProposalBody::Delete(_), _)
        | (ProposalBody::Forget { .. }, _)
        | (ProposalBody::Rotate { .. }, _) => false,
    }
}

/// Returns whether the existing network `other` can serve a request to create network `mine` of the
/// same name. Settings that the user gave must match; values that Weft chose are ignored.
pub(super) fn same_shape(mine: &Definition, origins: &[Origin], other: &Definition) -> bool {
    let asked = |index: usize| match origins.get(index) {
        None | Some(Origin::Asked) => true,
        Some(Origin::Default) => false,
    };
    let subnets = mine.subnets.iter().enumerate();
    let asked_for = |v6: bool| -> (usize, usize) {
        let of_family = subnets.clone().filter(|(_, subnet)| subnet.pool.is_ipv6() == v6);
        (of_family.clone().count(), of_family.filter(|(index, _)| asked(*index)).count())
    };
    let fits = |v6: bool| {
        let (all, asked) = asked_for(v6);
        let have = other.subnets.iter().filter(|subnet| subnet.pool.is_ipv6() == v6).count();
        if asked == all { have == all } else { have >= all }
    };
    mine.driver == other.driver
        && mine.ipam == other.ipam
        && mine.options == other.options
        && mine.mtu == other.mtu
        && mine.internal == other.internal
        && subnets
            .clone()
            .all(|(index, a)| !asked(index) || other.subnets.iter().any(|b| same_subnet(a, b)))
        && fits(false)
        && fits(true)
}

/// Returns the validation rule that a proposal violates, if any.
pub(super) fn violated_rule(body: &ProposalBody) -> Option<&'static str> {
    match body {
        ProposalBody::Define { definition, origins }
            if origins.len() <= definition.subnets.len() =>
        {
            broken_by(definition)
        }
        ProposalBody::Define { .. } => Some("`origins` has more items than there are subnets"),
        ProposalBody::Delete(_) | ProposalBody::Rotate { .. } => None,
        ProposalBody::Forget { victims, .. } if !(1..=MAX_VICTIMS).contains(&victims.len()) => {
            Some("a removal must name 1 to 256 nodes")
        }
        ProposalBody::Forget { victims, .. } => victims
            .windows(2)
            .any(|pair| pair[0] >= pair[1])
            .then_some("the nodes to remove must be unique and sorted"),
    }
}

fn broken_by(definition: &Definition) -> Option<&'static str> {
    if definition.name.is_empty() || definition.name.len() > MAX_NAME {
        return Some("the name must have 1 to 128 bytes");
    }
    if definition.subnets.is_empty() || definition.subnets.len() > MAX_SUBNETS {
        return Some("a network must have 1 to 64 subnets");
    }
    if definition.subnets.iter().any(|subnet| subnet.pool.network() != subnet.pool.ip()) {
        return Some("subnets must have no host bits set");
    }
    if overlap_within(&definition.subnets) {
        return Some("a network's subnets must not overlap each other");
    }
    if codec::encode(definition).map_or(true, |bytes| bytes.len() > MAX_ENCODED) {
        return Some("the encoded definition must not exceed 16 KiB");
    }
    None
}

fn overlap_within(subnets: &[Subnet]) -> bool {
    subnets
        .iter()
        .enumerate()
        .any(|(index, a)| subnets[index + 1..].iter().any(|b| overlap(a.pool, b.pool)))
}

/// Returns whether two subnets have the same settings. Ignores the VNI, which Weft chooses.
fn same_subnet(a: &Subnet, b: &Subnet) -> bool {
    a.pool == b.pool && a.gateway == b.gateway && a.range == b.range && a.auxiliary == b.auxiliary
}
