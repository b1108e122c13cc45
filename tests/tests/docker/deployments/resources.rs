//! Checks that nothing remains, and that the agents have not grown, once everything is removed.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use serde_json::Value;
use weft_tests::testbed::Host;

use super::cluster::{Cluster, DEADLINE, ensure, text};

/// Streams between agents open and close.
const DESCRIPTOR_SLACK: usize = 8;
/// Covers the store's cache, the event log and tombstones, which are still filling.
const MEMORY_SLACK_KIB: u64 = 4096;

/// The resources of one agent.
#[derive(Debug)]
pub(super) struct Usage {
    anonymous_kib: u64,
    /// Includes the resolver's descriptors, but not those of eBPF objects.
    descriptors: usize,
    /// Varies with the features that were last in use.
    ebpf_objects: usize,
}

impl Usage {
    fn of(host: &Host) -> Self {
        let status = fs::read_to_string(format!("/proc/{}/status", host.process_id()));
        let anonymous_kib = field(&status.expect("a process"), "RssAnon:").expect("a size");
        let all = descriptors(host);
        let ebpf_objects = count_ebpf_objects(&all);
        let descriptors = all.len() - ebpf_objects + host.resolvers_files();
        Self { anonymous_kib, descriptors, ebpf_objects }
    }

    fn is_within(&self, baseline: &[Self]) -> bool {
        // A restart resets an agent's usage, so the largest agent sets the limit.
        baseline.iter().any(|old| self.anonymous_kib <= old.anonymous_kib + MEMORY_SLACK_KIB)
            && baseline.iter().any(|old| self.descriptors <= old.descriptors + DESCRIPTOR_SLACK)
    }
}

impl Cluster {
    pub(super) fn record_ebpf_peak(&mut self) {
        if self.baseline.is_none() {
            let agents = self.docker.testbed.hosts.iter().filter(|host| host.runs());
            let counts = agents.map(|host| count_ebpf_objects(&descriptors(host)));
            self.ebpf_peak = counts.fold(self.ebpf_peak, usize::max);
        }
    }

    pub(super) async fn leaked_nothing(&mut self) {
        let nothing_is_left = async || {
            let left = self.docker.leftovers().await;
            ensure(left.is_empty(), || left.join("\n"))?;
            let left: Vec<_> = self.docker.testbed.hosts.iter().flat_map(map_entries).collect();
            ensure(left.is_empty(), || left.join("\n"))
        };
        let outcome = self.within(DEADLINE, nothing_is_left).await;
        self.defer(outcome);
        let hosts = &self.docker.testbed.hosts;
        let measure = async || {
            let now: Vec<Usage> = hosts.iter().map(Usage::of).collect();
            let old = self.baseline.as_ref().unwrap_or(&now);
            let is_within = now.iter().all(|usage| {
                usage.is_within(old) && usage.ebpf_objects <= self.ebpf_peak + DESCRIPTOR_SLACK
            });
            ensure(is_within, || format!("the agents grew from {old:?} to {now:?}"))?;
            Ok(now)
        };
        let usage = self.until(measure).await;
        eprintln!("{}: {usage:?}", self.progress);
        self.baseline.get_or_insert(usage);
    }
}

fn count_ebpf_objects(descriptors: &[String]) -> usize {
    let keys = ["map_id:", "prog_id:", "btf_id:"];
    descriptors.iter().filter(|one| keys.iter().any(|key| one.contains(*key))).count()
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// The kernel's description of each of the agent's descriptors.
fn descriptors(host: &Host) -> Vec<String> {
    let entries = fs::read_dir(format!("/proc/{}/fdinfo", host.process_id())).expect("a process");
    entries.flatten().filter_map(|entry| fs::read_to_string(entry.path()).ok()).collect()
}

/// Describes the agent's eBPF maps that have entries. Arrays and LRU caches have a fixed size, and
/// `members` lists the cluster's nodes.
fn map_entries(host: &Host) -> Vec<String> {
    let ids: BTreeSet<_> = descriptors(host).iter().filter_map(|fd| field(fd, "map_id:")).collect();
    let describe = |id: u64| {
        let bpftool = |verb| {
            let arguments = ["--json", "map", verb, "id", &id.to_string()];
            let output = Command::new("bpftool").args(arguments).output();
            let output = output.expect("bpftool starts; run `scripts/setup engine`");
            serde_json::from_slice::<Value>(&output.stdout).expect("JSON")
        };
        let map = bpftool("show");
        let (kind, name) = (text(&map["type"]), text(&map["name"]));
        if kind.contains("array") || kind.contains("lru") || kind == "devmap" || name == "members" {
            return None;
        }
        // The dump is an error message if the agent has just closed the map.
        let entries = bpftool("dump");
        let count = entries.as_array().map(Vec::len);
        (count != Some(0)).then(|| {
            format!("{}: map `{name}` has {count:?} entries, such as {}", host.name, entries[0])
        })
    };
    ids.into_iter().filter_map(describe).collect()
}
