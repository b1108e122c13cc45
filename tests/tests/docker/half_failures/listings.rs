//! Compares `weft service ls` and `weft doctor` with the ranking that the clients follow.

use serde_json::Value;
use weft_tests::failover::engines::{CLIENT_HOST, Cluster, Deployment, MANAGER};

use super::model::Ranking;
use super::{Verdict, ensure};

/// Returns the service as the clients' host lists it, or `None` if the release lists no ranks.
pub(super) fn service(cluster: &Cluster, deployment: &Deployment) -> Option<Value> {
    let listed = cluster.docker.testbed.hosts[CLIENT_HOST].weft(&["service", "ls", "--json"]);
    let own = listed.json::<Vec<Value>>().into_iter().find(|it| it["name"] == deployment.name);
    own.filter(|service| service.get("backends").is_some())
}

pub(super) fn shows(service: &Value, cluster: &Cluster, ranking: &Ranking) -> Verdict {
    let listed = service["backends"].as_array().expect("a list");
    for (backend, condition) in &ranking.0 {
        let host = &cluster.docker.engines[backend.host].name;
        let entry = listed.iter().find(|it| it["name"] == backend.name && it["host"] == *host);
        let is_selected = ranking.selects(&backend.id);
        let is_right = entry.map_or(condition.states.is_empty(), |entry| {
            let is_state = |state: &&str| entry["state"] == *state;
            let is_any = condition.states.is_empty() && entry["state"] != "healthy";
            // If most hosts are unchecked, their backends stay in the first rank.
            let is_kept = is_selected && condition.rank == Some(2) && entry["rank"] == 1;
            (is_any || condition.states.iter().any(is_state))
                && (is_kept || entry["rank"] == Value::from(condition.rank))
                && entry["selected"] == is_selected
        });
        ensure(is_right, || format!("{backend:?} is {condition:?}, but listed in {service}"))?;
    }
    let selected = listed.iter().filter(|entry| entry["selected"] == true).count();
    let healthy = ranking.0.iter().filter(|(_, it)| it.states == ["healthy"]).count();
    let containers = service["containers"].as_array().map_or(0, Vec::len);
    ensure(selected == ranking.selected().len() && containers == healthy, || {
        format!("{healthy} backends are healthy, but the listing is {service}")
    })
}

/// Checks that doctor on the manager fails for exactly this Swarm node.
pub(super) fn doctor_reports(cluster: &Cluster, down: Option<usize>) -> Verdict {
    let ran = cluster.docker.testbed.hosts[MANAGER].weft(&["doctor", "--json"]);
    let report: Value = serde_json::from_str(&ran.stdout).map_err(|_| format!("{ran:?}"))?;
    let checks = report["checks"].as_array().expect("a list");
    let found = Vec::from_iter(checks.iter().filter(|it| it["code"] == "swarm_node_down"));
    let is_right = match (down, &found[..]) {
        (Some(host), [finding]) => {
            ran.code != 0 && finding["subject"]["name"] == cluster.docker.engines[host].name
        }
        (down, found) => down.is_none() && found.is_empty(),
    };
    ensure(is_right, || format!("node {down:?} is down, and doctor reports {found:?}"))
}
