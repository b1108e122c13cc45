//! Measures how long a joining node takes to receive the cluster's entries.

use std::time::{Duration, Instant};

use weft_agent_client::client::Client;
use weft_api::control::{JoinRequest, LeaveRequest, TokenResponse};

use crate::bed::{Fixture, Fixtures, settle};
use crate::entries::{self, TABLE, write_all};
use crate::table::{Row, spread};

/// The number of hosts. Two hosts write entries, and the third host then joins the cluster.
const NODES: u32 = 3;
/// Entries in the cluster before the join.
const ENTRIES: usize = 10_000;
const JOINS: usize = 5;
const JOIN_MAX: Duration = Duration::from_secs(1);
/// Timeout for receiving all entries.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn measure(beds: &Fixtures) -> anyhow::Result<Vec<Row>> {
    let bed = beds.make(NODES).await?;
    let (joiner, members) = bed.clients.split_last().expect("the lab has hosts");
    joiner.leave(&LeaveRequest { force: true }).await?;
    for (host, member) in members.iter().enumerate() {
        let keys = (0..ENTRIES / members.len()).map(|number| format!("held-{host}-{number}"));
        write_all(member.clone(), bed.network().to_owned(), keys.collect()).await?;
    }
    settle(Duration::from_secs(3)).await;
    let (mut whole, mut calls) = (Vec::new(), Vec::new());
    for _ in 0..JOINS {
        let (joined, has_all) = join(&bed, joiner, &members[0].token().await?).await?;
        calls.push(joined);
        whole.push(has_all);
        joiner.leave(&LeaveRequest { force: true }).await?;
        settle(Duration::from_secs(2)).await;
    }
    let worst = whole.iter().max().copied().unwrap_or(Duration::MAX);
    Ok(vec![
        Row::judged(
            "a node joins a cluster with 10,000 entries, and has them all",
            "<= 1,000 ms",
            spread(&whole),
            worst <= JOIN_MAX,
        ),
        Row::informational("  of it, until the join call returns", spread(&calls)),
    ])
}

/// Joins the cluster, and joins the network by writing an entry. Returns the times until the join
/// call returned and until all entries arrived.
async fn join(
    bed: &Fixture,
    joiner: &Client,
    token: &TokenResponse,
) -> anyhow::Result<(Duration, Duration)> {
    let request = JoinRequest::new(token.token.clone(), token.seeds.clone());
    let begin = Instant::now();
    joiner.join(&request).await?;
    let joined = begin.elapsed();
    joiner.create_entry(bed.network(), TABLE, &entries::entry("joined".to_owned())).await?;
    loop {
        let tables = joiner.tables(bed.network()).await?;
        if tables.iter().any(|table| table.name == TABLE && table.entries > ENTRIES as u64) {
            return Ok((joined, begin.elapsed()));
        }
        anyhow::ensure!(begin.elapsed() < SYNC_TIMEOUT, "the joining node still lacks entries");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
