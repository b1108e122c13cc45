//! Reads Weft's kernel state on a host.

use std::collections::BTreeSet;
use std::path::Path;

use ipnetwork::IpNetwork;
use netlink_sys::{Socket, SocketAddr};
use nix::libc::NETLINK_NETFILTER;
use weft_datapath::executor::Executor;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::{Namespace, list_pinned, run_in};
use weft_datapath::kernel::{link, route, rule};
use weft_datapath::programs::fast_path::GROUP;
use weft_datapath::routing::egress;
use weft_planner::names::PROBE_NAMESPACE;
use weft_planner::observed::Observed;

/// Weft's kernel state on a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kernel {
    /// The index and name of each link other than `lo` and the uplink.
    pub links: BTreeSet<(u32, String)>,
    /// The destinations of the host's routes to the subnets of Weft networks.
    pub routes: BTreeSet<IpNetwork>,
    /// The destinations of Weft's routing rules.
    pub rules: BTreeSet<IpNetwork>,
    /// nftables tables, by name.
    pub tables: BTreeSet<String>,
    /// Pinned network namespaces.
    pub pins: Vec<String>,
    /// The state inside the pinned namespaces.
    pub observed: Observed,
}

impl Kernel {
    pub(super) async fn read(host: &Namespace, run_dir: &Path) -> Self {
        let mut connection = Connection::open(host).await.expect("netlink");
        let links = link::list(&mut connection).await.expect("links");
        let links = links.into_iter().filter(|link| link.name != "lo" && link.name != "eth0");
        let routes = route::list(&mut connection).await.expect("routes");
        let routes = routes.into_iter().filter(|entry| entry.table == egress::TABLE);
        let mut rules = rule::lookups(&mut connection).await.expect("rules");
        rules.retain(|rule| (7948..=7951).contains(&rule.priority));
        let tables = run_in(host, nft_tables).expect("the namespace");
        let mut pins = list_pinned(run_dir.join("netns")).expect("pins");
        // The probe device's pin follows those of the networks with a delay.
        pins.retain(|name| name != PROBE_NAMESPACE);
        let observed = if pins.is_empty() {
            // Skip creating an `Executor`, which would create the directory for pinned namespaces.
            // Reading the state must have no side effects.
            Observed::default()
        } else {
            let host = host.try_clone().expect("a descriptor");
            let mut executor = Executor::new_in(host, run_dir).expect("an executor");
            // The agent can remove a namespace after it was listed and before it is read, so retry
            // once for each pinned namespace.
            let mut observed = executor.observe().await;
            for _ in &pins {
                if observed.is_err() {
                    observed = executor.observe().await;
                }
            }
            observed.expect("the kernel can be read")
        };
        Self {
            // Report index 0 for the veths of the eBPF fast path. Each agent start recreates these
            // veths, so their indexes change.
            links: links
                .map(|link| (if link.group == GROUP { 0 } else { link.index }, link.name))
                .collect(),
            routes: routes.map(|entry| entry.route.to).collect(),
            rules: rules.into_iter().map(|rule| rule.to).collect(),
            tables,
            pins,
            observed,
        }
    }

    /// Returns true if no Weft state remains.
    pub fn is_clean(&self) -> bool {
        self.links.is_empty()
            && self.routes.is_empty()
            && self.rules.is_empty()
            // Allow the table `weft-guard`, which every node keeps while the cluster has any
            // network.
            && self.tables.iter().all(|table| table == "weft-guard")
            && self.pins.is_empty()
    }
}

/// Lists nftables tables: a dump by NFT_MSG_GETTABLE (linux/netfilter/nf_tables.h).
fn nft_tables() -> BTreeSet<String> {
    const GETTABLE: u16 = 10 << 8 | 1;
    const REQUEST_DUMP: u16 = 0x301;
    const TABLE_NAME: u16 = 1;
    const DONE: u16 = 3;
    let socket = Socket::new(NETLINK_NETFILTER).expect("a netfilter socket");
    socket.bind_auto().expect("an address");
    let mut request = Vec::new();
    request.extend(20_u32.to_ne_bytes());
    request.extend(GETTABLE.to_ne_bytes());
    request.extend(REQUEST_DUMP.to_ne_bytes());
    request.extend([0; 8]);
    // nfgenmsg: all families, version 0, resource 0.
    request.extend([0; 4]);
    socket.send_to(&request, &SocketAddr::new(0, 0), 0).expect("a dump");
    let mut names = BTreeSet::new();
    loop {
        let (bytes, _) = socket.recv_from_full().expect("an answer");
        let mut rest = &bytes[..];
        while rest.len() >= 16 {
            let length = u32::from_ne_bytes([rest[0], rest[1], rest[2], rest[3]]) as usize;
            let kind = u16::from_ne_bytes([rest[4], rest[5]]);
            if kind == DONE || kind == 2 {
                return names;
            }
            let mut attributes = &rest[20..length];
            while attributes.len() >= 4 {
                let size = usize::from(u16::from_ne_bytes([attributes[0], attributes[1]]));
                if u16::from_ne_bytes([attributes[2], attributes[3]]) == TABLE_NAME {
                    let text = String::from_utf8_lossy(&attributes[4..size]);
                    names.insert(text.trim_end_matches('\0').to_owned());
                }
                attributes = &attributes[size.next_multiple_of(4).min(attributes.len())..];
            }
            rest = &rest[length.next_multiple_of(4).min(rest.len())..];
        }
    }
}
