//! The CPU time of each path that packets take, as a ratio to traffic between bare hosts, beside
//! the same path built by hand.

use super::contenders::{self, NETWORK};
use super::courses::NamespacePair;
use super::cpu_time::{self, Times, text};
use super::sites::{Path, Site};
use crate::table::Row;

/// If this environment variable is set, the large sites are omitted.
const SMALL: &str = "WEFT_BENCH_SMALL";
/// The paths through a host, with their targets per datagram and per request.
const HOST_PATHS: [(Path, &str, [f64; 2]); 5] = [
    (Path::HostToHost, "host to host", [1.35, 1.30]),
    (Path::HostToContainer, "host to remote container", [1.95; 2]),
    (Path::PublishedLocal, "published port, local backend", [1.85; 2]),
    (Path::PublishedRemote, "published port, remote backend", [2.45; 2]),
    (Path::Egress, "container to outside", [1.80; 2]),
];
/// The large sites, with their numbers of ports and networks.
const LARGE: [(&str, u16, usize); 3] =
    [("100 ports", 100, 2), ("1,000 ports", 1000, 2), ("50 networks", 2, 50)];
/// The target for a large site, as a ratio to the small site.
const GROWTH_MAX: f64 = 1.05;

/// What a measured path is checked against.
enum Target {
    None,
    /// The highest ratios to bare hosts, per datagram and per request.
    Ratios([f64; 2]),
    /// The index of the same path in the small site.
    Like(usize),
}

/// Runs the benchmark on a separate thread, because it keeps that thread busy.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let work = || tokio::runtime::Runtime::new()?.block_on(all());
    tokio::task::spawn_blocking(work).await?
}

async fn all() -> anyhow::Result<Vec<Row>> {
    let (_bare, bare) = contenders::bare().await?;
    let (_control, control) = contenders::bare().await?;
    let (_vxlan, vxlan) = contenders::by_hand().await?;
    let (_plain, plain) = contenders::weft(&[]).await?;
    let (_bridged, bridged) = contenders::weft(&["--shortcut", "false"]).await?;
    let (balanced, pair) = contenders::weft(&[]).await?;
    let virtual_ip = balanced.hosts[0].weft(&["service", "create", "far", "--network", NETWORK]);
    let service = NamespacePair { to: virtual_ip.line().parse()?, ..pair };
    let mut paths = vec![
        ("bare hosts".to_owned(), bare, Target::None),
        ("other bare hosts, as a control".to_owned(), control, Target::None),
        ("remote container".to_owned(), plain, Target::Ratios([1.50; 2])),
        ("  by hand, with VXLAN".to_owned(), vxlan, Target::None),
        ("  without the fast path".to_owned(), bridged, Target::None),
        ("  through a virtual IP".to_owned(), service, Target::None),
    ];
    let (small, routed, nat) = (Site::weft(2, 2).await?, Site::routed().await?, Site::nat().await?);
    let mut large = Vec::new();
    for (name, ports, networks) in LARGE.into_iter().filter(|_| std::env::var_os(SMALL).is_none()) {
        large.push((name, Site::weft(ports, networks).await?));
    }
    for (path, name, target) in HOST_PATHS {
        let index = paths.len();
        paths.push((name.to_owned(), small.path(path)?, Target::Ratios(target)));
        let (how, site) =
            if path == Path::HostToContainer { ("routing", &routed) } else { ("NAT", &nat) };
        paths.push((format!("  by hand, with {how}"), site.path(path)?, Target::None));
        for (size, site) in &large {
            paths.push((format!("  with {size}"), site.path(path)?, Target::Like(index)));
        }
    }
    let named: Vec<_> = paths.iter().map(|(name, pair, _)| (name.as_str(), pair)).collect();
    let times = cpu_time::measure(&named).await?;
    let head = "CPU time per datagram / request / connection: bare hosts";
    let head = Row::informational(head, format!("{} us", text(&times[0].medians())));
    let rows = paths.iter().zip(&times).skip(1);
    let rows = rows.map(|((name, _, target), own)| row(name, target, own, &times));
    Ok([head].into_iter().chain(rows).collect())
}

fn row(name: &str, target: &Target, own: &Times, all: &[Times]) -> Row {
    let ratios = own.ratios_to(&all[0]);
    match target {
        Target::None => Row::informational(name, text(&ratios)),
        Target::Ratios(limits) => {
            let met = ratios.iter().zip(limits).all(|(ratio, limit)| ratio <= limit);
            Row::judged(name, &format!("<= {}", text(limits)), text(&ratios), met)
        }
        Target::Like(index) => {
            let growth = own.ratios_to(&all[*index]);
            let met = growth.iter().all(|growth| *growth <= GROWTH_MAX);
            Row::judged(name, &format!("growth <= {GROWTH_MAX}"), text(&ratios), met)
                .against(format!("growth {}", text(&growth)))
        }
    }
}
