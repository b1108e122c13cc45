//! The running containers, as their engines list them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::Engine;

use super::cluster::Cluster;
use super::files::{PROXY, ROLE};
use super::model::Model;
use super::plan::ServiceId;
use super::{Outcome, ensure};

pub(super) struct Container {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) host: usize,
    /// The response of its server.
    pub(super) identity: String,
    /// `None` for the proxy.
    pub(super) service: Option<ServiceId>,
    /// Its addresses in all of its networks.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) namespace: Namespace,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Engine 28 can attribute the exit of a task's failed start to its next start, and then
/// disconnects the running container, with any driver. The engine's log identifies that case.
fn replace_if_disconnected(engine: &Engine, id: &str) {
    if engine.log().contains(&format!("cannot delete running task {id}")) {
        eprintln!("replacing {id}, which the engine has disconnected");
        engine.docker(&["rm", "--force", id]);
    }
}

/// Returns the running containers, if they are exactly those of the model, and none of them has one
/// of the IDs in `outdated`.
pub(super) fn running(
    cluster: &Cluster,
    model: &Model,
    outdated: &BTreeSet<String>,
) -> Outcome<Vec<Container>> {
    let (plan, mut containers) = (&model.plan, Vec::new());
    for host in model.live_hosts() {
        let engine = &cluster.docker.engines[host];
        let mut missing = Vec::new();
        for id in plan.ids().into_iter().filter(|id| model.running_hosts(*id).contains(&host)) {
            missing.push((plan.identity(id, host), Some(id)));
        }
        missing
            .extend((plan.proxy_host == host).then(|| (format!("{PROXY}@{}", engine.name), None)));
        for listed in engine.cli.list("/containers/json").ok_or("an engine is down")? {
            let id = text(&listed["Id"]).to_owned();
            let name = text(&listed["Names"][0]).trim_start_matches('/').to_owned();
            let identity = format!("{}@{}", text(&listed["Labels"][ROLE]), engine.name);
            let index = missing.iter().position(|it| it.0 == identity && !outdated.contains(&id));
            let (_, service) = missing.swap_remove(index.ok_or(format!("{name} still runs"))?);
            let networks = listed["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
            let addresses = networks.map(|(_, it)| text(&it["IPAddress"]).parse().ok());
            let addresses: Option<_> = addresses.collect();
            let Some(addresses) = addresses else {
                replace_if_disconnected(engine, &id);
                return Err(format!("{name} has no address"));
            };
            let namespace = engine.cli.namespace_of(&id).ok_or(format!("{name} has exited"))?;
            containers.push(Container { id, name, host, identity, service, addresses, namespace });
        }
        ensure(missing.is_empty(), || format!("{} does not run", missing[0].0))?;
    }
    Ok(containers)
}
