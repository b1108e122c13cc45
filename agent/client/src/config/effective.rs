//! What a configuration comes to, key by key: its value, who said so, and what follows.

use serde::Serialize;
use serde_json::Value;
use weft_api::driver::Scope;

use crate::config::{Config, Docker, Host, Layer, LogFormat, Source, Sources, StartUp};
use crate::failure::Failure;

/// One key of a configuration that is in force.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Setting {
    /// The key.
    pub key: &'static str,
    /// Its value, as the file would have it; null where there is none.
    pub value: Value,
    /// Where the value comes from.
    pub source: Source,
    /// What follows from it.
    pub meaning: String,
}

/// Says what the sources come to, all keys in the order of the example file.
///
/// # Errors
/// Those that the agent would give at its start.
pub fn explain(sources: &Sources, host: &dyn Host) -> Result<(Config, Vec<Setting>), Failure> {
    let config = sources.config(host)?;
    let values = serde_json::to_value(in_force(&config, sources.merged()))
        .map_err(|error| Failure::failed(format!("the values have no JSON form: {error}")))?;
    let settings = meanings(&config)
        .into_iter()
        .map(|(key, meaning)| Setting {
            key,
            value: values[key].clone(),
            source: sources.of(key),
            meaning,
        })
        .collect();
    Ok((config, settings))
}

/// Returns the values in force as a file that gives each key; what nobody fills in is as given.
fn in_force(config: &Config, given: Layer) -> Layer {
    let pools = &config.pools;
    let docker = config.docker.as_ref();
    let seeds = match &config.start_up {
        StartUp::Join { seeds, .. } => seeds.as_slice(),
        StartUp::Init | StartUp::Wait => &[],
    };
    let directories = &config.plugins;
    Layer {
        data_dir: Some(config.data_dir.clone()),
        run_dir: Some(config.run_dir.clone()),
        socket: Some(config.socket.clone()),
        name: Some(config.name.clone()),
        advertise: Some(config.advertise),
        local_address: Some(config.local_address),
        port: Some(config.port),
        vxlan_port: Some(config.vxlan_port),
        wireguard_port: Some(config.wireguard_port),
        encrypted: Some(config.encrypted),
        shortcut: Some(config.shortcut),
        metrics: config.metrics.clone(),
        log_format: Some(config.log_format),
        log: Some(config.log.clone()),
        init: Some(config.start_up == StartUp::Init),
        join: Some(seeds.iter().map(ToString::to_string).collect()),
        plugin_dirs: Some(
            std::iter::once(&directories.sockets).chain(&directories.files).cloned().collect(),
        ),
        docker_socket: docker.map(|docker| docker.socket.clone()),
        docker_engine: docker.map(|docker| docker.engine.clone()).or(given.docker_engine),
        docker_scope: docker.map(|docker| docker.scope).or(given.docker_scope),
        docker_name: docker.map(|docker| docker.name.clone()).or(given.docker_name),
        docker_unused_seconds: docker
            .map(|docker| docker.unused.as_secs())
            .or(given.docker_unused_seconds),
        name_servers: Some(config.names.servers.clone()),
        default4: Some(pools.default4),
        default4_prefix: Some(pools.default4_prefix),
        default6_prefix: Some(pools.default6_prefix),
        vni_first: Some(pools.vni_first.get()),
        vni_last: Some(pools.vni_last.get()),
        rest_seconds: Some(config.rest.as_secs()),
        ..given
    }
}

/// Says what follows from each key.
fn meanings(config: &Config) -> Vec<(&'static str, String)> {
    let mut all = of_the_node(config);
    all.extend(of_its_start(config));
    all.extend(of_engines(config.docker.as_ref()));
    all.extend(of_names_and_pools(config));
    all
}

