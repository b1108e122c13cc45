//! Writes a plan as Compose files, stack files and a policy.

use std::path::Path;

use serde_json::{Value, json};

use super::cluster::IMAGE;
use super::model::{Model, State};
use super::plan::{CLIENT, Mode, Plan, Private, ServiceId, health_port};

/// The label with a container's project and service, or with [`PROXY`].
pub(super) const ROLE: &str = "role";
pub(super) const PROXY: &str = "proxy";
/// The clients use names without a running server on purpose.
const MUTE: (&str, &str) = ("weft.mute", "*");
/// How long a container other than a project's client uses the project's names after its start.
const START_SECONDS: &str = "1";

/// The names that a project's containers use: its services, and its names that others have too.
fn watched_names(plan: &Plan, project: usize) -> Vec<String> {
    let mut watched = Vec::new();
    for id in plan.ids_of(project).into_iter().filter(|id| id.1 != CLIENT) {
        let is_watched =
            |name: &String| *name == plan.service(id).name || plan.holders(name).len() > 1;
        watched.extend(plan.names(id).into_iter().filter(is_watched));
    }
    watched
}

/// The options and the command of `docker run` or `docker service create` for the proxy. It uses
/// each primary name that another project has as an alias, a host name or a service.
pub(super) fn proxy(plan: &Plan, log: &Path) -> Vec<String> {
    let label = if plan.mode == Mode::Swarm { "--container-label" } else { "--label" };
    let mut arguments = vec![
        format!("--name={PROXY}"),
        format!("--network={}", plan.network),
        format!("{label}={ROLE}={PROXY}"),
        format!("{label}={}={}", MUTE.0, MUTE.1),
        format!("--env=IDENTITY={PROXY}"),
        format!("--env=CONNECT_MS={}", plan.connect_ms),
        format!("--mount=type=bind,source={},target=/log", log.display()),
    ];
    let fixed = ["--env=HEALTH_PORT=8000", "--init=false", "--dns=127.0.0.1", IMAGE, "/server"];
    arguments.extend(fixed.map(str::to_owned));
    let names = plan.ids().into_iter().flat_map(|id| plan.primary_names(id));
    arguments.extend(
        names.filter(|name| plan.primary_holders(name).len() == 1 && plan.holders(name).len() > 1),
    );
    arguments
}

/// The settings that Compose and stack files have in common. `host` is a host's name.
fn service(plan: &Plan, id: ServiceId, host: &str, log: &Path) -> Value {
    let (project, service) = (&plan.projects[id.0], plan.service(id));
    let role = format!("{}/{}", project.name, service.name);
    let mut command = [vec!["/server".to_owned()], watched_names(plan, id.0)].concat();
    // A container finds its own host name in `/etc/hosts`, without DNS.
    command.retain(|name| Some(name) != service.host_name.as_ref());
    // Docker's bridges have no `PROJECT_SERVICE` names.
    if service.is_private
        && matches!(project.private, Some(Private::Bridge | Private::InternalBridge))
    {
        let ids = plan.ids_of(id.0);
        command.retain(|name| ids.iter().all(|id| plan.qualified_name(*id) != *name));
    }
    let mut entry = json!({
        "image": IMAGE,
        "command": command,
        "init": false,
        // The container's own server rejects unknown names.
        "dns": ["127.0.0.1"],
        "environment": {
            "IDENTITY": format!("{role}@{host}"),
            "CONNECT_MS": plan.connect_ms.to_string(),
            "HEALTH_PORT": health_port(id.0).to_string(),
        },
        "labels": {ROLE: role, MUTE.0: MUTE.1},
        "volumes": [format!("{}:/log", log.display())],
    });
    if id.1 != CLIENT {
        entry["environment"]["WATCH_SECONDS"] = START_SECONDS.into();
    }
    if let Some(name) = &service.host_name {
        entry["hostname"] = name.as_str().into();
    }
    let attachment = json!({"aliases": service.alias.as_slice()});
    if !service.is_private {
        entry["networks"]["shared"] = attachment.clone();
    }
    if project.private.is_some() {
        entry["networks"]["private"] = attachment;
    }
    entry
}

