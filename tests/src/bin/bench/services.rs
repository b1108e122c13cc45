//! Measures virtual IPs: the cost of a connection, and how fast a backend change reaches all
//! containers of a host.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
};
use nix::time::{ClockId, clock_gettime};
use socket2::SockRef;
use weft_agent::lab::Quantiles;
use weft_api::control::{
    AttachmentAdd, AttachmentAddresses, AttachmentKey, NamedAttachmentAdd, NetworkCreate,
    ServiceCreate,
};
use weft_overlay::netlink::Namespace;
use weft_overlay::netlink::namespace::{make_pinned, run_in};
use weft_overlay::netlink::nft::services::{ServiceBackends, Services};

use crate::bed::{Fixture, Fixtures, settle};
use crate::table::{Row, short, spread};

/// Backends per virtual IP.
const FEW: usize = 2;
const MANY: usize = 200;
/// The number of consecutive connections to one kind of destination in a round.
const CONNECTIONS: usize = 250;
/// The number of measured rounds. Each round covers every kind of destination.
const ROUNDS: usize = 21;
const PORT: u16 = 80;
/// Containers on one host that receive backend changes.
const CONTAINERS: usize = 500;
/// Only one container in this many is watched.
const WATCHED_EVERY: usize = 20;
const CHANGES: usize = 10;
const SERVICE: &str = "web";
/// Timeout for a connection or a backend change.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The bit of the netlink group for ruleset changes (NFNLGRP_NFTABLES).
const RULES: u32 = 1 << 6;

pub(crate) async fn measure(beds: &Fixtures) -> anyhow::Result<Vec<Row>> {
    let bed = beds.make(2).await?;
    settle(Duration::from_secs(1)).await;
    let mut rows = connections(&bed).await?;
    rows.push(changes(&bed).await?);
    Ok(rows)
}

/// Attaches a new namespace as a container with this DNS name.
async fn attach(
    bed: &Fixture,
    host: usize,
    id: &str,
    name: &str,
) -> anyhow::Result<(Namespace, IpAddr)> {
    let netns = bed.standing.directory.join("ns").join(id);
    let namespace = make_pinned(&netns)?;
    let attachment = AttachmentAdd {
        network: NetworkCreate::named(bed.network().to_owned()),
        key: AttachmentKey { container_id: id.to_owned(), ifname: "eth0".to_owned() },
        configuration: String::new(),
        netns: netns.display().to_string(),
        addresses: AttachmentAddresses::default(),
        mac: None,
        bandwidth: None,
    };
    let request = NamedAttachmentAdd { attachment, names: vec![name.to_owned()] };
    let made = bed.clients[host].add_named_attachment(&request).await?;
    let address = made.endpoint.address.context("an endpoint has an address")?.ip();
    Ok((namespace, address))
}

/// Measures the CPU time to open and close a connection. One thread is both client and server.
async fn connections(bed: &Fixture) -> anyhow::Result<Vec<Row>> {
    let (client, _) = attach(bed, 0, "client", "client").await?;
    let (mut servers, mut addresses) = (Vec::new(), Vec::new());
    for number in 0..MANY {
        let (sandbox, address) = attach(bed, 1, &format!("server-{number}"), "server").await?;
        let listener = run_in(&sandbox, || TcpListener::bind(("0.0.0.0", PORT)))??;
        listener.set_nonblocking(true)?;
        // Use a large backlog, because connections are accepted only after each measurement.
        SockRef::from(&listener).listen(4096)?;
        servers.push(listener);
        addresses.push(address);
    }
    let virtuals = [IpAddr::from([10, 255, 0, 1]), IpAddr::from([10, 255, 0, 2])];
    let behind = |count: usize| addresses.iter().take(count).copied().collect();
    let all: ServiceBackends =
        BTreeMap::from([(virtuals[0], behind(FEW)), (virtuals[1], behind(MANY))]);
    Services::open(&client).await?.serve(&all).await?;
    let measure = move || -> anyhow::Result<[Vec<f64>; 4]> {
        let mut costs = [const { Vec::new() }; 4];
        for round in 0..=ROUNDS {
            for turn in 0..costs.len() {
                let kind = (turn + round) % costs.len();
                let to = |number: usize| match kind {
                    0 => addresses[number % FEW],
                    1 => addresses[number % MANY],
                    kind => virtuals[kind - 2],
                };
                let before = Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)?);
                for number in 0..CONNECTIONS {
                    connect(to(number))?;
                }
                let after = Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)?);
                // The first round only fills the neighbour caches.
                if round > 0 {
                    costs[kind].push((after - before).as_secs_f64() * 1e6 / CONNECTIONS as f64);
                }
                servers.iter().for_each(|listener| while listener.accept().is_ok() {});
            }
        }
        Ok(costs)
    };
    let costs = tokio::task::spawn_blocking(move || run_in(&client, measure)).await???;
    let [plain_few, plain_many, few, many] = costs.map(median);
    let row = |count: usize, cost: f64, plain: f64| {
        let more = (cost / plain - 1.0) * 100.0;
        let metric = format!("a connection by a virtual address, {count} behind it: CPU");
        Row::judged(&metric, "<= 5 % more", format!("{more:.1} % more"), more <= 5.0)
            .against(format!("{} us, without {} us", short(cost), short(plain)))
    };
    Ok(vec![row(FEW, few, plain_few), row(MANY, many, plain_many)])
}

