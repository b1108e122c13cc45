//! Runs [`Labels`] on the core's state, and executes its steps (ADR 51).

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_agent_client::views::Topic;
use weft_agent_docker::labels::{Goal, Labels, ROUND_INTERVAL_MIN, Setting};
use weft_api::Definition;
use weft_api::access::{PortMapping, Publication};
use weft_api::control::AgentError;
use weft_node::access;

use super::HostAccess;
use crate::control::{Answer, ErrorKind};
use crate::runtime::clock::sleep_until;

/// Makes services and published ports follow the containers' labels, until the agent stops.
pub(crate) async fn follow_labels(host: Arc<HostAccess>) -> Answer<()> {
    let (mut labels, mut snapshots) = (Labels::default(), host.engine.0.subscribe());
    loop {
        let engine = snapshots.borrow_and_update().clone();
        let round = host.core.with_core(move |core, now| {
            let steps = core.node_mut().map(|node| labels.decide(node, &engine, now));
            (labels, steps, core.revision(), core.node().map(|node| node.catalog().clone()))
        });
        let (steps, revision, catalog);
        (labels, steps, revision, catalog) = round.await?;
        let Some((steps, catalog)) = steps.zip(catalog) else {
            host.services.set_label_checks(Vec::new());
            host.core.changed_since(None).await?;
            continue;
        };
        for (network, name) in &steps.withdrawals {
            if let Err(error) = host.services.set_published(*network, name, None).await {
                tracing::warn!(service = name, %error, "cannot close published ports; will retry");
            }
        }
        for goal in &steps.goals {
            match apply(&host, goal).await {
                Ok(Some(refusal)) => labels.handle_refusal(goal, refusal, Instant::now()),
                result => labels.handle_result(goal, result.map(drop), Instant::now()),
            }
        }
        let report = labels.report(Instant::now());
        for (severity, network, subject, text) in &report.events {
            host.journal.record((*severity, Topic::Service), network.as_deref(), subject, text);
        }
        host.services.set_label_checks(report.checks);
        sleep_until(Some(Instant::now() + ROUND_INTERVAL_MIN)).await;
        let cluster_change = host.core.wait_for_snapshot(Duration::MAX, move |snapshot| {
            snapshot.revision() != revision
                || snapshot
                    .state()
                    .is_some_and(|state| !state.catalog().is_unchanged_since(&catalog))
        });
        tokio::select! {
            changed = cluster_change => changed.map(drop)?,
            _ = snapshots.changed() => {}
            () = sleep_until(report.deadline) => {}
        }
    }
}

/// Returns a node's refusal if a program on that node uses one of the goal's ports.
async fn apply(host: &HostAccess, goal: &Goal) -> Answer<Option<AgentError>> {
    let Goal { service, endpoint, setting, .. } = goal;
    let name = &service.1;
    let Some(network) = host.definitions.get(service.0).await? else { return Ok(None) };
    let publication = match setting {
        Setting::Service(port, addresses) => {
            return host
                .services
                .apply_labels(&network, (name, &goal.scope), *port, addresses)
                .await
                .map(|()| None);
        }
        Setting::Ports(publication) => publication,
    };
    let _publishing = host.publishing.lock().await;
    let mut records = host.core.read(access::published).await?;
    let mut open = match records.remove(service) {
        Some(record) if record.labels_of.is_none() => return Ok(None),
        record => record.map(|record| record.publication.ports).unwrap_or_default(),
    };
    for (key, old) in goal.replaces.iter().filter(|(key, old)| records.get(key) == Some(old)) {
        host.services.set_published(key.0, &key.1, None).await?;
        open.extend(&old.publication.ports);
    }
    // A node that does not respond must not delay a change to ports that are already open.
    let is_open = |new: &PortMapping| {
        let host_port = (new.address, new.port, new.is_udp);
        open.iter().any(|old| (old.address, old.port, old.is_udp) == host_port)
    };
    let (mut possible, mut checked) = (publication.clone(), Ok(None));
    if !publication.ports.iter().all(is_open) {
        checked = check(host, &network, goal, publication).await;
    }
    // If a new port is unavailable, the open ones still get the new targets and options.
    possible.ports.retain(|port| checked == Ok(None) || is_open(port));
    if !possible.ports.is_empty() {
        host.publish(&network, name, possible, Some(*endpoint)).await?;
    }
    checked
}

async fn check(
    host: &HostAccess,
    network: &Definition,
    goal: &Goal,
    publication: &Publication,
) -> Answer<Option<AgentError>> {
    if goal.refusal.is_some() {
        return Ok(goal.refusal.clone());
    }
    host.check_publication(network, &goal.service.1, publication).await?;
    match host.check_members(publication.ports.clone()).await {
        Err(error) if error.kind() == ErrorKind::Conflict => Ok(Some(error)),
        checked => checked.map(|()| None),
    }
}
