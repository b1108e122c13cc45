//! The effective configuration: each key's value, source and effect.

use serde::Serialize;
use serde_json::Value;
use weft_api::driver::Scope;

use crate::config::{
    Config, Docker, Host, HostAddress, Layer, LogFormat, Source, Sources, StartUp,
};
use crate::failure::Failure;

/// One key of the effective configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Setting {
    /// The key.
    pub key: &'static str,
    /// The value as it would be written in the file, or null if unset.
    pub value: Value,
    /// Where the value comes from.
    pub source: Source,
    /// A description of the value's effect.
    pub meaning: String,
}

/// Returns the effective configuration and its keys, in the order of the example file.
///
/// # Errors
/// The same errors as at the agent's startup.
pub fn explain(sources: &Sources, host: &dyn Host) -> Result<(Config, Vec<Setting>), Failure> {
    let config = sources.config(host)?;
    let values = serde_json::to_value(effective_layer(&config, sources.merged()))
        .map_err(|error| Failure::failed(format!("cannot encode the settings as JSON: {error}")))?;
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

/// Converts the validated configuration back to a `Layer` of settings. Keys without a default keep
/// their value from `given`.
fn effective_layer(config: &Config, given: Layer) -> Layer {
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
        advertise: Some(HostAddress::Ip(config.advertise)),
        local_address: Some(HostAddress::Ip(config.local_address)),
        port: Some(config.port),
        vxlan_port: Some(config.vxlan_port),
        encrypted: config.encrypted,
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
        vxlan_members_only: Some(config.vxlan_members_only),
        accept_plaintext: Some(config.accept_plaintext),
        health_connect_interval_ms: config.health_connect_interval.as_millis().try_into().ok(),
        observe_connections: Some(config.observe_connections),
        accept_firewall_blocks: Some(config.accept_firewall_blocks),
        mesh: Some(config.mesh),
        endpoints: Some(config.endpoints.clone()),
        relay: Some(config.relay),
        ..given
    }
}

/// Describes the effect of each key.
fn meanings(config: &Config) -> Vec<(&'static str, String)> {
    let mut all = node_meanings(config);
    all.extend(startup_meanings(config));
    all.extend(docker_meanings(config.docker.as_ref()));
    all.extend(dns_and_pool_meanings(config));
    all.extend(data_path_meanings(config));
    all
}

fn node_meanings(config: &Config) -> Vec<(&'static str, String)> {
    let is_translated = config.local_address != config.advertise;
    vec![
        ("data_dir", "stores the node's identity, keys, networks and addresses".into()),
        ("run_dir", "holds pinned network namespaces until reboot".into()),
        ("socket", "`weft` and the CNI plugin reach the agent here".into()),
        ("name", "this node's name in the cluster".into()),
        ("advertise", format!("other nodes reach this one at {}", config.advertise_addr())),
        (
            "local_address",
            if is_translated { "translated by NAT" } else { "same as `advertise`" }.into(),
        ),
        ("port", "gossip: allow UDP and TCP between the nodes".into()),
        ("vxlan_port", "VXLAN: allow UDP between the nodes; must be the same on all nodes".into()),
        (
            "wireguard_port",
            if config.wireguard_port.is_some() {
                "WireGuard: allow UDP between the nodes"
            } else {
                "WireGuard: 7951 in a new cluster, otherwise the node's or its inviter's port"
            }
            .into(),
        ),
        (
            "encrypted",
            match config.encrypted {
                Some(true) => "networks created on this node are encrypted, in any cluster",
                None if !config.accept_plaintext => "a cluster that this node creates is encrypted",
                Some(false) | None => "a cluster that this node creates is unencrypted",
            }
            .into(),
        ),
        (
            "shortcut",
            if config.shortcut {
                "the eBPF fast path bypasses the bridge and the VXLAN device where possible"
            } else {
                "all packets go through the bridge and the VXLAN device"
            }
            .into(),
        ),
        (
            "metrics",
            match &config.metrics {
                Some(at) => {
                    format!("Prometheus metrics are served at {at}, without authentication")
                }
                None => "metrics are disabled".to_owned(),
            },
        ),
        (
            "log_format",
            match config.log_format {
                LogFormat::Text => "logs are human-readable text",
                LogFormat::Json => "logs are one JSON object per line",
            }
            .into(),
        ),
        ("log", "selects which messages are logged".into()),
    ]
}

fn startup_meanings(config: &Config) -> Vec<(&'static str, String)> {
    let init = match config.start_up {
        StartUp::Init => "creates a cluster at startup, unless already in one",
        StartUp::Join { .. } => "no cluster is created at startup",
        StartUp::Wait => "waits for `weft init` or `weft join`, unless already in a cluster",
    };
    let secret = "contains an invitation or the join token";
    let (join, token) = match &config.start_up {
        StartUp::Join { seeds, .. } if seeds.is_empty() => (
            "joins through the invitation's issuer or the Swarm, unless already in a cluster",
            secret,
        ),
        StartUp::Join { .. } => ("joins through these nodes, unless already in a cluster", secret),
        StartUp::Init | StartUp::Wait => {
            ("no cluster is joined at startup", "not used: no cluster is joined at startup")
        }
    };
    vec![("init", init.into()), ("join", join.into()), ("token_file", token.into())]
}

