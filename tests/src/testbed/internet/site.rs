//! The description of a site.

use std::net::Ipv4Addr;

/// How a site's router translates IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    /// Keeps the source port if it is free, and accepts only replies, like most home routers.
    PortPreserving,
    /// Chooses a random source port for each destination, and accepts only replies.
    Symmetric,
    /// A port-preserving home router behind a port-preserving carrier-grade NAT.
    Double,
    /// Gives each host its own public address with all ports open, as clouds do.
    OneToOne,
}

/// The address families of a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stack {
    /// Only IPv4.
    V4,
    /// Only IPv6.
    V6,
    /// Both.
    Dual,
}

impl Stack {
    /// Returns true unless the site has only IPv6.
    pub fn has_ipv4(self) -> bool {
        self != Self::V6
    }

    /// Returns true unless the site has only IPv4.
    pub fn has_ipv6(self) -> bool {
        self != Self::V4
    }
}

/// Hosts that share one connection to the internet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Site {
    /// `None` for a host whose public address is on its interface. IPv6 is never translated, but
    /// every router except [`Nat::OneToOne`] accepts only replies.
    pub nat: Option<Nat>,
    /// The number of hosts.
    pub hosts: usize,
    /// Whether the hosts can reach each other at their public IPv4 addresses.
    pub has_hairpinning: bool,
    /// The address families.
    pub stack: Stack,
    /// The third octet of the LAN's subnet in 192.168.0.0/16.
    pub lan: u8,
}

impl Site {
    /// One host with a public IPv4 address.
    pub const fn public() -> Self {
        Self { nat: None, hosts: 1, has_hairpinning: false, stack: Stack::V4, lan: 1 }
    }

    /// One host at 192.168.1.2, behind a router without hairpinning.
    pub const fn behind(nat: Nat) -> Self {
        Self { nat: Some(nat), ..Self::public() }
    }

    /// Sets the number of hosts in the LAN.
    ///
    /// # Panics
    /// The site has no router.
    pub const fn hosts(self, hosts: usize) -> Self {
        assert!(self.nat.is_some(), "only a site with a router has several hosts");
        Self { hosts, ..self }
    }

    /// Enables hairpinning.
    pub const fn hairpinning(self) -> Self {
        Self { has_hairpinning: true, ..self }
    }

    /// Sets the address families.
    pub const fn stack(self, stack: Stack) -> Self {
        Self { stack, ..self }
    }

    /// Sets the third octet of the LAN's subnet.
    pub const fn lan(self, lan: u8) -> Self {
        Self { lan, ..self }
    }

    pub(super) const fn lan_address(self, suffix: u8) -> Ipv4Addr {
        Ipv4Addr::new(192, 168, self.lan, suffix)
    }
}
