//! `weft swarm deploy`: manages the global service that runs the [installer](crate::installer) on
//! every node.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use weft_agent_client::client::segment;
use weft_agent_client::config::Layer;
use weft_agent_client::engine::swarm::{items, text};
use weft_agent_client::failure::Failure;

use crate::node::LocalNode;
use crate::service::{self, Service};
use crate::{Outcome, relay, token_secret};

/// How long to wait for a rollout of the installer service that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many tasks may fail on one node before the command gives up.
const FAILURES_MAX: usize = 3;
/// How long to wait for a failed task's log, which another node may have.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// Environment variables that are specific to one node, so `weft swarm deploy` refuses to set them
/// for all nodes.
const PER_NODE: [&str; 6] = [
    "WEFT_INIT",
    "WEFT_JOIN",
    "WEFT_TOKEN_FILE",
    "WEFT_ADVERTISE",
    "WEFT_LOCAL_ADDRESS",
    "WEFT_NAME",
];
const ENCRYPTED: &str = "WEFT_ENCRYPTED";
const SECOND_NS: u64 = 1_000_000_000;

/// Returns this process's `WEFT_*` environment variables that configure an agent.
pub(crate) fn settings() -> Vec<(String, String)> {
    let is_key = |name: &str| {
        let key = name.strip_prefix("WEFT_").unwrap_or_default().to_lowercase();
        [Layer::KEYS, &["fast_path"]].concat().contains(&key.as_str()) && key != "socket"
    };
    let text = |text: OsString| text.to_string_lossy().into_owned();
    let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
    let mut settings: Vec<_> = variables.filter(|(name, _)| is_key(name)).collect();
    settings.sort();
    settings
}

/// Creates or updates the global Swarm service that installs Weft, and waits until every node runs
/// this image. `encrypted` overrides the variable `WEFT_ENCRYPTED`.
pub async fn deploy(
    node: &mut LocalNode,
    image: &str,
    encrypted: Option<bool>,
) -> Result<(), Failure> {
    node.require_manager()?;
    Layer::from_env(|name| std::env::var_os(name))?;
    let mut settings = settings();
    settings.extend(encrypted.map(|it| (ENCRYPTED.to_owned(), it.to_string())));
    if let Some((name, _)) = settings.iter().find(|(name, _)| PER_NODE.contains(&name.as_str())) {
        return Err(Failure::usage(format!("`{name}` cannot be set for all nodes")).with_hint(
            "omit this setting: each node gets its name, its address and the addresses to join \
             from the Swarm",
        ));
    }
    let nodes = node.engine.swarm_nodes().await?;
    let Some(first) = service::coordinator(&nodes) else {
        return Err(Failure::failed("no Swarm manager is available to run tasks")
            .with_hint("run `docker node update --availability active MANAGER`"));
    };
    let image = pinned(node, image).await;
    let earlier = task_ids(node).await?;
    match Service::find(&node.engine).await? {
        None => {
            node.step(format!("creating the service `{}`", service::NAME));
            let mut spec = json!({"Name": service::NAME, "Labels": {service::LABEL: "true"}});
            configure(&mut spec, &image, &first.id, &settings);
            node.engine.send("/services/create", &spec).await?;
        }
        Some(mut service) => {
            let (before, chosen) = (service.fingerprint(), encryption_setting(service.container()));
            configure(&mut service.spec, &image, &first.id, &settings);
            let has_cluster = !service.container()["Secrets"].is_null();
            if encrypted.is_some()
                && has_cluster
                && encryption_setting(service.container()) != chosen
            {
                let hint =
                    "omit the flag; to encrypt the cluster, run `weft network encrypt --all`";
                let error = "--encrypted cannot change a cluster that already exists";
                return Err(Failure::usage(error).with_hint(hint));
            }
            if service.fingerprint() != before || service.is_paused {
                node.step(format!("updating the service `{}`", service::NAME));
                service.update(&node.engine).await?;
            }
        }
    }
    await_rollout(node, &earlier, "running").await?;
    warn_of_skipped(node, "install Weft on a skipped manager before it becomes the Swarm leader")
        .await
}