fn docker_meanings(docker: Option<&Docker>) -> Vec<(&'static str, String)> {
    let plugins = (
        "plugin_dirs",
        "third-party plugins: the first directory has sockets, the others have spec files".into(),
    );
    let Some(docker) = docker else {
        let unused = ["docker_engine", "docker_scope", "docker_name", "docker_unused_seconds"];
        let unused = unused.map(|key| (key, "not used without `docker_socket`".to_owned()));
        let mut all = vec![plugins, ("docker_socket", "the Docker plugin is disabled".into())];
        all.extend(unused);
        return all;
    };
    let (name, unused) = (&docker.name, docker.unused.as_secs());
    let scope = match docker.scope {
        Scope::Local => "for a standalone engine",
        Scope::Global => "for an engine in a Swarm",
    };
    vec![
        plugins,
        ("docker_socket", "the Docker Engine finds its plugin here".into()),
        ("docker_engine", "the engine's API, used to read container names".into()),
        ("docker_scope", scope.into()),
        ("docker_name", format!("create networks with `docker network create -d {name}`")),
        (
            "docker_unused_seconds",
            format!("addresses that Docker requests but never uses are released after {unused} s"),
        ),
    ]
}

fn dns_and_pool_meanings(config: &Config) -> Vec<(&'static str, String)> {
    let (pools, names) = (&config.pools, &config.names);
    let cut4 = 1_u64 << (pools.default4_prefix - pools.default4.prefix());
    let vnis = u64::from(pools.vni_last.get()) - u64::from(pools.vni_first.get()) + 1;
    vec![
        (
            "names_listen",
            if names.listen.is_some() {
                "the host can resolve container names at this address"
            } else {
                "the host cannot resolve container names"
            }
            .into(),
        ),
        (
            "name_servers",
            if names.servers.is_empty() {
                "containers not run by Docker use the host's DNS servers for external names"
            } else {
                "containers not run by Docker use these DNS servers for external names"
            }
            .into(),
        ),
        ("default4", "default IPv4 subnet pool of a cluster created on this node".into()),
        (
            "default4_prefix",
            format!("each subnet is a /{}: {cut4} networks", pools.default4_prefix),
        ),
        (
            "default6",
            if pools.default6.is_some() {
                "default IPv6 subnet pool of a cluster created on this node"
            } else {
                "default IPv6 subnet pool: a cluster created on this node gets a random /48"
            }
            .into(),
        ),
        ("default6_prefix", format!("each subnet is a /{}", pools.default6_prefix)),
        ("vni_first", "first VNI of a cluster created on this node".into()),
        ("vni_last", format!("last VNI: {vnis} networks")),
        (
            "rest_seconds",
            format!("a released address can be reused after {} s", config.rest.as_secs()),
        ),
    ]
}

fn data_path_meanings(config: &Config) -> Vec<(&'static str, String)> {
    let size = |value: Option<u32>, meaning: &str| {
        let default = if value.is_none() { "; `weft status` shows the default" } else { "" };
        format!("{meaning}{default}")
    };
    let images = match config.trust_image_labels {
        Some(true) => "an image's labels can open ports and match allow rules",
        Some(false) => "image labels and host names grant nothing",
        None => "false, unless this host was upgraded from release 0.4.0 or earlier",
    };
    let removal = match config.forget_after_seconds {
        Some(_) => "the cluster removes this node once it has been unreachable for this long",
        None => "this node is not disposable",
    };
    let senders =
        if config.vxlan_members_only { "only from members" } else { "from all but removed hosts" };
    let plaintext = if config.accept_plaintext {
        "opts out of encryption, unless `encrypted` is true"
    } else {
        "does not opt out of encryption"
    };
    let health = "health checks connect this often to a port without a visible listener";
    let reports = if config.observe_connections { "reports" } else { "does not report" };
    let verb = if config.accept_firewall_blocks { "accepts" } else { "fails for" };
    let blocks = format!("`weft doctor` {verb} firewall rules that block its probes");
    let when = if config.mesh { "at its next start or join" } else { "if its join requires that" };
    let relays = if config.relay { "relays" } else { "does not relay" };
    let limits = config.limits;
    vec![
        (
            "max_connections",
            size(limits.max_connections, "open TCP connections in each eBPF table"),
        ),
        ("max_flows", size(limits.max_flows, "other flows in each eBPF table")),
        ("max_backends", size(limits.max_backends, "backends of all services")),
        ("trust_image_labels", images.into()),
        ("forget_after_seconds", removal.into()),
        ("vxlan_members_only", format!("VXLAN packets are accepted {senders}")),
        ("accept_plaintext", plaintext.into()),
        ("health_connect_interval_ms", health.into()),
        ("observe_connections", format!("`weft doctor` {reports} failing connections and lookups")),
        ("accept_firewall_blocks", blocks),
        ("mesh", format!("this node becomes a mesh node {when}")),
        ("endpoints", "mesh nodes also reach this host there".into()),
        ("relay", format!("with a public address, this node {relays} for mesh nodes")),
    ]
}
