//! Redirects a sandbox's DNS queries to Weft's resolver, in front of the sandbox's own DNS server.
//!
//! ```text
//! table ip weft-names-PORT {               # deleted when its socket closes
//!   flags owner
//!   chain output { type filter hook output priority -350; ip daddr SERVER jump queries }
//!   chain postrouting { type filter hook postrouting priority 350; ip saddr SERVER jump answers }
//!   chain queries { meta mark != MARK udp dport 53 udp dport set PORT }
//!   chain answers { udp sport PORT udp sport set 53 }      # both the same for tcp
//! }
//! ```
//! The kernel deletes the table when Weft's netlink socket closes for any reason, and queries then
//! reach the original server again. Conntrack runs between the rewrite of a query and the rewrite
//! of its response, and sees an ordinary connection to PORT. So the sandbox's firewall sees the
//! same packets as with Docker's DNAT, but no conntrack entry ties a client to a resolver that has
//! exited.
//!
//! Recent kernels forbid these rewrites in a namespace that another user namespace owns, as with
//! `userns-remap`. There queries are redirected by DNAT.
//!
//! Kernels before 5.12 cannot tie a table to a socket. On those kernels, queries are redirected
//! only while SERVER is in a set. The set element expires after a few seconds, and the resolver
//! keeps renewing it. A replaced resolver still needs its table for outstanding responses, so the
//! next resolver deletes that table only once the element has expired.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use nix::errno::Errno;
use weft_collections::SortedMap;

use super::connections::Connections;
use super::expression::{Expressions, Is, Side};
use super::message::Family;
use super::rule::{self, ChainId, Change, Firewall, Hook, Place};
use super::{Namespace, NetlinkError, OUTPUT_HOOK, POSTROUTING_HOOK};
#[cfg(not(weft_program_only))]
pub use crate::compat::dns_redirect::*;

/// The packet mark of the resolver's own queries. Marked queries are not redirected, so they reach
/// the sandbox's original DNS server.
pub const MARK: u32 = 0x7765_6674;
/// How often [`DnsRedirect::renew`] has to be called.
pub const RENEW_EVERY: Duration = Duration::from_secs(1);

/// The prefix of the table's name. The resolver's UDP port is appended, because an earlier
/// resolver's table may still exist.
const TABLE: &str = "weft-names-";
/// The prefix on kernels that cannot tie a table to a socket. It differs because releases up to
/// 0.3.0 delete all tables with the other prefix when they start, so a rollback would lose
/// responses.
const EXPIRING_TABLE: &str = "weft-dns-";
/// The name of the set that contains the DNS server's address while the resolver is running. It is
/// used on kernels that cannot tie a table to a socket.
const ALIVE: &str = "alive";
/// How long the DNS redirect stays active unless it is renewed: the timeout of the DNS server's
/// address in the `ALIVE` set.
const ALIVE_FOR: Duration = Duration::from_secs(3);
/// The number of consecutive empty listings of the `ALIVE` set that show that its resolver has
/// exited. A single listing can miss the element during a renewal.
const EMPTY_LISTINGS: u32 = 3;
/// The hook that rewrites queries. It runs before conntrack and before the container engine's own
/// rules.
const REWRITE_QUERIES: Hook = Hook { kind: "filter", number: OUTPUT_HOOK, priority: -350 };
/// The hook that rewrites responses. It runs after the sandbox's output filters and source NAT.
const REWRITE_ANSWERS: Hook = Hook { kind: "filter", number: POSTROUTING_HOOK, priority: 350 };
/// The hook that applies DNAT to queries. It runs before the container engine's DNAT, which has
/// priority -100.
const DNAT_QUERIES: Hook = Hook { kind: "nat", number: OUTPUT_HOOK, priority: -120 };
/// The DNS port (RFC 1035).
const DNS: u16 = 53;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Where a resolver listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resolver {
    /// The address that the sandbox's own queries go to.
    pub server: Ipv4Addr,
    /// The UDP port on which Weft's resolver listens at the address `server`.
    pub udp: u16,
    /// The TCP port on which Weft's resolver listens at the address `server`.
    pub tcp: u16,
}

