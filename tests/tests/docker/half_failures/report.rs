//! What the clients observed during a step, as a row of a Markdown table.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use weft_tests::failover::engines::{Outcome, Request};

use super::Verdict;
use super::clients::responder;
use super::plan::Step;

/// Something that happened this shortly before the last request has not ended.
const RECENT: Duration = Duration::from_millis(1500);

pub(super) struct Report {
    pub(super) cells: Vec<String>,
    step: Step,
    differences: Vec<String>,
}

/// The file that collects the rows, if differences are to be recorded instead of failing.
pub(super) fn file() -> Option<PathBuf> {
    std::env::var_os("WEFT_REPORT").map(PathBuf::from)
}

impl Report {
    pub(super) fn new(step: &Step) -> Self {
        let service = &step.service;
        let mut replicas = format!("hosts {:?}", service.hosts);
        replicas.extend(service.is_global.then_some(", global"));
        replicas.extend(service.is_sticky.then_some(", sticky"));
        let cells = vec![format!("{:?}", step.mode), format!("{:?}", step.fault), replicas];
        Self { cells, step: step.clone(), differences: Vec::new() }
    }

    /// Records a difference, so that the step can continue and heal its fault.
    pub(super) fn check<T>(&mut self, verdict: Verdict<T>) -> Option<T> {
        verdict.map_err(|difference| self.differences.push(difference)).ok()
    }

    /// Describes the requests since the start of the fault.
    pub(super) fn add_requests(&mut self, requests: &[Request], start: Instant, affected: &[&str]) {
        let end = requests.last().map_or(start, |request| request.start);
        let describe = |what: &str, selects: &dyn Fn(&Request) -> bool| {
            let last = requests.iter().rfind(|request| selects(request))?;
            if last.start + RECENT < end {
                return Some(format!("{what} until {:.1} s", (last.start - start).as_secs_f64()));
            }
            let recent = Vec::from_iter(requests.iter().filter(|it| it.start + RECENT * 2 > end));
            let percent = recent.iter().filter(|it| selects(it)).count() * 100 / recent.len();
            Some(format!("{what} {percent} % at {} s", (end - start).as_secs()))
        };
        let is_error = |request: &Request| matches!(request.outcome, Outcome::Error(_));
        let parts = [
            describe("refused", &is_error),
            describe("no response", &|it| !is_error(it) && responder(it).is_none()),
            describe("served by it", &|it| responder(it).is_some_and(|id| affected.contains(&id))),
        ];
        self.cells.push(Vec::from_iter(parts.into_iter().flatten()).join(", "));
    }

    /// Prints the row, and fails if the step differed from the model.
    pub(super) fn conclude(self) {
        let row = format!("| {} |", self.cells.join(" | "));
        eprintln!("{row}");
        let Some(path) = file() else {
            let differences = self.differences.join("\n");
            return assert!(differences.is_empty(), "{:?}:\n{differences}", self.step);
        };
        let row = format!("{row} {} |\n", self.differences.join("; "));
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(row.as_bytes())).expect("the report's file");
    }
}
