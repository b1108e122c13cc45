//! Compares `weft trace` with a real TCP client.

use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use weft_agent_client::views::TraceStatus;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{PATIENCE, Server};

use super::cluster::{Cluster, HOSTS, POLL_INTERVAL};
use super::endpoints::Endpoint;

const PORT: u16 = 7001;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1200);

impl Cluster {
    /// Checks that `weft trace` agrees with a real TCP connection, from each endpoint to the next
    /// one in its network, and for one pair of endpoints in different networks.
    pub(super) async fn traces_agree(&self) {
        let all = &self.endpoints;
        let listen = |one: &Endpoint| Server::tcp(one.sandbox.namespace(), &format!("[::]:{PORT}"));
        let _servers: Vec<Server> = all.iter().map(listen).collect();
        let next = |index: usize, is_same: bool| {
            let mut others = all[index + 1..].iter().chain(&all[..index]);
            let to = others.find(|other| (other.network == all[index].network) == is_same)?;
            Some((index, to))
        };
        let mut pairs: Vec<_> = (0..all.len()).filter_map(|index| next(index, true)).collect();
        pairs.extend(next(0, false));
        let deadline = Instant::now() + PATIENCE;
        while !pairs.is_empty() {
            let found: Vec<_> = thread::scope(|scope| {
                let threads: Vec<_> =
                    pairs.iter().map(|pair| scope.spawn(self.comparison(*pair))).collect();
                threads.into_iter().map(|thread| thread.join().expect("the trace runs")).collect()
            });
            assert!(found.iter().all(Option::is_none) || Instant::now() < deadline, "{found:#?}");
            pairs = pairs
                .into_iter()
                .zip(found)
                .filter_map(|(pair, found)| found.map(|_| pair))
                .collect();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a function that runs both a TCP connect and `weft trace`, and describes any
    /// disagreement. `index` selects the source endpoint, the tracing node and the address family.
    fn comparison<'a>(
        &'a self,
        (index, to): (usize, &Endpoint),
    ) -> impl FnOnce() -> Option<String> + 'a {
        let (from, host) = (&self.endpoints[index], self.host(index % HOSTS));
        let address = SocketAddr::new(to.addresses[index % 2], PORT);
        move || {
            let connect = || TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok();
            let connects = run_in(from.sandbox.namespace(), connect).expect("the namespace");
            let expected = if connects { TraceStatus::Ok } else { TraceStatus::Failed };
            let trace = host.try_trace(&from.addresses[0].to_string(), &address.to_string());
            let agrees = trace.as_ref().is_ok_and(|trace| trace.status == expected);
            let verdict = trace.map(|trace| trace.report.verdict);
            (!agrees)
                .then(|| format!("{:?} to {address}: {expected:?}, but {verdict:?}", from.party))
        }
    }
}
