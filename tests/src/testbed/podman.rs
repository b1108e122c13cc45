//! A real podman with netavark on a test host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Host;
use super::docker::Docker;
use super::program::{self, Ran};
use super::world::{self, Entrance};

/// Timeout in seconds, after which a command is killed.
const COMMAND_SECONDS: &str = "120";
/// Debian's DNS server for podman's bridge networks.
pub(super) const AARDVARK: &str = "/usr/lib/podman/aardvark-dns";
/// Gives the host its own storage, and installs the plugin `$1` where the packages do. It also
/// installs the DNS server `$2`, which the root file systems of other engines lack.
const INSTALL: &str = r#"set -eu
mount -t tmpfs tmpfs /var/lib
mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs -o mode=755 tmpfs /usr/libexec
mkdir /usr/libexec/netavark
install -m 755 "$1" /usr/libexec/weft
ln -s ../weft /usr/libexec/netavark/weft
install -D -m 755 "$2" /usr/libexec/podman/aardvark-dns
"#;
/// The user `nobody`.
const NOBODY: &str = "65534";

/// podman on one host. Its containers run in the test image's root directory.
#[derive(Debug)]
pub struct Podman {
    entrance: Entrance,
    prefix: PathBuf,
    /// The host's `/run`, as the test sees it.
    run_dir: PathBuf,
    root: PathBuf,
    cgroup: String,
}

impl Podman {
    /// Installs podman and Weft's plugin on a host whose engine runs no containers.
    ///
    /// # Panics
    /// podman is not installed on the machine.
    pub fn install(docker: &Docker, host: usize) -> Self {
        let entrance = docker.engines[host].cli.entrance();
        let aardvark = docker.testbed.path("aardvark-dns");
        fs::copy(AARDVARK, &aardvark).expect("aardvark-dns is installed");
        entrance.run_script(INSTALL, &[program::weft_binary().as_os_str(), aardvark.as_os_str()]);
        let directory = docker.testbed.hosts[host].directory();
        let podman = Self {
            entrance,
            prefix: program::runtime_prefix("podman"),
            run_dir: directory.join("host-run"),
            root: docker.testbed.path("image"),
            cgroup: world::cgroup(directory),
        };
        podman.configure("");
        podman
    }

    /// Writes `containers.conf`, with `engine` as further lines of the section `[engine]`.
    ///
    /// # Panics
    /// The file cannot be written.
    pub fn configure(&self, engine: &str) {
        let text = settings(&self.prefix, "/run/podman/networks") + engine;
        fs::write(self.run_dir.join("containers.conf"), text).expect("a file");
    }

    /// Runs `podman` as root. `line` has the arguments, separated by spaces.
    pub fn podman(&self, line: &str) -> Ran {
        self.command(&[], line)
    }

    /// Runs `weft doctor` on the host, where it finds this podman.
    pub fn doctor(&self, host: &Host) -> Ran {
        let mut command = host.command(&["doctor"]);
        command.env("PATH", format!("{}/bin:/usr/sbin:/usr/bin", self.prefix.display()));
        command.env("CONTAINERS_CONF", "/run/containers.conf").env("STORAGE_DRIVER", "vfs");
        host.run_there(command)
    }

    /// Runs `podman` as an unprivileged user.
    pub fn rootless(&self, line: &str) -> Ran {
        let home = "mkdir -p /run/podman/networks; install -d -o $1 /run/home; \
                    chown -R $1 /run/podman";
        self.entrance.run_script(home, &[NOBODY.as_ref()]);
        let user = ["setpriv", "--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"];
        let environment = ["env", "--chdir=/", "HOME=/run/home", "XDG_RUNTIME_DIR=/run/home"];
        self.command(&[&user[..], &environment].concat(), line)
    }

    /// Starts a container whose web server on port 80 serves `/etc`. Its host name is `name`.
    /// `options` go to `podman run`.
    pub fn serve(&self, name: &str, options: &str) -> Ran {
        let own = format!("--detach --name {name} --hostname {name} --stop-signal KILL");
        self.run(&format!("{own} {options}"), "/bin/httpd -f -h /etc")
    }

    /// Runs a command line in a new container. `options` go to `podman run`.
    pub fn run(&self, options: &str, line: &str) -> Ran {
        let (root, cgroup) = (self.root.display(), &self.cgroup);
        self.podman(&format!("run --cgroup-parent /{cgroup} {options} --rootfs {root} {line}"))
    }

    fn command(&self, wrapper: &[&str], line: &str) -> Ran {
        let mut command = Command::new("timeout");
        command.args(["--kill-after=5", COMMAND_SECONDS]).args(wrapper);
        command.arg(self.prefix.join("bin/podman")).arg("--storage-driver=vfs");
        command.args(line.split_whitespace()).env("CONTAINERS_CONF", "/run/containers.conf");
        // Remove the variables that would make the command use a remote podman service.
        command.env_remove("CONTAINER_HOST").env_remove("CONTAINER_CONNECTION");
        Ran::of(&self.entrance.enter(&command).output().expect("nsenter starts"))
    }
}

/// Returns a `containers.conf` that ends in the section `[engine]`. aardvark-dns is Debian's.
pub(super) fn settings(prefix: &Path, networks: &str) -> String {
    let prefix = prefix.display();
    format!(
        r#"[containers]
default_ulimits = []
pids_limit = 0
log_driver = "k8s-file"
[network]
network_backend = "netavark"
network_config_dir = "{networks}"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "{prefix}/bin/runc"
conmon_path = ["{prefix}/bin/conmon"]
helper_binaries_dir = ["{prefix}/lib/podman", "/usr/lib/podman", "/usr/libexec/podman"]
"#
    )
}
