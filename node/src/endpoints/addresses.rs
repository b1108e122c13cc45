//! The addresses that an endpoint needs, and the order in which they are requested.

use std::collections::VecDeque;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_api::control::AgentError;
use weft_api::{Definition, Subnet};
use weft_collections::SharedSort;

use crate::IPAM;

/// The policy for an address family in which no specific address is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FamilyPolicy {
    /// The endpoint gets any free address.
    Given,
    /// The endpoint gets no address.
    LeftOut,
    /// The endpoint gets a free address of this family only if it would otherwise have no address
    /// at all.
    LastResort,
}

/// The addresses to allocate for a new endpoint: one per family, both in the same segment (the
/// subnets that share a VNI).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressPlan {
    /// The subnets that remain to be tried, grouped by VNI. In each group the IPv4 subnet comes
    /// first.
    segments: VecDeque<Vec<Subnet>>,
    v4: Option<IpAddr>,
    v6: Option<IpAddr>,
    /// Ranges for automatic assignment, which override the subnets' own ranges.
    ranges: Vec<IpNetwork>,
    unasked: FamilyPolicy,
    /// Progress through the first group in `segments`: the number of its subnets that have already
    /// granted an address or were skipped.
    subnets_done: usize,
    had: Vec<IpNetwork>,
}

/// A request for one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRequest {
    /// The pool to allocate from.
    pub pool: IpNetwork,
    /// A specific address, or `None` for any.
    pub address: Option<IpAddr>,
    /// The range for automatic assignment.
    pub within: Option<IpNetwork>,
}

impl AddressPlan {
    /// Validates the request, which may have at most one address and one range per family.
    ///
    /// # Errors
    /// An invalid-parameter error if the network cannot satisfy the request.
    pub fn of(
        definition: &Definition,
        addresses: &[IpAddr],
        ranges: &[IpNetwork],
        unasked: FamilyPolicy,
    ) -> Result<Self, AgentError> {
        let mut wanted = Self {
            segments: segments(definition),
            v4: None,
            v6: None,
            ranges: Vec::new(),
            unasked,
            subnets_done: 0,
            had: Vec::new(),
        };
        for address in addresses {
            let slot = if address.is_ipv4() { &mut wanted.v4 } else { &mut wanted.v6 };
            if slot.replace(*address).is_some() {
                return Err(AgentError::invalid(
                    "an endpoint can have only one address of each family",
                )
                .with_hint("give at most one for IPv4 and one for IPv6"));
            }
            wanted.keep(definition, &format!("address `{address}`"), |subnet| {
                subnet.pool.contains(*address)
            })?;
        }
        if definition.ipam != IPAM && (!ranges.is_empty() || unasked == FamilyPolicy::LeftOut) {
            return Err(AgentError::invalid(format!(
                "network `{}` gets its addresses only from IPAM driver `{}`",
                definition.name, definition.ipam
            ))
            .with_hint("let that driver choose the addresses and ranges"));
        }
        if addresses.is_empty() && unasked == FamilyPolicy::LeftOut {
            return Err(AgentError::invalid("no address was specified"));
        }
        for range in ranges {
            if wanted.ranges.iter().any(|other| other.is_ipv4() == range.is_ipv4()) {
                return Err(AgentError::invalid(
                    "an endpoint can have only one range of each family",
                )
                .with_hint("give at most one for IPv4 and one for IPv6"));
            }
            wanted.ranges.push(*range);
            wanted.keep(definition, &format!("range `{range}`"), |subnet| {
                is_within(*range, subnet)
            })?;
        }
        Ok(wanted)
    }

    /// Narrows the candidate subnets, which are grouped by VNI, to the groups that have a subnet
    /// for which `fits` is true. Fails if no group is left.
    fn keep(
        &mut self,
        definition: &Definition,
        what: &str,
        fits: impl Fn(&Subnet) -> bool,
    ) -> Result<(), AgentError> {
        self.segments.retain(|segment| segment.iter().any(&fits));
        if !self.segments.is_empty() {
            return Ok(());
        }
        let pools: Vec<_> = definition.subnets.iter().map(|s| s.pool.to_string()).collect();
        Err(AgentError::invalid(format!(
            "{what} is not in any subnet of network `{}` that the endpoint can use",
            definition.name
        ))
        .with_hint(format!("its subnets are {}", pools.join(", "))))
    }

    /// Returns the explicitly requested addresses.
    pub fn named(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.v4.into_iter().chain(self.v6)
    }

