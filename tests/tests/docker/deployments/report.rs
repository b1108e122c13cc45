//! Compares what the agents report with the model, and prints the cluster's state after a failure.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use weft_agent_client::views::{Code, Event, Findings, Severity, Topic};
use weft_api::control::CheckStatus;
use weft_tests::testbed::Ran;

use super::cluster::{Cluster, Outcome, ensure};
use super::model::{DB, FIXED_ALIASES, Mode, Model, other_name};
use super::plan::Step;

/// The time in which the warnings about a fault's clients must end.
const REPORT_DEADLINE: Duration = Duration::from_secs(90);

impl Cluster {
    pub(super) async fn agents_agree(&mut self) {
        if self.model.mode != Mode::Overlay && self.model.powered_off.is_none() {
            self.until(async || self.listings_agree()).await;
            let outcome = self.within(REPORT_DEADLINE, async || self.doctor_agrees()).await;
            self.defer(outcome);
        }
    }

    /// Checks that a step without a fault has logged only the warnings that the model predicts.
    pub(super) fn events_are_quiet(&mut self, step: Step, before: &Model, since: SystemTime) {
        if self.model.mode == Mode::Overlay || before.powered_off.is_some() || step.is_fault() {
            return;
        }
        let mut during = before.clone();
        if let Step::AbortUpdate(stack, service, change, _) = step {
            during.apply(Step::Update(stack, service, change));
        }
        let predicted = [before, &during, &self.model].map(predicted_warnings);
        // Compose updates one host at a time, so a renamed service's old containers keep its port
        // until the last host is done. That conflict is real, and is reported after 10 s.
        let names = |model: &Model| {
            Vec::from_iter(
                model.stacks.iter().flat_map(|it| &it.services).map(|it| it.name.clone()),
            )
        };
        let is_port_held = self.model.mode == Mode::Compose
            && [&during, &self.model].into_iter().any(|model| names(model) != names(before));
        // A container that the engine has disconnected really has no Weft network.
        let disconnected = std::mem::take(self.disconnected.get_mut().expect("no panic"));
        let is_disconnected = |event: &Event| {
            let mut services = disconnected.iter().filter_map(|task| task.split('.').next());
            event.text.contains("none of its networks") && services.any(|it| it == event.subject)
        };
        let window = format!("--since={}s", since.elapsed().unwrap_or_default().as_secs() + 30);
        let mut events: Vec<Event> = self.live_host().weft(&["events", &window, "--json"]).json();
        events.retain(|event| {
            event.severity != Severity::Info
                && SystemTime::UNIX_EPOCH + Duration::from_millis(event.at_ms) > since
                && !(is_port_held && event.text.contains("already publishes"))
                && !is_disconnected(event)
                && !(event.kind == Topic::Connection
                    && [before, &self.model].iter().any(|it| names_absent_name(it, &event.text)))
                && !predicted.iter().flatten().any(|(_, words)| event.text.contains(words))
        });
        self.defer(ensure(events.is_empty(), || format!("unexpected events: {events:?}")));
    }

    /// Policies and exposures are listed whether or not their network exists.
    fn listings_agree(&self) -> Outcome {
        let services = self.model.stacks.iter().flat_map(|stack| &stack.services);
        let aliases = services.map(|service| other_name(&service.alias));
        for former in aliases.filter(|alias| self.model.used_names.contains(alias)) {
            let ran = self.live_host().weft(&["resolve", &former]);
            ensure(ran.code != 0, || format!("Weft still resolves `{former}`: {}", ran.stdout))?;
        }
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
        let predicted = predicted_warnings(&self.model);
        let ran = self.live_host().weft(&["doctor", "--cluster", "--json"]);
        let Findings { checks } = serde_json::from_str(&ran.stdout).map_err(|_| ran.stderr)?;
        let codes = Vec::from_iter(checks.iter().filter_map(|shared| shared.finding.code));
        let observes = checks.iter().any(|shared| shared.finding.check == "connections");
        ensure(observes && !codes.contains(&Code::ConnectionsNotObserved), || {
            "a node does not observe connections".to_owned()
        })?;
        let mut missing = predicted.clone();
        for check in checks.into_iter().map(|shared| shared.finding) {
            // The check `clock` rightly reports an overloaded test machine.
            if check.status != CheckStatus::Ok && check.check != "clock" {
                let matches = |(id, words): &(&str, String)| {
                    check.check == *id && check.detail.contains(words)
                };
                let title = format!("doctor reports `{}`", check.check);
                let has_failed = self.failures.iter().any(|failure| failure.contains(&title));
                ensure(
                    has_failed
                        || self.names_absent_service(&check.detail)
                        || (check.is_any(&[Code::LookupsFailing])
                            && names_absent_name(&self.model, &check.detail))
                        || predicted.iter().any(matches),
                    || format!("{title}: {}", check.detail),
                )?;
                missing.retain(|warning| !matches(warning));
            }
        }
        ensure(missing.is_empty(), || format!("doctor does not report {missing:?}"))
    }

    /// The policies select each service by both of its names, and doctor reports the unused one.
    fn names_absent_service(&self, detail: &str) -> bool {
        let selector = detail.split_once("` matches no running container");
        let Some((place, name)) = selector.and_then(|(text, _)| text.split_once("`service:"))
        else {
            return false;
        };
        let stacks = self.model.stacks.iter().filter(|stack| place.contains(&stack.network()));
        !stacks.flat_map(|stack| &stack.services).any(|it| it.name == name && it.replicas > 0)
    }

    pub(super) fn describe(&self) -> String {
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
        report
    }
}

/// The testbed then prints the ends of the engines' and the agents' logs.
impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.describe());
        }
    }
}

/// Returns whether a text has a DNS name that a stack had, and that no container of the stack has
/// now. The clients keep looking such names up.
fn names_absent_name(model: &Model, text: &str) -> bool {
    let is_absent = |name: &str| {
        model.stacks.iter().any(|stack| {
            let mut services = stack.services.iter().zip(FIXED_ALIASES);
            !services
                .any(|(it, fixed)| it.replicas > 0 && [&*it.name, &it.alias, fixed].contains(&name))
        })
    };
    let words = text.split([' ', '`', ',', ';']).map(|word| word.trim_end_matches(':'));
    words.filter(|it| model.used_names.contains(*it) || FIXED_ALIASES.contains(it)).any(is_absent)
}

/// The name of each check that must warn, and a part of its message.
fn predicted_warnings(model: &Model) -> BTreeSet<(&'static str, String)> {
    let deployed = model.stacks.iter().filter(|stack| stack.is_deployed);
    let services = deployed.clone().flat_map(|stack| &stack.services);
    let keys = services.flat_map(|service| service.mistakes(model.mode));
    // The policies allow only containers to reach the database.
    let isolated = deployed.filter(|stack| stack.policy.is_some()).map(|it| &it.services[DB]);
    let closed = isolated.filter(|db| db.is_published(model.mode) && db.replicas > 0);
    let closed = closed.map(|db| ("policy", format!("{}/tcp", db.public_port)));
    keys.map(|key| ("label", format!("`{key}="))).chain(closed).collect()
}
