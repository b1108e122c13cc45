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
//! `userns-remap`. There queries are redirected by DNAT, and the resolver's own queries have a
//! separate conntrack zone.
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

use super::expression::{Expressions, Is, Meta, Side, TCP, UDP};
use super::message::{Change, Family};
use super::reconcile::{recreate, removal};
use super::rule::{self, ChainId};
use super::set::{self, DataType, Set};
use super::table::{Hook, Table, TableId};
use super::{Firewall, Namespace, NetlinkError, OUTPUT_HOOK, POSTROUTING_HOOK, installed};

/// The packet mark of the resolver's own queries. Marked queries are not redirected, so they reach
/// the sandbox's original DNS server.
pub const MARK: u32 = 0x7765_6674;
/// How often [`DnsRedirect::renew`] has to be called.
pub const RENEW_EVERY: Duration = Duration::from_secs(1);

/// The prefix of the table's name. The resolver's UDP port is appended, because an earlier
/// resolver's table may still exist.
const TABLE: &str = "weft-names-";
/// The prefix on kernels that cannot tie a table to a socket.
const EXPIRING_TABLE: &str = "weft-dns-";
/// The name of the set that contains the DNS server's address while the resolver is running. It is
/// used on kernels that cannot tie a table to a socket.
const ALIVE: &str = "alive";
/// How long the DNS redirect stays active unless it is renewed: the timeout of the DNS server's
/// address in the `ALIVE` set.
const ALIVE_MS: u64 = 3000;
/// The number of consecutive empty listings of the `ALIVE` set that show that its resolver has
/// exited. A single listing can miss the element during a renewal.
const EMPTY_LISTINGS: u32 = 3;
/// The priority of the chain that rewrites queries. It runs before conntrack and before the
/// container engine's own rules.
const REWRITE_QUERIES: i32 = -350;
/// The priority of the chain that rewrites responses. It runs after the sandbox's output filters
/// and source NAT.
const REWRITE_ANSWERS: i32 = 350;
/// The priority of the chain that applies DNAT to queries. It runs before the container engine's
/// DNAT, which has priority -100.
pub(super) const DNAT_QUERIES: i32 = -120;
/// The priority of the chain that selects a conntrack zone. It runs before conntrack.
const SELECT_ZONE: i32 = -300;
/// The conntrack zone of the resolver's own UDP queries.
const FORWARDED_ZONE: u16 = 0x7765;
const FORWARDED: &str = "forwarded";
const QUERIES: &str = "queries";
const ANSWERS: &str = "answers";
/// The DNS port (RFC 1035).
pub(super) const DNS: u16 = 53;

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
        let made = lookups.make().await;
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
        self.earlier_tables.remove(&self.table_id().name);
        self.make().await?;
        self.renew().await
    }

    /// Returns the changes that delete the tables of earlier resolvers that have exited.
    async fn take_expired_tables(&mut self) -> Result<Vec<Change>, NetlinkError> {
        let mut changes = Vec::new();
        for (table, listings) in &mut self.earlier_tables {
            let table = TableId::new(Family::Ip, table);
            let is_empty = installed::elements(&mut self.firewall, &table, ALIVE).await?.is_empty();
            *listings = if is_empty { *listings + 1 } else { 0 };
            if *listings >= EMPTY_LISTINGS {
                changes.extend(removal(&table));
            }
        }
        self.earlier_tables.retain(|_, listings| *listings < EMPTY_LISTINGS);
        Ok(changes)
    }

    async fn make(&mut self) -> Result<(), NetlinkError> {
        let [rewriting, translating] = [Redirect::Rewrite, Redirect::Dnat].map(|it| self.table(it));
        match recreate(&mut self.firewall, &rewriting).await {
            Err(error) if error.is(Errno::EPERM) => {
                recreate_with_dnat(&mut self.firewall, translating).await?;
            }
            installed => return installed.map(drop),
        }
        // Delete the conntrack entries of earlier queries. Otherwise a client that reuses its
        // source port would still be translated to the previous resolver.
        let server = BTreeSet::from([self.to.server.into()]);
        self.firewall.end_waiting(Family::Ip, &server, &BTreeMap::new(), |_| false).await.map(drop)
    }

    fn table(&self, redirect: Redirect) -> Table {
        let mut table = Table::new(Family::Ip, &self.table_id().name);
        match self.expiry {
            Expiry::OnSocketClose => table.is_owned = true,
            Expiry::OnTimeout => {
                table.set(ALIVE, Set::expiring(DataType::address(Family::Ip), ALIVE_MS));
            }
        }
        let server = IpAddr::from(self.to.server).into();
        let mut attach = |base, hook, chain, side| {
            table.base_chain(base, hook);
            let of_server = Expressions::default().own_address(side, Is::Equal, server);
            table.rule(base, chain, of_server.jump(chain));
        };
        if redirect == Redirect::Rewrite {
            let hook = Hook::filter(POSTROUTING_HOOK, REWRITE_ANSWERS);
            attach("postrouting", hook, ANSWERS, Side::Source);
            let hook = Hook::filter(OUTPUT_HOOK, REWRITE_QUERIES);
            attach("output", hook, QUERIES, Side::Destination);
        } else {
            attach("output", Hook::nat(OUTPUT_HOOK, DNAT_QUERIES), QUERIES, Side::Destination);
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
            let unmarked = query.load_meta(Meta::Mark).compare(Is::Other, &MARK.to_ne_bytes());
            let query = unmarked.port(Side::Destination, protocol, DNS);
            let answer = Expressions::default().port(Side::Source, protocol, port);
            let rules = match redirect {
                Redirect::Rewrite => vec![
                    (QUERIES, query.set_port(Side::Destination, protocol, port)),
                    (ANSWERS, answer.set_port(Side::Source, protocol, DNS)),
                ],
                Redirect::Dnat => vec![(QUERIES, query.dnat(self.to.server.into(), port))],
            };
            for (chain, expressions) in rules {
                table.rule(chain, &format!("weft {chain} {name}"), expressions);
            }
        }
        table
    }

    fn table_id(&self) -> TableId {
        let prefix = if self.expires() { EXPIRING_TABLE } else { TABLE };
        TableId { family: Family::Ip, name: format!("{prefix}{}", self.to.udp) }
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
        let table = self.table_id();
        let alive = Set::of(DataType::address(Family::Ip), vec![self.to.server.octets().to_vec()]);
        changes.push(set::flush(&table, ALIVE));
        changes.extend(alive.changes_since(&Set::default(), &table, ALIVE));
        self.firewall.transact("renew a resolver's table", changes).await
    }

    /// Stops redirecting new queries. Responses to earlier queries still pass.
    ///
    /// # Errors
    /// The kernel refuses: the table is gone.
    pub async fn end_queries(&mut self) -> Result<(), NetlinkError> {
        let TableId { family, name: table } = self.table_id();
        let changes =
            vec![rule::flush_chain(&ChainId { family, table, chain: QUERIES.to_owned() })];
        self.firewall.transact("stop redirecting DNS queries", changes).await
    }
}

/// Replaces a table that applies DNAT to queries, and separates the resolver's own queries.
///
/// NAT rules see only a flow's first packet. In the default zone, the conntrack entry of each
/// forwarded query would let a client's later query from the same port bypass the resolver. TCP
/// needs no zone, because a SYN replaces the entry of a closed connection.
pub(super) async fn recreate_with_dnat(
    firewall: &mut Firewall,
    mut table: Table,
) -> Result<(), NetlinkError> {
    let mark = Expressions::default().load_meta(Meta::Mark);
    let forwarded = mark.compare(Is::Equal, &MARK.to_ne_bytes()).transport(UDP);
    table.base_chain(FORWARDED, Hook::filter(OUTPUT_HOOK, SELECT_ZONE));
    table.rule(FORWARDED, "weft zone", forwarded.original_zone(FORWARDED_ZONE));
    match recreate(firewall, &table).await {
        // The kernel was built without conntrack zones.
        Err(error) if error.is(Errno::EOPNOTSUPP) => {
            table.chains.remove(FORWARDED);
            recreate(firewall, &table).await.map(drop)
        }
        installed => installed.map(drop),
    }
}
