//! Finds the paths that work without a policy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::probes::{Probe, Servers};
use super::scene::{Path, PathKind, Scene};
use crate::testbed::PATIENCE;

const PAUSE: Duration = Duration::from_millis(200);
/// The search ends after this many consecutive attempts without a new result.
const IDLE_ATTEMPTS: usize = 2;
/// The number of connections per attempt on a path that has reached only some of its backends.
const REPETITIONS: usize = 8;

/// Waits until no more requests or replies arrive, which takes longer on a busy machine.
async fn settle(probes: &[Probe<'_>]) {
    let mut previous = None;
    loop {
        // This task is queued behind those of the probes.
        tokio::spawn(async { tokio::time::sleep(PAUSE).await }).await.expect("a pause");
        let arrivals = probes.iter().filter_map(Probe::arrival);
        let progress: usize = arrivals.map(|it| 1 + usize::from(it.is_answered)).sum();
        if previous.replace(progress) == Some(progress) {
            return;
        }
    }
}

/// Returns the working paths, with the addresses that both ends observed.
///
/// # Panics
/// A path of a kind that `must_work` selects does not work.
pub(super) async fn working_paths(
    scene: &Scene,
    servers: &Servers,
    must_work: impl Fn(PathKind) -> bool,
) -> Vec<Path> {
    let candidates = scene.paths();
    let key = |path: &Path| (path.client, path.to, path.is_tcp);
    let mut found: BTreeMap<_, _> = candidates.iter().map(|it| (key(it), it.clone())).collect();
    let works = |path: &Path| path.seen.len() == path.servers.len();
    let (mut answered, mut idle) = (BTreeSet::new(), 0);
    let deadline = Instant::now() + 2 * PATIENCE;
    loop {
        let attempts = candidates.iter().flat_map(|path| {
            let count = match &found[&key(path)] {
                known if known.seen.is_empty() => 1,
                known if known.has_replies => 0,
                _ => REPETITIONS,
            };
            std::iter::repeat_n(path, count)
        });
        let probes = servers.probe(scene, &Vec::from_iter(attempts));
        settle(&probes).await;
        idle += 1;
        for probe in &probes {
            let (Some(arrival), id) = (probe.arrival(), key(probe.path)) else { continue };
            let path = found.get_mut(&id).expect("a candidate");
            assert!(path.servers.contains(&arrival.server), "{path:?}: {arrival:?}");
            let is_new = path.seen.insert(arrival.server, arrival.from).is_none();
            if (arrival.is_answered && answered.insert((id, arrival.server))) || is_new {
                idle = 0;
            }
            path.source = probe.source();
            path.has_replies = path.servers.iter().all(|it| answered.contains(&(id, *it)));
        }
        let broken = found.values().filter(|path| !works(path) && must_work(scene.kind_of(path)));
        let broken: Vec<_> = broken.map(|path| scene.describe(path)).collect();
        if broken.is_empty() && idle >= IDLE_ATTEMPTS {
            let all = candidates.iter().filter_map(|path| found.remove(&key(path)));
            return all.filter(works).collect();
        }
        let has_time = broken.is_empty() || Instant::now() < deadline;
        assert!(has_time, "these paths fail without a policy: {broken:#?}");
    }
}
