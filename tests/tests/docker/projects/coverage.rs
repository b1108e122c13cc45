//! Counts what the seeds have exercised, so that a run cannot pass by testing nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::plan::{Plan, Publish, Step};

/// The number of seeds with each feature, and the totals of some observations.
#[derive(Debug, Default)]
pub(super) struct Coverage(BTreeMap<String, usize>);

impl Coverage {
    pub(super) fn count(&mut self, what: &str, count: usize) {
        *self.0.entry(what.to_owned()).or_default() += count;
    }

    pub(super) fn add_seed(&mut self, plan: &Plan, steps: &[Step]) {
        for feature in features(plan, steps) {
            self.count(&format!("{:?} seeds with {feature}", plan.mode), 1);
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(what, count)| writeln!(formatter, "{count:>8} {what}"))
    }
}

fn features(plan: &Plan, steps: &[Step]) -> BTreeSet<String> {
    let mut features = BTreeSet::from([format!("{} projects", plan.projects.len())]);
    for step in steps {
        let text = format!("{step:?}");
        features.insert(format!("the step {}", text.split('(').next().unwrap_or_default()));
    }
    let private = plan.projects.iter().filter_map(|project| project.private);
    features.extend(private.map(|driver| format!("a private network ({driver:?})")));
    features.extend(plan.is_isolated.then(|| "the policy".to_owned()));
    for id in plan.ids() {
        let service = plan.service(id);
        let mut others = plan.holders(&service.name);
        others.retain(|other| *other != id);
        let others = Vec::from_iter(others.into_iter().map(|other| plan.service(other)));
        let overlaps = |name: &Option<String>| name.iter().any(|it| plan.holders(it).len() > 1);
        let imitates = |name: &String| plan.primary_holders(name).iter().any(|it| *it != id);
        let shares_port = |publish| publish == Some(Publish::Shared);
        let found = [
            (overlaps(&service.alias), "an overlapping alias"),
            (overlaps(&service.host_name), "an overlapping host name"),
            (overlaps(&service.container_name), "an overlapping container name"),
            (service.alias.iter().any(imitates), "an alias that is a primary name"),
            (imitates(&service.name), "a service name that is a primary name"),
            (service.is_only_created, "a service that is only created"),
            (service.hosts.len() > 1, "a service on both hosts"),
            (service.publish == Some(Publish::Own), "a published port"),
            (
                service.is_balanced && others.iter().any(|it| it.is_balanced),
                "two virtual IPs for a name",
            ),
            (
                service.is_balanced && others.iter().any(|it| !it.has_virtual_ip()),
                "a name with and without a virtual IP",
            ),
            (
                shares_port(service.publish) && others.iter().any(|it| shares_port(it.publish)),
                "a shared port",
            ),
        ];
        features.extend(found.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()));
    }
    features
}

#[test]
fn a_hundred_seeds_include_every_feature() {
    use super::{STEPS, generator};

    let mut coverage = Coverage::default();
    for seed in 0..100 {
        coverage.add_seed(&generator::plan(seed), &generator::steps(seed, STEPS));
    }
    // Both modes have three sizes, 13 kinds of steps and the policy. A Swarm has one kind of
    // private network less, no container names and no shared ports.
    let count = |mode| coverage.0.keys().filter(|feature| feature.starts_with(mode)).count();
    assert_eq!((count("Compose"), count("Swarm")), (17 + 3 + 11, 17 + 2 + 9), "{coverage}");
}
