//! Measures services: the cost of a connection to a virtual IP, and the resources that a host with
//! many endpoints and services uses.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::time::{ClockId, clock_gettime};
use socket2::SockRef;
use weft_api::control::{
    AttachmentAdd, AttachmentAddresses, AttachmentKey, NamedAttachmentAdd, NetworkCreate,
    ServiceCreate,
};
use weft_datapath::kernel::namespace::{Namespace, make_pinned, run_in};

use crate::bed::{Fixture, Fixtures, settle};
use crate::process;
use crate::table::{Row, short};

/// Backends per virtual IP.
const FEW: usize = 2;
const MANY: usize = 200;
/// The number of consecutive connections to one kind of destination in a round.
const CONNECTIONS: usize = 250;
/// The number of measured rounds. Each round covers every kind of destination.
const ROUNDS: usize = 21;
const PORT: u16 = 80;
/// The endpoints and services of the busy host.
const ENDPOINTS: usize = 310;
const SERVICES: usize = 100;
/// The number of attaches and of new services whose CPU time is measured.
const CHANGES: usize = 20;
/// The time after each change, in which the agent finishes its work for the change.
const AFTER_CHANGE: Duration = Duration::from_millis(700);
/// The time after the setup, in which the agent finishes its gossip and the scan of new ports.
const AFTER_SETUP: Duration = Duration::from_secs(15);
const IDLE: Duration = Duration::from_secs(30);
/// Timeout for a connection.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn measure(beds: &Fixtures) -> anyhow::Result<Vec<Row>> {
    let bed = beds.make(2).await?;
    settle(Duration::from_secs(1)).await;
    let mut rows = connections(&bed).await?;
    beds.sweep().await;
    rows.extend(busy_host(&beds.make(2).await?).await?);
    Ok(rows)
}

/// Attaches a new namespace as a container with these DNS names.
async fn attach(
    bed: &Fixture,
    host: usize,
    id: &str,
    names: &[&str],
) -> anyhow::Result<(Namespace, IpAddr)> {
    let namespace = make_pinned(bed.standing.directory.join("ns").join(id))?;
    let address = attach_at(bed, (host, id), &namespace, names).await?;
    Ok((namespace, address))
}

pub(crate) async fn attach_at(
    bed: &Fixture,
    (host, id): (usize, &str),
    namespace: &Namespace,
    names: &[&str],
) -> anyhow::Result<IpAddr> {
    let attachment = AttachmentAdd {
        network: NetworkCreate::named(bed.network().to_owned()),
        key: AttachmentKey { container_id: id.to_owned(), ifname: "eth0".to_owned() },
        configuration: String::new(),
        netns: namespace.path().display().to_string(),
        addresses: AttachmentAddresses::default(),
        mac: None,
        bandwidth: None,
    };
    let request =
        NamedAttachmentAdd { attachment, names: names.iter().map(ToString::to_string).collect() };
    let made = bed.clients[host].add_named_attachment(&request).await?;
    Ok(made.endpoint.address.context("an endpoint has an address")?.ip())
}

/// Measures the CPU time to open and close a connection. One thread is both client and server.
async fn connections(bed: &Fixture) -> anyhow::Result<Vec<Row>> {
    let (client, _) = attach(bed, 0, "client", &["client"]).await?;
    let (mut servers, mut addresses) = (Vec::new(), Vec::new());
    for number in 0..MANY {
        let names: &[&str] = if number < FEW { &["many", "few"] } else { &["many"] };
        let (sandbox, address) = attach(bed, 1, &format!("server-{number}"), names).await?;
        let listener = run_in(&sandbox, || TcpListener::bind(("0.0.0.0", PORT)))??;
        listener.set_nonblocking(true)?;
        // Use a large backlog, because connections are accepted only after each measurement.
        SockRef::from(&listener).listen(4096)?;
        servers.push(listener);
        addresses.push(address);
    }
    let virtuals = [create_service(bed, "few").await?, create_service(bed, "many").await?];
    settle(Duration::from_secs(3)).await;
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

/// Creates a service without a health check, and returns its address.
async fn create_service(bed: &Fixture, name: &str) -> anyhow::Result<IpAddr> {
    let (name, network) = (name.to_owned(), bed.network().to_owned());
    let service = bed.clients[0]
        .create_service(&ServiceCreate { name, network, ..ServiceCreate::default() })
        .await?;
    service.addresses.first().copied().context("a service has an address")
}

/// Measures the agent and the resolver of a host on which each service has three backends.
async fn busy_host(bed: &Fixture) -> anyhow::Result<Vec<Row>> {
    let name = |number: usize| format!("service-{}", number % SERVICES);
    let mut sandboxes = Vec::new();
    let mut attach_some = async |numbers: Range<usize>, pause: Duration| {
        for number in numbers {
            sandboxes.push(attach(bed, 0, &format!("busy-{number}"), &[&name(number)]).await?);
            settle(pause).await;
        }
        anyhow::Ok(())
    };
    let host = Namespace::open(&bed.standing.hosts[0].netns)?.inode();
    let read = || anyhow::Ok((process::cpu_with_resolver(host)?, Instant::now()));
    attach_some(0..ENDPOINTS - 2 * CHANGES, Duration::ZERO).await?;
    settle(AFTER_SETUP).await;
    let without_services = read()?;
    attach_some(ENDPOINTS - 2 * CHANGES..ENDPOINTS - CHANGES, AFTER_CHANGE).await?;
    let without_services = (without_services, read()?);
    for number in 0..SERVICES - CHANGES {
        create_service(bed, &name(number)).await?;
    }
    settle(AFTER_SETUP).await;
    let start = read()?;
    for number in SERVICES - CHANGES..SERVICES {
        create_service(bed, &name(number)).await?;
        settle(AFTER_CHANGE).await;
    }
    let created = read()?;
    attach_some(ENDPOINTS - CHANGES..ENDPOINTS, AFTER_CHANGE).await?;
    let attached = read()?;
    settle(IDLE).await;
    let end = read()?;
    let share = (end.0 - attached.0).as_secs_f64() / (end.1 - attached.1).as_secs_f64();
    // The CPU time per change, in milliseconds, without what an idle host uses in the same time.
    let each = |before: (Duration, Instant), after: (Duration, Instant)| {
        let idle = share * (after.1 - before.1).as_secs_f64();
        ((after.0 - before.0).as_secs_f64() - idle) * 1e3 / CHANGES as f64
    };
    let memory = process::resident_with_resolver_kib(host)? as f64 * 1024.0 / 1e6;
    let rows = [
        ("idle CPU", share * 100.0, 1.0, "% of a core"),
        ("resident memory", memory, 70.0, "MB"),
        ("CPU per attach", each(created, attached), 15.0, "ms"),
        ("CPU per new service", each(start, created), 10.0, "ms"),
    ];
    let row = |(what, value, target, unit): (&str, f64, f64, &str)| {
        let metric = format!("{ENDPOINTS} endpoints, {SERVICES} services: {what}");
        let (bound, result) = (format!("<= {target} {unit}"), format!("{} {unit}", short(value)));
        Row::judged(&metric, &bound, result, value <= target)
    };
    let [idle, memory, attach, service] = rows.map(row);
    let before = each(without_services.0, without_services.1);
    let attach = attach.against(format!("{} ms before the first service", short(before)));
    Ok(vec![idle, memory, attach, service])
}