fn encryption_setting(container: &Value) -> Option<String> {
    items(&container["Env"]).map(text).find(|it| it.split('=').next() == Some(ENCRYPTED))
}

async fn warn_of_skipped(node: &LocalNode, advice: &str) -> Result<(), Failure> {
    let nodes = node.engine.swarm_nodes().await?;
    for skipped in nodes.iter().filter(|one| !one.is_active || !one.is_ready) {
        let name = &skipped.name;
        node.show_progress(&format!(
            "warning: skipped `{name}`, which is down, paused or drained; {advice}"
        ));
    }
    Ok(())
}

/// Uninstalls Weft from every node and removes the service. Returns `false` if this node is not a
/// manager, or the Swarm has no such service.
pub async fn remove(node: &mut LocalNode) -> Result<bool, Failure> {
    if !node.host.swarm.is_manager {
        return Ok(false);
    }
    let Some(mut service) = Service::find(&node.engine).await? else { return Ok(false) };
    relay::check_unused(node).await?;
    let earlier = task_ids(node).await?;
    node.step("uninstalling Weft from every node");
    // The engine can reject the mounts with which the service was created.
    grant_host_access(service.container());
    service.container()["Args"] = task_arguments(&["--remove"]);
    service.container()["Healthcheck"] = json!({"Test": ["NONE"]});
    service.spec["TaskTemplate"]["RestartPolicy"]["Condition"] = "on-failure".into();
    service.spec["UpdateConfig"] = json!({"Parallelism": 0, "FailureAction": "continue"});
    service.update(&node.engine).await?;
    await_rollout(node, &earlier, "complete").await?;
    node.step(format!("removing the service `{}` and its secret", service::NAME));
    node.engine.delete(&format!("/services/{}", service.id)).await?;
    token_secret::remove_except(&node.engine, None).await?;
    warn_of_skipped(node, "run `docker plugin rm -f` for Weft's plugins on that node").await?;
    Ok(true)
}

/// Adds the registry's digest to an image's name, so that all nodes run the same build and a moved
/// tag counts as an update. Returns the name unchanged if no registry has the image, for example
/// because it was loaded on each node by hand.
async fn pinned(node: &LocalNode, image: &str) -> String {
    let is_name =
        image.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:".contains(&byte));
    if is_name
        && let Ok(found) = node.engine.read::<Value>(&format!("/distribution/{image}/json")).await
        && let Some(digest) = found["Descriptor"]["digest"].as_str()
    {
        return format!("{image}@{digest}");
    }
    image.to_owned()
}

fn task_arguments(more: &[&str]) -> Value {
    let paths = ["--engine", "/host/run/docker.sock", "--socket", "/host/run/weft/weft.sock"];
    json!([&["swarm", "task"], &paths[..], more].concat())
}

/// Sets the fields of the service specification that `weft swarm deploy` manages. The join token's
/// secret and the settings of earlier deployments are kept.
fn configure(spec: &mut Value, image: &str, first_node: &str, settings: &[(String, String)]) {
    spec["Mode"] = json!({"Global": {}});
    spec["UpdateConfig"] =
        json!({"Parallelism": 1, "FailureAction": "pause", "Monitor": SECOND_NS});
    spec["TaskTemplate"]["RestartPolicy"] = json!({"Condition": "any", "Delay": 2 * SECOND_NS});
    let container = &mut spec["TaskTemplate"]["ContainerSpec"];
    // If the service is left over from an interrupted removal, drop its join token, because the
    // token's cluster may no longer exist.
    if items(&container["Args"]).any(|one| one == "--remove") {
        container["Secrets"] = Value::Null;
    }
    // If the service has no join token yet, name the node that must create the cluster.
    if container["Secrets"].is_null() {
        container["Args"] = task_arguments(&["--first-node", first_node]);
    }
    container["Image"] = image.into();
    let mut environment: Vec<String> = items(&container["Env"]).map(text).collect();
    for (name, value) in settings {
        environment.retain(|old| old.split('=').next() != Some(name));
        environment.push(format!("{name}={value}"));
    }
    environment.sort();
    container["Env"] = environment.into();
    grant_host_access(container);
    container["Healthcheck"] = json!({
        "Test": ["CMD", "/bin/weft", "status"],
        "Interval": 3 * SECOND_NS, "StartPeriod": 600 * SECOND_NS, "Retries": 10,
    });
}

