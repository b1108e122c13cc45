//! Doctor reports nothing in a scenario, except for the checks that fail by design.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Instant;

use weft_agent_client::views::{Code, ConnectionView, Finding};
use weft_tests::testbed::{DoctorWatch, PATIENCE};

use super::check::{Check, Client};
use super::observer::Observer;
use super::scenario::Scenario;

// The scenarios share their hosts and their containers' names, and a container continues the counts
// of its predecessor. So these sets cover all scenarios.

/// The clients and addresses of the TCP flows that got no reply, as on a bridge network or as
/// documented.
static FAILED_FLOWS: Mutex<BTreeSet<(String, String)>> = Mutex::new(BTreeSet::new());
/// The names that did not resolve for the same reasons.
static FAILED_NAMES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

pub(super) struct Doctor {
    watches: [DoctorWatch; 2],
}

impl Doctor {
    pub(super) fn start(weft: &Observer<'_>) -> Self {
        let watches = [0, 1].map(|host| DoctorWatch::start(weft.deployment.host(host)));
        Self { watches }
    }

    /// Permits a warning about a check that rightly fails.
    pub(super) fn permit(weft: &Observer<'_>, scenario: &Scenario, check: &Check) {
        match check {
            Check::Open(flow) if matches!(flow.client, Client::Container(_)) => {
                let to = weft.destination(scenario, flow.target).replace(' ', ":");
                FAILED_FLOWS.lock().expect("a lock").insert((flow.client.to_string(), to));
            }
            Check::Resolve(_, _, name) => {
                _ = FAILED_NAMES.lock().expect("a lock").insert(name.clone())
            }
            Check::Open(_) | Check::Reuse(_) | Check::ResolveAtStartup(_) => {}
        }
    }

    /// Returns the current warnings about connections that work. Only this view has addresses.
    pub(super) fn false_connection_warnings(weft: &Observer<'_>) -> Vec<String> {
        let client = &weft.deployment.host(0).client;
        let runtime = tokio::runtime::Handle::current();
        let read = || runtime.block_on(client.connections());
        let view = tokio::task::block_in_place(read).expect("the connections");
        let is_false = |client: String, to: String| {
            !FAILED_FLOWS.lock().expect("a lock").contains(&(client, to))
        };
        let warning =
            |it: ConnectionView| it.warning.filter(|_| is_false(it.client, it.address.to_string()));
        view.items.into_iter().filter_map(warning).collect()
    }

    /// Returns the false warnings about lookups so far, and the other problems that last.
    pub(super) fn other_problems(&self) -> Vec<String> {
        let is_permitted = |finding: &Finding| {
            let mut words = finding.detail.split([' ', '`', ':', ',']);
            finding.is_any(&[Code::ConnectionsFailing])
                || (finding.is_any(&[Code::LookupsFailing, Code::NameServerFailing])
                    && words.any(|word| FAILED_NAMES.lock().expect("a lock").contains(word)))
        };
        let (now, mut problems) = (Instant::now(), Vec::new());
        for watch in &self.watches {
            let last = watch.until((now, now + PATIENCE), |sample| {
                sample.is_observing && sample.problems.iter().all(is_permitted)
            });
            problems.extend(last.err().map(|sample| format!("{sample:?}")));
            let warnings = watch.client_warnings().into_iter().filter(|it| !is_permitted(it));
            problems.extend(warnings.map(|it| it.detail));
        }
        problems
    }
}
