//! Hosts behind NAT, whose addresses exist only inside WireGuard (ADR 101).

mod clock;
mod fixture;
mod joins;
mod mtu;
mod outages;
mod paths;
mod relays;
mod removal;
mod same_lan;
mod services;
