//! Checks for the settings of podman's containers that netavark does not pass to a plugin.

use std::collections::BTreeMap;

use serde::Deserialize;
use weft_agent_client::runtimes::PODMAN_DOMAIN;
use weft_agent_client::views::{Condition, Finding};

use crate::probe::resolver::WEFT_SERVER;

/// A container in the output of `podman inspect`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    id: String,
    name: String,
    /// The pod's ID, or an empty string.
    #[serde(default)]
    pod: String,
    #[serde(default)]
    resolv_conf_path: String,
    config: Config,
    host_config: HostConfig,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    dns: Option<Vec<String>>,
}

/// Checks the containers whose IDs are `attached`, and the other members of their pods. `read`
/// returns the text of a file.
pub fn checks(
    all: &[Container],
    attached: &[&str],
    read: &dyn Fn(&str) -> Option<String>,
) -> Vec<Finding> {
    let owners = Vec::from_iter(all.iter().filter(|one| attached.contains(&one.id.as_str())));
    let is_in_pod =
        |one: &Container| !one.pod.is_empty() && owners.iter().any(|it| it.pod == one.pod);
    let members = all.iter().filter(|one| attached.contains(&one.id.as_str()) || is_in_pod(one));
    let mut findings = Vec::from_iter(members.filter_map(labels));
    findings.extend(owners.iter().filter_map(|one| name_servers(one, read)));
    findings
}

/// Reports that the checks did not run.
pub fn unreadable(cause: &str) -> Finding {
    let summary = "cannot check the labels and DNS settings of podman's containers";
    let hint = "check that `podman ps` works in this shell";
    Finding::warn(Condition::PodmanUnreadable, summary, hint).because(cause)
}

/// Notes that the checks did not run for an unprivileged user.
pub fn needs_root() -> Finding {
    let detail = "only root can check the labels and DNS settings of podman's containers";
    Finding::ok(Condition::PodmanUnreadable, detail)
}

fn labels(container: &Container) -> Option<Finding> {
    let keys = container.config.labels.iter().flat_map(BTreeMap::keys);
    let keys = Vec::from_iter(keys.filter(|key| key.starts_with("weft.")).map(String::as_str));
    keys.first()?;
    let finding = Finding::warn(
        Condition::PodmanLabelsIgnored(&container.name),
        "podman does not pass labels to Weft, so these have no effect",
        "remove the labels, and create a service with `weft service create NAME --network NETWORK \
         --port PORT`; add `--publish` for published ports",
    );
    Some(finding.with_specifics(&keys.join(", ")))
}

fn name_servers(container: &Container, read: &dyn Fn(&str) -> Option<String>) -> Option<Finding> {
    container.host_config.dns.as_ref()?.first()?;
    // On a bridge network with DNS, aardvark-dns forwards to the container's servers.
    let text = read(&container.resolv_conf_path)?;
    let (config, _) = resolv_conf::Config::parse_with_errors(text.as_bytes());
    let uses_weft = config.nameservers.contains(&WEFT_SERVER.into());
    let uses_podman = config.get_last_search_or_domain().any(|domain| domain == PODMAN_DOMAIN);
    (uses_weft && !uses_podman).then(|| {
        Finding::warn(
            Condition::PodmanDnsIgnored(&container.name),
            "podman does not pass `--dns` to Weft, whose resolver uses the host's name servers",
            "set `name_servers` in the agent's configuration, or create the podman network with \
             `-o dns=false`",
        )
    })
}