    /// Returns the next address to request, or `None` if the endpoint has all its addresses.
    pub fn next_ask(&mut self) -> Option<AddressRequest> {
        let segment = self.segments.front()?;
        while let Some(subnet) = segment.get(self.subnets_done) {
            let address = if subnet.pool.is_ipv4() { self.v4 } else { self.v6 };
            let is_wanted = match self.unasked {
                FamilyPolicy::Given => true,
                FamilyPolicy::LeftOut => address.is_some(),
                FamilyPolicy::LastResort => address.is_some() || self.had.is_empty(),
            };
            if is_wanted {
                let range = self.ranges.iter().copied().find(|range| is_within(*range, subnet));
                return Some(AddressRequest {
                    pool: subnet.pool,
                    address,
                    within: range.or(subnet.range),
                });
            }
            self.subnets_done += 1;
        }
        None
    }

    /// Records the address that was granted for the last request.
    pub fn take(&mut self, address: IpNetwork) {
        self.had.push(address);
        self.subnets_done += 1;
    }

    /// Returns the addresses granted so far.
    pub fn had(&self) -> &[IpNetwork] {
        &self.had
    }

    /// Gives up on the current VNI, because one of its subnets has no free address. Returns the
    /// addresses already granted on that VNI, and whether another VNI is left to try.
    pub fn next_segment(&mut self) -> (Vec<IpNetwork>, bool) {
        self.segments.pop_front();
        self.subnets_done = 0;
        (std::mem::take(&mut self.had), !self.segments.is_empty())
    }
}

fn is_within(range: IpNetwork, subnet: &Subnet) -> bool {
    let pool = subnet.pool;
    pool.is_ipv4() == range.is_ipv4()
        && pool.prefix() <= range.prefix()
        && pool.contains(range.ip())
}

/// Groups the subnets by VNI, in the order of the definition.
fn segments(definition: &Definition) -> VecDeque<Vec<Subnet>> {
    let mut segments: VecDeque<Vec<Subnet>> = VecDeque::new();
    for subnet in &definition.subnets {
        match segments.iter_mut().find(|segment| segment[0].vni == subnet.vni) {
            Some(segment) => segment.push(subnet.clone()),
            None => segments.push_back(vec![subnet.clone()]),
        }
    }
    for segment in &mut segments {
        segment.shared_sort_by_key(|subnet| subnet.pool.is_ipv6());
    }
    segments
}

#[cfg(test)]
mod tests {

    use std::collections::BTreeMap;

    use weft_api::{NetworkId, Stamp, Vni};

    use super::*;

    fn blue() -> Definition {
        let subnet = |pool: &str, vni| Subnet {
            pool: pool.parse().unwrap(),
            gateway: None,
            range: None,
            auxiliary: BTreeMap::new(),
            vni: Vni::new(vni).unwrap(),
        };
        Definition {
            id: NetworkId::from_bytes([1; 16]),
            name: "blue".to_owned(),
            driver: "overlay".to_owned(),
            ipam: IPAM.to_owned(),
            subnets: vec![
                subnet("fd01::/64", 7),
                subnet("10.1.0.0/24", 7),
                subnet("10.2.0.0/24", 8),
            ],
            options: BTreeMap::new(),
            mtu: None,
            internal: false,
            stamp: Stamp::default(),
        }
    }

    /// The pools that addresses are requested from, in order.
    fn asked(addresses: &[&str], unasked: FamilyPolicy) -> Vec<String> {
        let addresses: Vec<IpAddr> = addresses.iter().map(|one| one.parse().unwrap()).collect();
        let mut wanted = AddressPlan::of(&blue(), &addresses, &[], unasked).unwrap();
        let mut pools = Vec::new();
        while let Some(ask) = wanted.next_ask() {
            pools.push(ask.pool.to_string());
            wanted.take(ask.pool);
        }
        pools
    }

    #[test]
    fn an_endpoint_has_one_address_of_each_family_in_one_segment() {
        assert_eq!(asked(&[], FamilyPolicy::Given), ["10.1.0.0/24", "fd01::/64"]);
        assert_eq!(asked(&["10.2.0.9"], FamilyPolicy::Given), ["10.2.0.0/24"]);
        assert_eq!(asked(&["fd01::9"], FamilyPolicy::LeftOut), ["fd01::/64"]);
        assert_eq!(asked(&[], FamilyPolicy::LastResort), ["10.1.0.0/24"]);
    }

    #[test]
    fn abandoning_a_segment_returns_its_addresses() {
        let mut wanted = AddressPlan::of(&blue(), &[], &[], FamilyPolicy::Given).unwrap();
        let first = wanted.next_ask().unwrap();
        wanted.take(first.pool);
        assert_eq!(wanted.next_segment(), (vec![first.pool], true));
        assert_eq!(wanted.next_ask().unwrap().pool.to_string(), "10.2.0.0/24");
        assert_eq!(wanted.next_segment(), (Vec::new(), false));
    }
}
