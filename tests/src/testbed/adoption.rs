//! A Swarm that runs before Weft is installed, and the ways to install Weft in it.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::distribution::Distribution;
use super::docker::{Docker, Mode};
use super::eventually;
use super::process::Process;
use super::program::{Ran, built};
use super::release::Release;

const REGISTRY_PORT: u16 = 5000;
/// The engine compresses the plugin's large executable, which takes minutes on a busy machine.
const SWARM_COMMAND_TIMEOUT: Duration = Duration::from_secs(360);
/// The defaults file that a fresh installation of Weft's package adds beside the configuration.
const DEFAULTS: &str = include_str!("../../../dist/weft.defaults.toml");

/// A node's role in the Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A manager.
    Manager,
    /// A worker.
    Worker,
}

/// Debian's `docker-registry` on the first host. It stops with that host.
#[derive(Debug)]
pub struct Registry {
    address: String,
    _process: Process,
}

impl Registry {
    /// The flag with which an engine trusts the registry.
    pub fn engine_flag(&self) -> String {
        format!("--insecure-registry={}", self.address)
    }
}

/// The statically linked build, which packages and the image contain.
fn static_weft() -> PathBuf {
    built("plugin", "make plugin").join("rootfs/bin/weft")
}

/// A dynamically linked program names its loader in its first page.
fn is_dynamic(program: &Path) -> bool {
    let mut page = Vec::new();
    File::open(program).and_then(|file| file.take(4096).read_to_end(&mut page)).expect("a program");
    page.windows(4).any(|bytes| bytes == b"/ld-")
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path of ours")
}

fn run(program: &str, arguments: &[&str]) -> String {
    let ran = Ran::of(&Command::new(program).args(arguments).output().expect("it starts"));
    ran.done();
    ran.stdout
}

impl Docker {
    /// Starts engines without Weft. The first one is the manager of a new Swarm.
    ///
    /// # Panics
    /// Without root or Docker.
    pub async fn without_weft(hosts: usize) -> Self {
        let mut docker = Self::hosts_with(hosts, &Distribution::under_test()).await;
        docker.mode = Mode::Swarm;
        let registry = format!("--insecure-registry={}", docker.registry_address());
        docker.start(&[&registry]).await;
        let address = docker.testbed.hosts[0].address().to_string();
        docker.engines[0].docker(&["swarm", "init", "--advertise-addr", &address]).done();
        docker
    }

    /// Adds a host's engine to the first engine's Swarm.
    ///
    /// # Panics
    /// The engine returns an error.
    pub fn join_swarm(&self, host: usize, role: Role) {
        let role = if role == Role::Manager { "manager" } else { "worker" };
        let token = self.engines[0].docker(&["swarm", "join-token", "--quiet", role]).line();
        let [own, first] = [host, 0].map(|host| self.testbed.hosts[host].address().to_string());
        let join = ["swarm", "join", "--token", &token, "--advertise-addr", &own, &first];
        self.engines[host].docker(&join).done();
    }

    /// Starts a host's agent with the configuration of a newly installed package.
    ///
    /// # Panics
    /// The agent does not start.
    pub async fn start_packaged_agent(&mut self, host: usize) {
        let host = &mut self.testbed.hosts[host];
        let defaults = host.directory().join("weft.defaults.toml");
        if !defaults.exists() {
            fs::write(defaults, DEFAULTS).expect("a file");
        }
        host.start(&[]);
        host.answers().await;
    }

    /// Creates the relay plugin, which `weft swarm setup` then only enables. The engine would spend
    /// many seconds compressing the test build's executable, so that is added afterwards.
    ///
    /// # Panics
    /// The engine returns an error.
    pub fn create_relay(&self, host: usize) {
        let (engine, directory) = (&self.engines[host], self.testbed.hosts[host].directory());
        let config = serde_json::json!({
            "entrypoint": ["/bin/weft-relay"],
            "interface": {
                "socket": "weft.sock",
                "types": ["docker.networkdriver/1.0", "docker.ipamdriver/1.0"],
            },
            "network": {"type": "none"},
            "mounts": [{
                "source": "/run/docker/plugins",
                "destination": "/host/run/docker/plugins",
                "type": "bind",
                "options": ["bind"],
            }],
        });
        let source = directory.join("relay");
        fs::create_dir_all(source.join("rootfs/bin")).expect("a directory");
        fs::write(source.join("config.json"), config.to_string()).expect("a file");
        engine.docker(&["plugin", "create", "weft:latest", text(&source)]).done();
        let id = engine.docker(&["plugin", "inspect", "--format={{.ID}}", "weft:latest"]).line();
        let relay = directory.join(format!("var-lib/docker/plugins/{id}/rootfs/bin/weft-relay"));
        let weft = self.static_binary(host).canonicalize().expect("a program");
        let linked = fs::hard_link(&weft, &relay);
        linked.or_else(|_| fs::copy(&weft, &relay).map(drop)).expect("a file");
    }

