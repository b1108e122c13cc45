//! Standalone engines with Weft as their managed plugin.

use weft_api::control::{ClusterState, Secret};

use super::distribution::Distribution;
use super::docker::Docker;
use super::engine::{Engine, client};
use super::eventually;
use super::program::{Ran, built};

/// The plugin's name in the engines.
const PLUGIN: &str = "weft";
/// The plugin setting that an engine outside a Swarm needs.
const LOCAL: &str = "WEFT_DOCKER_SCOPE=local";
/// With the client `$0`, creates the plugin `$2` from `$1` on the host whose directory is `$3`. The
/// engine would spend seconds compressing the test build's executable, so that is added afterwards.
const CREATE: &str = r#"set -euo pipefail
mkdir "$3/plugin"
tar -C "$1" --exclude=./rootfs/bin/weft -c . | tar -C "$3/plugin" -x
# The manual's step for this kernel.
[[ $(uname -r) != 5.10.* ]] ||
  sed -i 's/"CAP_SYS_ADMIN"/&, "CAP_SYS_RESOURCE"/' "$3/plugin/config.json"
"$0" plugin create "$2" "$3/plugin"
bin=$3/var-lib/docker/plugins/$("$0" plugin inspect --format '{{.ID}}' "$2")/rootfs/bin
ln "$1/rootfs/bin/weft" "$bin" || cp "$1/rootfs/bin/weft" "$bin"
"#;

impl Docker {
    /// Starts standalone engines with the managed plugin. The plugins' agents form a cluster.
    ///
    /// # Panics
    /// Without root, Docker or the plugin that `make plugin` builds.
    pub async fn managed(hosts: usize) -> Self {
        let docker = Self::with_plugin(hosts, &Distribution::under_test()).await;
        docker.enable_plugin(0, &[LOCAL, "WEFT_INIT=true"]);
        let token = docker.first_token().await;
        let seed = format!("WEFT_JOIN={}", docker.testbed.hosts[0].address());
        for host in 1..hosts {
            docker.enable_plugin(host, &[LOCAL, &seed, &docker.token_source(host, &token)]);
        }
        docker.agents_know(hosts).await;
        docker
    }

    /// Starts engines with the managed plugin installed but disabled.
    pub(super) async fn with_plugin(hosts: usize, distribution: &Distribution) -> Self {
        let mut docker = Self::hosts_with(hosts, distribution).await;
        docker.start(&[]).await;
        let plugin = built("plugin", "make plugin");
        let plugin = plugin.to_str().expect("a path of ours");
        for (engine, host) in docker.engines.iter().zip(&docker.testbed.hosts) {
            let mut create = engine.cli.bounded("bash", &["-c", CREATE, client(), plugin, PLUGIN]);
            Ran::of(&create.arg(host.directory()).output().expect("bash starts")).done();
        }
        docker
    }

    /// Configures and enables an engine's plugin.
    pub(super) fn enable_plugin(&self, host: usize, settings: &[&str]) {
        let engine = &self.engines[host];
        let address = format!("WEFT_ADVERTISE={}", self.testbed.hosts[host].address());
        let name = format!("WEFT_NAME={}", engine.name);
        let mut set = vec!["plugin", "set", PLUGIN, &address, &name];
        // The plugin has no `wireguard-go`, and this machine's kernel may have no WireGuard.
        set.push("WEFT_ENCRYPTED=false");
        // Plugins do not inherit the environment.
        if !crate::testbed::router::has_fast_path() {
            set.push("WEFT_SHORTCUT=false");
        }
        engine.docker(&[&set, settings].concat()).done();
        engine.docker(&["plugin", "enable", PLUGIN]).done();
    }

    /// Waits until the first agent has created a cluster, and returns the join token.
    pub(super) async fn first_token(&self) -> Secret {
        let first = &self.testbed.hosts[0];
        let token =
            eventually("the first agent has a cluster", async || first.client.token().await.ok());
        token.await.token
    }

    /// Writes the token to a file, and returns the plugin setting that points to the file.
    pub(super) fn token_source(&self, host: usize, token: &Secret) -> String {
        let file = self.testbed.path(&format!("h{}/token", host + 1));
        std::fs::write(&file, token.reveal()).expect("a file");
        format!("token.source={}", file.display())
    }

    /// Waits until every agent is ready and sees `members` alive members.
    ///
    /// # Panics
    /// The wait times out.
    pub async fn agents_know(&self, members: usize) {
        for host in &self.testbed.hosts {
            eventually(&format!("{} knows {members} members", host.name), async || {
                let status = host.client.status().await.ok()?;
                let alive = status.members.alive == members as u64;
                (status.state == ClusterState::Ready && alive).then_some(())
            })
            .await;
        }
    }
}

impl Engine {
    /// Kills the plugin's agent with SIGKILL. A running engine restarts it.
    pub fn kill_plugin(&self) {
        self.cli.entrance().kill_by_name("weft");
    }
}
