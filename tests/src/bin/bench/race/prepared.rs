//! Measures paths that another program has set up, such as `scripts/guest-mesh`.

use std::net::SocketAddr;

use anyhow::Context;
use weft_datapath::kernel::namespace::Namespace;

use super::courses::NamespacePair;
use super::cpu_time;
use super::ratios::Quartiles;
use crate::table::Row;

/// A named path. Its server listens on the port that its client connects to, with TCP and UDP.
pub(crate) struct Path(String, NamespacePair);

impl Path {
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let [name, client, server, to] = text.split(',').collect::<Vec<_>>()[..] else {
            anyhow::bail!("the path `{text}` must have four parts");
        };
        let to: SocketAddr = to.parse().with_context(|| format!("invalid address `{to}`"))?;
        let (near, far) = (Namespace::open(client)?, Namespace::open(server)?);
        Ok(Self(name.to_owned(), NamespacePair { near, far, to: to.ip(), port: to.port() }))
    }
}

/// Returns each path's CPU time as a ratio to the first path's.
pub(crate) async fn measure(paths: &[Path]) -> anyhow::Result<Vec<Row>> {
    let named: Vec<_> = paths.iter().map(|Path(name, pair)| (name.as_str(), pair)).collect();
    let times = cpu_time::measure(&named).await?;
    let mut rows = Vec::new();
    for (column, workload) in ["datagram", "request", "connection"].into_iter().enumerate() {
        for (Path(name, _), own) in paths.iter().zip(&times).skip(1) {
            let ratio = Quartiles::of_ratios(&own.0[column], &times[0].0[column]);
            let metric = format!("CPU time per {workload}: {name}");
            rows.push(Row::informational(&metric, ratio.context("no round was measured")?.text()));
        }
    }
    Ok(rows)
}