fn networks(plan: &Plan, project: usize) -> Value {
    let mut networks = json!({"shared": {"name": plan.network, "external": true}});
    let project = &plan.projects[project];
    let Some(private) = project.private else { return networks };
    networks["private"] = match (private, plan.mode) {
        (Private::Weft, Mode::Swarm) => json!({"driver": "weft:latest"}),
        (Private::Weft, Mode::Compose) => {
            let options = json!({"network": format!("{}_private", project.name)});
            json!({"driver": "weft", "ipam": {"driver": "weft", "options": options}})
        }
        (Private::Bridge, _) => json!({"driver": "bridge"}),
        (Private::InternalBridge, _) => json!({"driver": "bridge", "internal": true}),
        (Private::Overlay, _) => json!({"driver": "overlay"}),
    };
    networks
}

fn publish_label(plan: &Plan, id: ServiceId) -> Option<Value> {
    plan.published(id).map(|(port, target)| format!("{port}:{target}").into())
}

/// The Compose file with a project's services on one host.
pub(super) fn compose(plan: &Plan, project: usize, host: usize, log: &Path) -> Value {
    let mut services = json!({});
    for id in plan.ids_of(project).into_iter().filter(|id| plan.service(*id).hosts.contains(&host))
    {
        let declared = plan.service(id);
        let mut entry = service(plan, id, &format!("h{}", host + 1), log);
        entry["restart"] = "unless-stopped".into();
        if let Some(name) = &declared.container_name {
            entry["container_name"] = name.as_str().into();
        }
        if declared.is_balanced {
            let label = format!("{}:{}", declared.name, health_port(project));
            entry["labels"]["weft.service"] = label.into();
        }
        if let Some(label) = publish_label(plan, id) {
            entry["labels"]["weft.publish"] = label;
        }
        services[&declared.name] = entry;
    }
    json!({"services": services, "networks": networks(plan, project)})
}

/// A stack file with some of a project's services. A stopped service has no replicas.
pub(super) fn stack(model: &Model, ids: &[ServiceId], log: &Path) -> Value {
    let (plan, mut services) = (&model.plan, json!({}));
    for &id in ids {
        let declared = plan.service(id);
        let mut entry = service(plan, id, "{{.Node.Hostname}}", log);
        entry["deploy"] = json!({
            "replicas": if model.state(id) == State::Running { declared.hosts.len() } else { 0 },
            "endpoint_mode": if declared.is_balanced { "vip" } else { "dnsrr" },
            "placement": {"max_replicas_per_node": 1},
            "restart_policy": {"delay": "500ms"},
            "update_config": {"monitor": "100ms", "failure_action": "continue"},
        });
        if let [host] = declared.hosts[..] {
            let constraint = format!("node.hostname == h{}", host + 1);
            entry["deploy"]["placement"]["constraints"] = json!([constraint]);
        }
        if let Some(label) = publish_label(plan, id) {
            entry["deploy"]["labels"]["weft.publish"] = label;
        }
        services[&declared.name] = entry;
    }
    json!({"version": "3.8", "services": services, "networks": networks(plan, ids[0].0)})
}

/// The policy "Isolate projects", which also admits the clients of published ports.
pub(super) fn policy(plan: &Plan) -> Value {
    let key = match plan.mode {
        Mode::Compose => "com.docker.compose.project",
        Mode::Swarm => "com.docker.stack.namespace",
    };
    json!({
        "name": plan.network,
        "network": plan.network,
        "mode": "enforce",
        "interfaces": "all",
        "isolate": {"ingress": "all"},
        "allow": [
            {"from": "containers", "to": "containers", "same": format!("label:{key}")},
            {"from": format!("label:{ROLE}={PROXY}"), "to": "containers"},
            {"from": "outside", "to": "containers"},
        ],
    })
}