/// Connects and resets, because normally closed connections would fill the kernel's tables.
fn connect(to: IpAddr) -> anyhow::Result<()> {
    let stream = TcpStream::connect_timeout(&SocketAddr::new(to, PORT), TIMEOUT)?;
    SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    Ok(())
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Adds backends on one host, and times each rule update from the first to the last container of
/// another host.
async fn changes(bed: &Fixture) -> anyhow::Result<Row> {
    let mut watches = Vec::new();
    for number in 0..CONTAINERS {
        let (sandbox, _) = attach(bed, 0, &format!("many-{number}"), "many").await?;
        // Watch only some containers, because each netlink listener makes every kernel notification
        // more expensive.
        if number % WATCHED_EVERY == 0 {
            watches.push(watch(&sandbox)?);
        }
    }
    let network = bed.network().to_owned();
    let service = ServiceCreate { name: SERVICE.to_owned(), network, port: None };
    bed.clients[1].create_service(&service).await?;
    let mut times = Vec::new();
    for number in 0..=CHANGES {
        let name = format!("behind-{number}");
        attach(bed, 1, &name, SERVICE).await?;
        let watches: Vec<OwnedFd> =
            watches.iter().map(OwnedFd::try_clone).collect::<std::io::Result<_>>()?;
        let took = tokio::task::spawn_blocking(move || wait_for_all(&watches)).await??;
        // Skip the first backend, which also creates the table.
        times.extend((number > 0).then_some(took));
        settle(Duration::from_millis(200)).await;
    }
    let p50 = Quantiles::of(times.clone()).p50;
    let metric = format!(
        "another one behind a virtual address, from the first of {CONTAINERS} \
                          containers that knows it to the last"
    );
    Ok(Row::judged(&metric, "p50 <= 100 ms", spread(&times), p50 <= 100.0))
}

/// Subscribes to nftables changes in a namespace.
fn watch(namespace: &Namespace) -> anyhow::Result<OwnedFd> {
    let open = || {
        let (kind, flags) = (SockType::Raw, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK);
        socket(AddressFamily::Netlink, kind, flags, SockProtocol::NetlinkNetFilter)
    };
    let socket = run_in(namespace, open)??;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, RULES))?;
    Ok(socket)
}

/// Waits for a notification on every socket. Returns the time from the first to the last.
fn wait_for_all(watches: &[OwnedFd]) -> anyhow::Result<Duration> {
    let begin = Instant::now();
    let mut first = None;
    let mut waiting: Vec<&OwnedFd> = watches.iter().collect();
    while !waiting.is_empty() {
        anyhow::ensure!(begin.elapsed() < TIMEOUT, "{} containers were not updated", waiting.len());
        waiting.retain(|watch| {
            let mut notified = false;
            while recv(watch.as_raw_fd(), &mut [0; 8192], MsgFlags::empty()).is_ok() {
                notified = true;
            }
            if notified {
                first.get_or_insert_with(Instant::now);
            }
            !notified
        });
        std::thread::sleep(Duration::from_micros(500));
    }
    Ok(first.map(|first| first.elapsed()).unwrap_or_default())
}
