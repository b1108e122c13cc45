//! `weft trace`: judges what hosts see of the way that a packet takes.
//!
//! Nothing here observes. Each host judges its own part ([`side`]); whoever asked puts the two
//! parts together and says where packets end ([`report`]).

pub mod report;
pub mod side;

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::control::{HopState, TraceHop};

/// What one host says of the way from a container of its own to the other end.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Side {
    /// In the order in which a packet that leaves meets them.
    pub hops: Vec<TraceHop>,
    /// Packets from the container to the other end.
    pub pings: Vec<Ping>,
    /// Octets of the largest packet that the container takes, where it could be looked at.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// Whether the container answers its own host; none where that could not be tried.
    pub answers_here: Option<bool>,
    /// Whether the other end's host answers at all; none where it was not asked.
    pub host_answers: Option<bool>,
    /// No probe of the tunnel was answered, and nobody said why.
    pub is_silent: bool,
    /// This host's port of encrypted tunnels, where nothing came to it from the other host.
    #[serde(default)]
    pub deaf_at: Option<u16>,
    /// Where some packets pass and others do not.
    #[serde(default)]
    pub loss: Option<Loss>,
}

/// What became of pings that were sent once each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// How many were not answered.
    pub lost: usize,
    /// The hosts lose some of their own to each other as well.
    pub by_hosts: bool,
}

impl Loss {
    /// How many are sent.
    pub const OF: usize = 32;
}

/// Packets to one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// Who should answer.
    pub to: IpAddr,
    /// Time until the answer to a small one, in microseconds.
    pub time_us: Option<u64>,
    /// Octets of a large one; none where none was sent.
    pub size: Option<u32>,
    /// The large one was answered.
    pub whole: bool,
}

impl Ping {
    /// Tells whether all that was sent was answered.
    pub const fn is_well(&self) -> bool {
        self.time_us.is_some() && (self.whole || self.size.is_none())
    }
}

/// Makes the hops of one host.
#[derive(Debug, Clone, Copy)]
struct Hops<'a> {
    host: &'a str,
}

impl Hops<'_> {
    fn make(self, hop: &str, state: HopState, detail: String, hint: Option<String>) -> TraceHop {
        TraceHop { host: self.host.to_owned(), hop: hop.to_owned(), state, detail, hint }
    }

    fn ok(self, hop: &str, detail: impl Into<String>) -> TraceHop {
        self.make(hop, HopState::Ok, detail.into(), None)
    }

    fn unknown(self, hop: &str, detail: impl Into<String>, hint: impl Into<String>) -> TraceHop {
        self.make(hop, HopState::Unknown, detail.into(), Some(hint.into()))
    }

    fn fault(self, hop: &str, detail: impl Into<String>, hint: impl Into<String>) -> TraceHop {
        self.make(hop, HopState::Fault, detail.into(), Some(hint.into()))
    }
}

/// Puts addresses into a sentence.
fn listed<T: ToString>(all: impl IntoIterator<Item = T>) -> String {
    all.into_iter().map(|one| one.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