/// How the redirect ends when the resolver exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expiry {
    /// The kernel deletes the table when its socket closes.
    OnSocketClose,
    /// The set element times out.
    OnTimeout,
}

/// How a query's destination port is changed to the resolver's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Redirect {
    Rewrite,
    Dnat,
}

/// Redirects a sandbox's DNS queries to Weft's resolver until this value is dropped.
#[derive(Debug)]
pub struct DnsRedirect {
    firewall: Firewall,
    to: Resolver,
    expiry: Expiry,
    /// The tables of earlier resolvers that the kernel will not delete, each with its number of
    /// consecutive empty listings.
    earlier_tables: SortedMap<String, u32>,
}

impl DnsRedirect {
    /// Redirects a sandbox's queries to a resolver that listens inside it.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn lead(namespace: &Namespace, to: Resolver) -> Result<Self, NetlinkError> {
        let firewall = Firewall::open(namespace).await?;
        let mut lookups =
            Self { firewall, to, expiry: Expiry::OnSocketClose, earlier_tables: SortedMap::new() };
        let made = lookups.make(Vec::new()).await;
        let is_unknown =
            |error: &NetlinkError| error.is(Errno::EINVAL) || error.is(Errno::EOPNOTSUPP);
        match made {
            Err(error) if is_unknown(&error) => lookups.redirect_with_timeout().await?,
            made => made?,
        }
        Ok(lookups)
    }

    /// Redirects DNS queries with nftables rules that stop matching unless they are renewed
    /// periodically. This is for kernels that cannot delete a table when its socket closes.
    ///
    /// # Errors
    /// The kernel refuses.
    async fn redirect_with_timeout(&mut self) -> Result<(), NetlinkError> {
        self.expiry = Expiry::OnTimeout;
        let chains = self.firewall.chains().await?.into_iter().map(|chain| chain.id);
        self.earlier_tables = chains
            .filter(|chain| chain.family == Family::Ip)
            .map(|chain| chain.table)
            .filter(|table| table.starts_with(TABLE) || table.starts_with(EXPIRING_TABLE))
            .map(|table| (table, 0))
            .collect();
        // An earlier resolver with the same port has exited.
        let same = self.earlier_tables.remove_entry(&self.chain("").table);
        let deletion = same.map(|(table, _)| rule::delete_table(Family::Ip, &table));
        self.make(Vec::from_iter(deletion)).await
    }

    /// Returns the changes that delete the tables of earlier resolvers that have exited.
    async fn take_expired_tables(&mut self) -> Result<Vec<Change>, NetlinkError> {
        let mut changes = Vec::new();
        for (table, listings) in &mut self.earlier_tables {
            let is_empty = self.firewall.count_elements(Family::Ip, table, ALIVE).await? == 0;
            *listings = if is_empty { *listings + 1 } else { 0 };
            if *listings >= EMPTY_LISTINGS {
                // Adding the table first avoids an error if another resolver has deleted it.
                changes.push(rule::add_table(Family::Ip, table));
                changes.push(rule::delete_table(Family::Ip, table));
            }
        }
        self.earlier_tables.retain(|_, listings| *listings < EMPTY_LISTINGS);
        Ok(changes)
    }

    async fn make(&mut self, changes: Vec<Change>) -> Result<(), NetlinkError> {
        match self.install(changes.clone(), Redirect::Rewrite).await {
            Err(error) if error.is(Errno::EPERM) => self.install(changes, Redirect::Dnat).await?,
            installed => return installed,
        }
        // Delete the conntrack entries of earlier queries. Otherwise a client that reuses its
        // source port would still be translated to the previous resolver.
        let server = BTreeSet::from([self.to.server.into()]);
        Connections::of(&mut self.firewall).end_waiting(Family::Ip, &server, &BTreeMap::new()).await
    }

    async fn install(
        &mut self,
        mut changes: Vec<Change>,
        redirect: Redirect,
    ) -> Result<(), NetlinkError> {
        let (queries, answers) = (self.chain("queries"), self.chain("answers"));
        let table = &queries.table;
        match self.expiry {
            Expiry::OnSocketClose => changes.push(rule::add_owned_table(Family::Ip, table)),
            Expiry::OnTimeout => {
                changes.push(rule::add_table(Family::Ip, table));
                changes.push(rule::add_set_of_addresses(Family::Ip, table, ALIVE));
                changes.extend(self.renewal());
            }
        }
        let hooks = match redirect {
            Redirect::Rewrite => vec![
                ("output", REWRITE_QUERIES, &queries, Side::Destination),
                ("postrouting", REWRITE_ANSWERS, &answers, Side::Source),
            ],
            Redirect::Dnat => vec![("output", DNAT_QUERIES, &queries, Side::Destination)],
        };
        let server = IpAddr::from(self.to.server).into();
        for (base, hook, chain, side) in hooks {
            let base = self.chain(base);
            changes.push(rule::add_chain(&base, hook));
            changes.push(rule::add_called_chain(chain));
            let of_server = Expressions::default().own_address(side, Is::Equal, server);
            let jump = of_server.jump(&chain.chain);
            changes.push(rule::add_rule(&base, Place::Tail, &chain.chain, jump));
        }
        for (protocol, port, name) in [(UDP, self.to.udp, "udp"), (TCP, self.to.tcp, "tcp")] {
            let query = match self.expiry {
                Expiry::OnSocketClose => Expressions::default(),
                // Match only while the DNS server's address is in the `ALIVE` set, from which it
                // expires if the resolver stops renewing it.
                Expiry::OnTimeout => {
                    let to_server = Expressions::default();
                    to_server.own_address(Side::Destination, Is::Equal, server).among(ALIVE)
                }
            };
            let query = query.unmarked(MARK).port(Side::Destination, protocol, DNS);
            let answer = Expressions::default().port(Side::Source, protocol, port);
            let rules = match redirect {
                Redirect::Rewrite => vec![
                    (&queries, query.set_port(Side::Destination, protocol, port)),
                    (&answers, answer.set_port(Side::Source, protocol, DNS)),
                ],
                Redirect::Dnat => vec![(&queries, query.dnat(self.to.server.into(), port))],
            };
            for (chain, expressions) in rules {
                let comment = format!("weft {} {name}", chain.chain);
                changes.push(rule::add_rule(chain, Place::Tail, &comment, expressions));
            }
        }
        self.firewall.transact(|| "redirect DNS queries to the resolver".to_owned(), changes).await
    }

    fn chain(&self, chain: &str) -> ChainId {
        let prefix = if self.expires() { EXPIRING_TABLE } else { TABLE };
        let table = format!("{prefix}{}", self.to.udp);
        ChainId { family: Family::Ip, table, chain: chain.to_owned() }
    }

    fn renewal(&self) -> [Change; 2] {
        let table = self.chain("").table;
        [
            rule::flush_set(Family::Ip, &table, ALIVE),
            rule::add_address(Family::Ip, &table, ALIVE, self.to.server, ALIVE_FOR),
        ]
    }

    /// Whether the redirect ends unless [`Self::renew`] is called.
    pub fn expires(&self) -> bool {
        self.expiry == Expiry::OnTimeout
    }

    /// Renews the redirect before it times out. Does nothing on kernels that tie the table to its
    /// socket (Linux 5.12 and later).
    ///
    /// # Errors
    /// The kernel refuses: the table is gone.
    pub async fn renew(&mut self) -> Result<(), NetlinkError> {
        if !self.expires() {
            return Ok(());
        }
        let mut changes = self.take_expired_tables().await?;
        changes.extend(self.renewal());
        self.firewall.transact(|| "renew a resolver's table".to_owned(), changes).await
    }

    /// Stops redirecting new queries. Responses to earlier queries still pass.
    ///
    /// # Errors
    /// The kernel refuses: the table is gone.
    pub async fn end_queries(&mut self) -> Result<(), NetlinkError> {
        let changes = vec![rule::flush_chain(&self.chain("queries"))];
        self.firewall.transact(|| "stop redirecting DNS queries".to_owned(), changes).await
    }
}