fn of_the_node(config: &Config) -> Vec<(&'static str, String)> {
    let is_translated = config.local_address != config.advertise;
    vec![
        ("data_dir", "identity, keys, networks and addresses are kept here".into()),
        ("run_dir", "networks are pinned here while the machine runs".into()),
        ("socket", "`weft` and the CNI plugin reach the agent here".into()),
        ("name", "what members call this node".into()),
        ("advertise", format!("other nodes reach this one at {}", config.advertise_addr())),
        (
            "local_address",
            if is_translated { "translated on the way" } else { "the same here" }.into(),
        ),
        ("port", "gossip: UDP and TCP have to pass between the nodes".into()),
        ("vxlan_port", "tunnels: UDP has to pass; the same on all nodes".into()),
        ("wireguard_port", "tunnels of encrypted networks: UDP has to pass".into()),
        (
            "encrypted",
            if config.encrypted {
                "networks that are made here are encrypted, unless they say otherwise"
            } else {
                "networks that are made here are plain, unless they say otherwise"
            }
            .into(),
        ),
        (
            "shortcut",
            if config.shortcut {
                "packets skip the bridge and the VXLAN device where they can"
            } else {
                "all packets go through bridge and VXLAN device"
            }
            .into(),
        ),
        (
            "metrics",
            match &config.metrics {
                Some(at) => format!("Prometheus may ask at {at}, and so may all who reach that"),
                None => "nobody may ask for metrics".to_owned(),
            },
        ),
        (
            "log_format",
            match config.log_format {
                LogFormat::Text => "log lines are for people",
                LogFormat::Json => "log lines are for programs",
            }
            .into(),
        ),
        ("log", "log lines that there are".into()),
    ]
}

fn of_its_start(config: &Config) -> Vec<(&'static str, String)> {
    let (init, join, token) = match &config.start_up {
        StartUp::Init => (
            "a node that is in no cluster makes one at its start",
            "nobody is asked",
            "not used: this node asks nobody to let it in",
        ),
        StartUp::Join { seeds, .. } if seeds.is_empty() => (
            "no cluster is made",
            "a node that is in no cluster asks the others of the engine's Swarm",
            "the token that it joins with",
        ),
        StartUp::Join { .. } => (
            "no cluster is made",
            "a node that is in no cluster asks these to let it in",
            "the token that it joins with",
        ),
        StartUp::Wait => (
            "a node that is in no cluster waits for `weft init` or `weft join`",
            "nobody is asked",
            "not used: this node asks nobody to let it in",
        ),
    };
    vec![("init", init.into()), ("join", join.into()), ("token_file", token.into())]
}

fn of_engines(docker: Option<&Docker>) -> Vec<(&'static str, String)> {
    let plugins =
        ("plugin_dirs", "plugins of others: sockets in the first, files in the rest".into());
    let Some(docker) = docker else {
        let unused = ["docker_engine", "docker_scope", "docker_name", "docker_unused_seconds"];
        let unused = unused.map(|key| (key, "not used without `docker_socket`".to_owned()));
        let mut all = vec![plugins, ("docker_socket", "no Docker Engine is served".into())];
        all.extend(unused);
        return all;
    };
    let (name, unused) = (&docker.name, docker.unused.as_secs());
    let scope = match docker.scope {
        Scope::Local => "for an engine by itself",
        Scope::Global => "for an engine in a Swarm",
    };
    vec![
        plugins,
        ("docker_socket", "the Docker Engine finds its plugin here".into()),
        ("docker_engine", "asked there what containers are called".into()),
        ("docker_scope", scope.into()),
        ("docker_name", format!("networks are made by `docker network create -d {name}`")),
        (
            "docker_unused_seconds",
            format!("addresses that the engine never uses go back after {unused} s"),
        ),
    ]
}

fn of_names_and_pools(config: &Config) -> Vec<(&'static str, String)> {
    let (pools, names) = (&config.pools, &config.names);
    let cut4 = 1_u64 << (pools.default4_prefix - pools.default4.prefix());
    let vnis = u64::from(pools.vni_last.get()) - u64::from(pools.vni_first.get()) + 1;
    vec![
        (
            "names_listen",
            if names.listen.is_some() {
                "programs of this host look containers up here"
            } else {
                "programs of this host cannot look containers up"
            }
            .into(),
        ),
        (
            "name_servers",
            if names.servers.is_empty() {
                "containers without an engine ask the host's about all other names"
            } else {
                "containers without an engine ask these about all other names"
            }
            .into(),
        ),
        ("default4", "a cluster made here takes the subnets of its networks from it".into()),
        ("default4_prefix", format!("each is a /{}: {cut4} networks", pools.default4_prefix)),
        (
            "default6",
            if pools.default6.is_some() {
                "the same for IPv6"
            } else {
                "the same for IPv6: a cluster made here takes a random /48"
            }
            .into(),
        ),
        ("default6_prefix", format!("each is a /{}", pools.default6_prefix)),
        ("vni_first", "a cluster made here numbers its networks from this".into()),
        ("vni_last", format!("up to this: {vnis} networks")),
        (
            "rest_seconds",
            format!("a released address is given to others after {} s", config.rest.as_secs()),
        ),
    ]
}
