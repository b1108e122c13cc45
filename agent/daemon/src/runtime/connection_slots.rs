//! Limits the connections of a TCP listener that anyone may reach.
//!
//! Refusing a connection would let idle clients lock others out. A limit per address would too,
//! because containers and local users share their host's address. So a new connection is always
//! served, and replaces the oldest one of the address that has the most.

use std::cmp::Reverse;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use tokio_util::sync::CancellationToken;
use weft_collections::SortedMap;

use crate::runtime::locks::locked;

#[derive(Debug, Default)]
struct Table {
    /// Each address's connections, by their number in the order of arrival.
    clients: SortedMap<IpAddr, SortedMap<u64, CancellationToken>>,
    open: usize,
    last_number: u64,
}

impl Table {
    fn close(&mut self, client: IpAddr, number: u64) {
        let Some(connections) = self.clients.get_mut(&client) else { return };
        if let Some(token) = connections.remove(&number) {
            token.cancel();
            self.open -= 1;
        }
        if connections.is_empty() {
            self.clients.remove(&client);
        }
    }

    fn evict(&mut self) {
        let oldest = self.clients.iter().filter_map(|(client, connections)| {
            Some((connections.len(), Reverse(*connections.keys().next()?), *client))
        });
        if let Some((_, Reverse(number), client)) = oldest.max() {
            self.close(client, number);
        }
    }
}

/// The open connections of one listener.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    limit: usize,
    table: Arc<Mutex<Table>>,
}

impl ConnectionSlots {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, table: Arc::default() }
    }

    /// Returns a future that runs `serve` until it ends or a later connection replaces it.
    pub(crate) fn admit<F: Future>(
        &self,
        client: IpAddr,
        serve: F,
    ) -> impl Future<Output = ()> + use<F> {
        let (mut table, client) = (locked(&self.table), subscriber(client));
        if table.open >= self.limit {
            table.evict();
        }
        table.open += 1;
        table.last_number += 1;
        let (number, token) = (table.last_number, CancellationToken::new());
        table.clients.entry(client).or_default().insert(number, token.clone());
        let slot = Slot { table: self.table.clone(), client, number };
        async move {
            let _slot = slot;
            token.run_until_cancelled(serve).await;
        }
    }
}

/// One subscriber has a whole /64 of IPv6 addresses.
fn subscriber(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

struct Slot {
    table: Arc<Mutex<Table>>,
    client: IpAddr,
    number: u64,
}

impl Drop for Slot {
    fn drop(&mut self) {
        locked(&self.table).close(self.client, self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_connection_replaces_the_oldest_of_the_busiest_address() {
        let slots = ConnectionSlots::new(3);
        let admit = |last| slots.admit([10, 0, 0, last].into(), std::future::pending::<()>());
        let connections = [1, 9, 9, 9, 2].map(admit);
        let ended = connections.map(|connection| connection.now_or_never().is_some());
        assert_eq!(ended, [false, true, true, false, false]);
        let table = locked(&slots.table);
        assert!(table.open == 0 && table.clients.is_empty());
    }

    #[test]
    fn the_addresses_of_one_ipv6_prefix_replace_only_each_other() {
        let slots = ConnectionSlots::new(3);
        let admit = |ip: &str| slots.admit(ip.parse().unwrap(), std::future::pending::<()>());
        let connections = ["2001:db8:1::1", "2001:db8::1", "2001:db8::2", "2001:db8::3"].map(admit);
        let ended = connections.map(|connection| connection.now_or_never().is_some());
        assert_eq!(ended, [false, true, false, false]);
    }
}
