//! Writes the model as stack files, Compose files and policies.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use serde_json::{Value, json};

use super::model::{
    ADMIN_PORT, BLOG, DB, FIXED_ALIASES, Label, Mode, Model, PORTS, Policy, SHOP, Stack, WEB,
};

pub(super) const IMAGES: [&str; 2] = ["server:1", "server:2"];
/// A label with a hash of the container's settings, which identifies outdated containers.
pub(super) const REVISION: &str = "revision";
const BLOG_SUBNET: &str = "10.77.0.0/24";
/// Leaves the rest of the subnet to fixed virtual IPs.
const BLOG_RANGE: &str = "10.77.0.0/25";

pub(super) fn fixed_vip(octet: u8) -> IpAddr {
    IpAddr::from([10, 77, 0, octet])
}

/// A service's entry in a file, without the settings in `deploy` other than labels.
pub(super) fn service(model: &Model, stack: usize, index: usize) -> Value {
    let service = &model.stacks[stack].services[index];
    let values = service.labels.iter().map(|label| {
        let value = match label {
            Label::Service | Label::Misspelt => format!("{}:{}", service.name, service.port),
            Label::Publish => format!("{}:{}", service.public_port, service.port),
            Label::From => "192.0.2.0/24".to_owned(),
            Label::Sticky | Label::PreferLocal | Label::Trusted => "true".to_owned(),
        };
        (label.key(), value)
    });
    let vip = service.fixed_vip.map(|octet| ("weft.service.ip", fixed_vip(octet).to_string()));
    let (mut labels, mut deploy_labels) = (json!({}), json!({}));
    for (key, value) in values.chain(vip) {
        let is_moved = service.has_deploy_labels && key.starts_with("weft.");
        let labels = if is_moved { &mut deploy_labels } else { &mut labels };
        labels[key] = value.into();
    }
    // Each container keeps probing this port, also after a policy has closed it.
    labels["weft.mute"] = format!("*:{ADMIN_PORT}").into();
    let (port, stop_seconds) = (service.port.to_string(), service.stop_seconds.to_string());
    let mut entry = json!({
        "image": IMAGES[usize::from(service.image)],
        "command": ["/server", port, stop_seconds, FIXED_ALIASES[1 - index]],
        "init": false,
        // The container's own server rejects unknown names.
        "dns": ["127.0.0.1"],
        "labels": labels,
        "networks": {"default": {"aliases": [FIXED_ALIASES[index], service.alias]}},
    });
    let mut hasher = DefaultHasher::new();
    (&service.name, entry.to_string()).hash(&mut hasher);
    entry["labels"][REVISION] = format!("r{:x}", hasher.finish()).into();
    entry["deploy"] = json!({"labels": deploy_labels});
    entry
}

/// A stack file with some of a stack's services.
pub(super) fn stack(model: &Model, stack: usize, indexes: &[usize]) -> Value {
    let mut services = json!({});
    for &index in indexes {
        let declared = &model.stacks[stack].services[index];
        let mut entry = service(model, stack, index);
        let order = if declared.starts_first { "start-first" } else { "stop-first" };
        let update = json!({"order": order, "monitor": "100ms", "failure_action": "continue"});
        entry["deploy"] = json!({
            "labels": entry["deploy"]["labels"],
            "replicas": declared.replicas,
            "endpoint_mode": if declared.has_vip(model.mode) { "vip" } else { "dnsrr" },
            "restart_policy": {"delay": "1s"},
            "update_config": update,
            "rollback_config": update,
        });
        if (stack, index) == (SHOP, DB) {
            // A slow task on the manager would delay the next deployment instead of overlapping it.
            entry["deploy"]["placement"] = json!({"constraints": ["node.hostname != h1"]});
        }
        services[&declared.name] = entry;
    }
    let is_weft = model.mode == Mode::Swarm;
    let mut network = json!({"driver": if is_weft { "weft:latest" } else { "overlay" }});
    if stack == BLOG {
        network["ipam"] = json!({"config": [{"subnet": BLOG_SUBNET}]});
        if is_weft {
            network["ipam"]["driver"] = "weft:latest".into();
            network["driver_opts"] = json!({"gateway": "weft"});
        }
    }
    let network = declared_network(model, stack, network);
    json!({"version": "3.8", "services": services, "networks": {"default": network}})
}

/// A host's Compose file, or `None` if the host runs none of the stack's containers.
pub(super) fn project(model: &Model, stack: usize, host: usize) -> Option<Value> {
    let declared = Some(&model.stacks[stack]).filter(|stack| stack.is_deployed)?;
    let mut services = serde_json::Map::new();
    for index in [WEB, DB] {
        let replicas = model.replicas_on(stack, index, host);
        if replicas > 0 {
            let mut entry = service(model, stack, index);
            entry["deploy"] = json!({"replicas": replicas});
            entry["restart"] = "always".into();
            services.insert(declared.services[index].name.clone(), entry);
        }
    }
    let ipam = json!({"driver": "weft", "options": {"network": declared.network()}});
    let mut network = json!({"driver": "weft", "ipam": ipam});
    if stack == BLOG {
        network["ipam"]["config"] = json!([{"subnet": BLOG_SUBNET, "ip_range": BLOG_RANGE}]);
        network["driver_opts"] = json!({"gateway": "weft"});
    }
    let network = declared_network(model, stack, network);
    (!services.is_empty()).then(|| json!({"services": services, "networks": {"default": network}}))
}

/// A stack's network in its file. The stack creates `own`, unless its network is external.
fn declared_network(model: &Model, stack: usize, mut own: Value) -> Value {
    if model.external_stack == Some(stack) {
        return json!({"name": model.stacks[stack].network(), "external": true});
    }
    if model.is_encrypted {
        own["driver_opts"]["encrypted"] = "true".into();
    }
    own
}

pub(super) fn policy(stack: &Stack) -> Option<Value> {
    let either_name = |name| json!([format!("service:{name}"), format!("service:{name}2")]);
    let (clients, [web, db]) = match stack.policy? {
        Policy::ByName => ("service:web", ["web", "db"].map(either_name)),
        Policy::ByLabel => {
            ("label:trusted", FIXED_ALIASES.map(|alias| json!(format!("service:{alias}"))))
        }
    };
    Some(json!({
        "name": stack.name,
        "network": stack.network(),
        "mode": "enforce",
        "interfaces": "all",
        "isolate": {"ingress": "all"},
        "allow": [
            {"from": "all", "to": web, "ports": PORTS},
            {"from": clients, "to": db, "ports": PORTS},
        ],
    }))
}