    /// The relay plugin has no shared libraries. Earlier releases are always linked statically.
    fn static_binary(&self, host: usize) -> PathBuf {
        let installed = self.testbed.hosts[host].binary();
        if is_dynamic(installed) { static_weft() } else { installed.to_owned() }
    }

    /// Builds a `weft swarm` command for a host. It reaches only that host's engine and agent,
    /// because each host has its own `/run`.
    pub fn swarm_command(&self, host: usize, arguments: &[&str]) -> Command {
        let config = self.testbed.hosts[host].directory().join("weft.toml");
        let config = format!("WEFT_CONFIG={}", config.display());
        // The command copies its own executable into the relay plugin.
        let weft = self.static_binary(host);
        let command = ["--ignore-environment", &config, text(&weft), "swarm"];
        let cli = self.engines[host].cli.with_timeout(SWARM_COMMAND_TIMEOUT);
        cli.bounded("env", &[&command, arguments].concat())
    }

    /// Runs `weft swarm` on a host.
    ///
    /// # Panics
    /// The command cannot be started.
    pub fn weft_swarm(&self, host: usize, arguments: &[&str]) -> Ran {
        Ran::of(&self.swarm_command(host, arguments).output().expect("weft starts"))
    }

    /// Installs and enables the full managed plugin of the last release on all hosts.
    ///
    /// # Panics
    /// The agents form no cluster.
    pub async fn install_released_plugin(&self) {
        let plugin = Release::Last.packages().join("plugin");
        for engine in &self.engines {
            engine.docker(&["plugin", "create", "weft", text(&plugin)]).done();
        }
        self.enable_plugin(0, &["WEFT_INIT=true", "WEFT_REST_SECONDS=7"]);
        let token = self.first_token().await;
        let seed = format!("WEFT_JOIN={}", self.testbed.hosts[0].address());
        for host in 1..self.engines.len() {
            self.enable_plugin(host, &[&seed, &self.token_source(host, &token)]);
        }
        self.agents_know(self.engines.len()).await;
    }

    fn registry_address(&self) -> String {
        format!("{}:{REGISTRY_PORT}", self.testbed.hosts[0].address())
    }

    /// Starts a registry that the engines of [`Docker::without_weft`] trust.
    ///
    /// # Panics
    /// `docker-registry` is not installed.
    pub fn start_registry(&self) -> Registry {
        let (address, config) = (self.registry_address(), self.testbed.path("h1/registry.yml"));
        let storage =
            serde_json::json!({"filesystem": {"rootdirectory": self.testbed.path("h1/registry")}});
        let settings =
            serde_json::json!({"version": "0.1", "storage": storage, "http": {"addr": address}});
        fs::write(&config, settings.to_string()).expect("a file");
        let log = File::create(self.testbed.path("h1/registry.log")).expect("a log file");
        // Another distribution's `/usr` hides the machine's program from the host.
        let program = self.testbed.path("h1/docker-registry");
        run("cp", &["/usr/bin/docker-registry", text(&program)]);
        let mut serve = Command::new(program);
        serve.arg("serve").arg(config);
        Registry {
            address,
            _process: Process::spawn_in(self.engines[0].cli.entrance(), &serve, log),
        }
    }

    /// Pushes Weft's image, and returns its name. Each `build` has a different executable.
    ///
    /// # Panics
    /// The push fails.
    pub async fn push_image(&self, registry: &Registry, build: &str) -> String {
        let root = self.testbed.path(&format!("image-{build}"));
        fs::create_dir_all(root.join("run/weft")).expect("a directory");
        fs::create_dir_all(root.join("bin")).expect("a directory");
        fs::copy(static_weft(), root.join("bin/weft")).expect("a file");
        let mut executable = File::options().append(true).open(root.join("bin/weft")).expect("it");
        std::io::Write::write_all(&mut executable, build.as_bytes()).expect("a write");
        let layer = root.with_extension("tar");
        run("tar", &["-C", text(&root), "-cf", text(&layer), "."]);
        let (engine, image) = (&self.engines[0], format!("{}/weft:latest", registry.address));
        let settings = ["--change", r#"ENTRYPOINT ["/bin/weft"]"#, "--change", "ENV PATH=/bin"];
        engine.docker(&[&["import"], &settings[..], &[text(&layer), &image]].concat()).done();
        let is_pushed = async || (engine.docker(&["push", &image]).code == 0).then_some(());
        eventually("the registry accepts the image", is_pushed).await;
        image
    }
}