/// Gives the installer access to the host's sockets and to Weft's state directory.
fn grant_host_access(container: &mut Value) {
    // Swarm's default is `rprivate`, which the engine rejects for a parent of its data root.
    let mount = |path: &str| {
        json!({"Type": "bind", "Source": path, "Target": format!("/host{path}"),
               "BindOptions": {"NonRecursive": true, "Propagation": "rslave"}})
    };
    container["Mounts"] = json!([mount("/run"), mount("/var/lib")]);
    // SELinux denies a labelled container access to the engine's socket.
    container["Privileges"]["SELinuxContext"] = json!({"Disable": true});
}

async fn tasks(node: &LocalNode) -> Result<Vec<Value>, Failure> {
    let filter = segment(&json!({"service": [service::NAME]}).to_string());
    Ok(node.engine.find(&format!("/tasks?filters={filter}")).await?.unwrap_or_default())
}

async fn task_ids(node: &LocalNode) -> Result<BTreeSet<String>, Failure> {
    Ok(tasks(node).await?.iter().map(|task| text(&task["ID"])).collect())
}

/// Returns Swarm's error for a failed task, and the task's own error and hint if it has a log.
async fn cause_of_failure(node: &LocalNode, task: &Value) -> String {
    let (id, error) = (text(&task["ID"]), text(&task["Status"]["Err"]));
    let log = timeout(LOG_TIMEOUT, node.engine.task_errors(&id, 2)).await;
    let log = log.ok().and_then(Result::ok).unwrap_or_default();
    log.lines().fold(error, |all, line| format!("{all}\n  | {line}"))
}

/// Waits until every available node has a task in `state` that matches the service's current
/// specification. Failures of the tasks listed in `earlier` do not count.
async fn await_rollout(node: &LocalNode, earlier: &BTreeSet<String>, state: &str) -> Outcome {
    let hint = format!("see `docker service logs {}`, then repeat this command", service::NAME);
    let (mut waited_for, mut deadline) = (Vec::new(), Instant::now() + STALL_TIMEOUT);
    loop {
        let Some(mut service) = Service::find(&node.engine).await? else {
            return Err(Failure::failed(format!("the service `{}` was removed", service::NAME)));
        };
        let has_token = state != "running" || !service.container()["Secrets"].is_null();
        let mut current = tasks(node).await?;
        current.retain(|task| service::fingerprint(&task["Spec"]) == service.fingerprint());
        let mut nodes = node.engine.swarm_nodes().await?;
        nodes.retain(|one| one.is_ready && one.is_active);
        let mut waiting = Vec::new();
        for one in nodes {
            let its = || current.iter().filter(|task| task["NodeID"] == one.id);
            let failed = its().filter(|task| !earlier.contains(&text(&task["ID"])));
            let failed: Vec<_> = failed.filter(|task| task["Status"]["Err"].is_string()).collect();
            if has_token && its().any(|task| task["Status"]["State"] == state) {
                continue;
            }
            if failed.len() >= FAILURES_MAX {
                let cause = cause_of_failure(node, failed[0]).await;
                let error = format!("the task on node `{}` keeps failing: {cause}", one.name);
                return Err(Failure::failed(error).with_hint(hint));
            }
            waiting.push(one.name);
        }
        waiting.sort();
        if waiting.is_empty() {
            return Ok(());
        }
        if waiting != waited_for {
            node.show_progress(&format!("waiting for {}", waiting.join(", ")));
            (waited_for, deadline) = (waiting, Instant::now() + STALL_TIMEOUT);
        }
        if Instant::now() >= deadline {
            let error = format!("timed out waiting for {}", waited_for.join(", "));
            return Err(Failure::failed(error).with_hint(hint));
        }
        sleep(POLL_INTERVAL).await;
    }
}
