//! Checks the network from inside a task, and asks doctor about moves and policies.

use serde_json::Value;

use super::observation::{Observation, items, text};
use super::swarm::Swarm;
use super::workloads::fixed_address;
use crate::adoption::stack::{NETWORK, SERVICE};

/// A problem for which doctor suggests `weft swarm adopt`.
#[derive(Debug)]
pub(super) struct Advice {
    pub(super) is_failure: bool,
    pub(super) hint: String,
}

impl Swarm {
    /// Returns the targets from which the stack's first task cannot fetch a file.
    fn unreachable(&self, now: &Observation, targets: &[String]) -> Result<Vec<String>, String> {
        let from = now.services[SERVICE].tasks.first().ok_or("the stack has no task")?;
        let fetch = "timeout 2 wget -qO /dev/null http://$it/hostname || echo $it";
        let script = format!("for it in {}; do {{ {fetch}; }} & done; wait", targets.join(" "));
        let ran = self.docker.engines[from.host].docker(&["exec", &from.id, "sh", "-c", &script]);
        if ran.code != 0 {
            return Err(ran.stderr);
        }
        Ok(ran.stdout.lines().map(str::to_owned).collect())
    }

    /// Waits until every task and running container responds, by address and by name.
    pub(super) fn check_connectivity(&self, now: &Observation) {
        let mut pending = Vec::new();
        for (name, service) in now.services.iter().filter(|(_, it)| !it.tasks.is_empty()) {
            pending.extend(service.tasks.iter().map(|task| task.address.clone()));
            pending.push(name.clone());
        }
        for (name, _) in now.containers.iter().filter(|(_, container)| container.runs) {
            pending.extend(fixed_address(name));
            pending.push(format!("alias-{name}"));
        }
        self.until("all servers respond", &mut || {
            pending = self.unreachable(now, &pending)?;
            if pending.is_empty() { Ok(()) } else { Err(pending.join(", ")) }
        });
    }

    /// Starts each stopped container, checks its address, and stops it again.
    pub(super) fn check_stopped_containers(&self, now: &Observation) {
        for (name, _) in now.containers.iter().filter(|(_, container)| !container.runs) {
            let engine = &self.docker.engines[self.layout.operator];
            let started = engine.docker(&["start", name]);
            if started.code != 0 {
                self.fail(&format!("{name} does not start: {}", started.stderr));
            }
            let address = engine.container(name).addresses(NETWORK)[0].to_string();
            assert_eq!(Some(address), fixed_address(name), "the address of {name}");
            self.cli(&format!("kill {name}"));
        }
    }

    /// Denies port 81 between all containers.
    pub(super) fn apply_policy(&self) {
        let deny = "deny: [{from: containers, to: containers, ports: [81]}]";
        let policy = format!("name: guard\nnetwork: {NETWORK}\nmode: enforce\n{deny}\n");
        self.docker.testbed.hosts[self.layout.operator].enforce(&policy);
    }

    pub(super) fn check_policy_is_enforced(&self, now: &Observation) {
        let other = now.services[SERVICE].tasks.last().expect("a task");
        let denied = [format!("{}:81", other.address)];
        if self.unreachable(now, &denied) != Ok(denied.to_vec()) {
            self.fail("the policy does not deny its port");
        }
    }

    /// Runs doctor on a host. Returns its worst advice, if it has any.
    pub(super) fn advice(&self, host: usize) -> Result<Option<Advice>, String> {
        let ran = self.docker.testbed.hosts[host].weft(&["doctor", "--json"]);
        let report: Value = serde_json::from_str(&ran.stdout).map_err(|_| ran.stderr.clone())?;
        let all = items(&report["checks"]).filter_map(|check| {
            let advice =
                Advice { is_failure: check["status"] == "fail", hint: text(&check["hint"]) };
            advice.hint.contains("weft swarm adopt").then_some(advice)
        });
        let worst = all.max_by_key(|advice| advice.is_failure);
        assert!(ran.code == 1 || worst.as_ref().is_none_or(|it| !it.is_failure), "{ran:?}");
        Ok(worst)
    }
}
