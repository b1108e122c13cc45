//! Compares what the agents report with the model, and prints the cluster's state after a failure.

use std::collections::BTreeSet;

use weft_agent_client::views::Findings;
use weft_api::control::CheckStatus;
use weft_tests::testbed::Ran;

use super::cluster::{Cluster, Outcome, ensure};
use super::model::Mode;

impl Cluster {
    pub(super) async fn agents_agree(&self) {
        if self.model.mode != Mode::Overlay && self.model.powered_off.is_none() {
            self.until(async || self.listings_agree()).await;
            self.until(async || self.doctor_agrees()).await;
        }
    }

    /// Policies and exposures are listed whether or not their network exists.
    fn listings_agree(&self) -> Outcome {
        let policies = self.live_host().weft(&["policy", "ls"]).stdout;
        let exposures = self.live_host().weft(&["expose"]).stdout;
        self.model.stacks.iter().try_for_each(|stack| {
            let listed = [&policies, &exposures].map(|all| all.contains(&stack.network()));
            ensure(listed == [stack.policy.is_some(), !stack.exposed.is_empty()], || {
                format!("wrong policies or exposures for {}:\n{policies}{exposures}", stack.name)
            })
        })
    }

    fn doctor_agrees(&self) -> Outcome {
        let deployed = self.model.stacks.iter().filter(|stack| stack.is_deployed);
        let services = deployed.flat_map(|stack| &stack.services);
        let predicted: BTreeSet<_> = services.flat_map(|s| s.mistakes(self.model.mode)).collect();
        let ran = self.live_host().weft(&["doctor", "--cluster", "--json"]);
        let Findings { checks } = serde_json::from_str(&ran.stdout).map_err(|_| ran.stderr)?;
        let mut missing = predicted.clone();
        for check in checks.into_iter().map(|finding| finding.check) {
            // The check `clock` rightly reports an overloaded test machine.
            if check.status != CheckStatus::Ok && check.check != "clock" {
                let is_named = |key: &&str| check.detail.contains(&format!("`{key}="));
                let is_predicted = check.check == "label" && predicted.iter().any(is_named);
                ensure(is_predicted, || format!("doctor reports {check:?}"))?;
                missing.retain(|key| !is_named(key));
            }
        }
        ensure(missing.is_empty(), || format!("doctor does not report the labels {missing:?}"))
    }
}

/// The testbed then prints the ends of the engines' and the agents' logs.
impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let mut report = format!("failed at {}\n{:?}\n", self.progress, self.model);
        let mut show = |host: &str, line: &str, run: &dyn Fn(&[&str]) -> Ran| {
            let ran = run(&line.split(' ').skip(1).collect::<Vec<_>>());
            report += &format!("{host}$ {line}\n{}{}", ran.stdout, ran.stderr);
        };
        for stack in self.model.stacks.iter().filter(|_| self.model.mode != Mode::Compose) {
            let line = format!("docker stack ps --no-trunc {}", stack.name);
            show(&self.manager().name, &line, &|words| self.manager().docker(words));
        }
        for engine in self.docker.engines.iter().filter(|engine| engine.runs()) {
            for line in ["docker ps --all", "docker network ls --filter=type=custom"] {
                show(&engine.name, line, &|words| engine.docker(words));
            }
        }
        let agents = || self.docker.testbed.hosts.iter().filter(|host| host.runs());
        for host in agents() {
            for line in ["weft network ls", "weft ps", "weft service ls"] {
                show(&host.name, line, &|words| host.weft(words));
            }
        }
        if let Some(host) = agents().next() {
            for line in ["weft doctor --cluster", "weft policy ls", "weft expose", "weft events"] {
                show(&host.name, line, &|words| host.weft(words));
            }
        }
        eprintln!("{report}");
    }
}
