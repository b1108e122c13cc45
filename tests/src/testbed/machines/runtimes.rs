//! Installs podman and Nomad on a machine, as their packages would.

use std::fs;

use super::Machines;
use crate::testbed::podman::AARDVARK;
use crate::testbed::{Nomad, eventually_within, nomad, podman, program};

const STORAGE: &str = r#"[storage]
driver = "vfs"
runroot = "/run/containers/storage"
graphroot = "/var/lib/containers/storage"
"#;
/// Installs the podman in `$prefix`, which looks for its configuration below that directory.
const PODMAN: &str = r#"
cat >/usr/bin/podman <<SCRIPT
#!/bin/sh
[ -e $prefix/etc/containers/systemd ] || mount --bind /etc/containers $prefix/etc/containers
exec $prefix/bin/podman "\$@"
SCRIPT
chmod +x /usr/bin/podman
cp $prefix/etc/containers/policy.json /etc/containers
mkdir -p /etc/containers/systemd /usr/libexec/netavark /usr/lib/systemd/system-generators
cat >/usr/lib/systemd/system-generators/podman-system-generator <<SCRIPT
#!/bin/sh
PODMAN=/usr/bin/podman QUADLET_UNIT_DIRS=/etc/containers/systemd \
  exec $prefix/libexec/podman/quadlet "\$@"
SCRIPT
chmod +x /usr/lib/systemd/system-generators/podman-system-generator
ln -sf ../../bin/weft /usr/libexec/netavark/weft
tar -C /image -c . | podman import --quiet - docker.io/library/busybox
"#;
/// The settings of HashiCorp's unit that matter here.
const NOMAD_UNIT: &str = "[Unit]
After=docker.service
[Service]
ExecStart=/usr/bin/nomad agent -config /etc/nomad.hcl
KillMode=process
KillSignal=SIGINT
Restart=on-failure
[Install]
WantedBy=multi-user.target
";
/// Nomad pulls an image with the tag `latest`, even if the engine has it.
const NOMAD: &str = r#"
docker tag busybox busybox:1
tar -C /image -c . | docker import --change 'CMD ["/bin/sleep", "inf"]' - pause:1
systemctl enable --now nomad
"#;

impl Machines {
    /// Installs podman with Quadlet, Weft's plugin and the image `docker.io/library/busybox`.
    ///
    /// # Panics
    /// Without the results of `scripts/runtimes podman` and `scripts/setup engine`.
    pub fn install_podman(&self, machine: usize) {
        let prefix = program::runtime_prefix("podman");
        self.sh(machine, "mkdir -p /etc/containers /usr/lib/podman").done();
        fs::copy(AARDVARK, self.path(machine, AARDVARK)).expect("aardvark-dns is installed");
        let settings = podman::settings(&prefix, "/etc/containers/networks");
        self.write(machine, "/etc/containers/containers.conf", &settings);
        self.write(machine, "/etc/containers/storage.conf", STORAGE);
        self.sh(machine, &format!("prefix={}{PODMAN}", prefix.display())).done();
    }

    /// Starts and enables a Nomad agent that is both server and client. Its image is `busybox:1`.
    ///
    /// # Panics
    /// Without the result of `scripts/runtimes nomad`.
    pub async fn install_nomad(&self, machine: usize) {
        let settings = nomad::settings("/var/lib/nomad", "/run/docker.sock", "pause:1");
        self.write(machine, "/etc/nomad.hcl", &settings);
        self.write(machine, "/etc/systemd/system/nomad.service", NOMAD_UNIT);
        self.sh(machine, &format!("ln -s {} /usr/bin{NOMAD}", nomad::binary().display())).done();
        self.await_nomad(machine).await;
    }

    /// Waits until a machine's Nomad node is ready.
    pub async fn await_nomad(&self, machine: usize) {
        eventually_within(Nomad::TIMEOUT, "Nomad's node is ready", async || {
            self.sh(machine, "nomad node status").stdout.contains(" ready").then_some(())
        })
        .await;
    }

    /// Writes a file, given its absolute path on the machine.
    ///
    /// # Panics
    /// The machine is off, or the directory does not exist.
    pub fn write(&self, machine: usize, file: &str, text: &str) {
        fs::write(self.path(machine, file), text).expect("a file");
    }

    fn path(&self, machine: usize, file: &str) -> std::path::PathBuf {
        self.systems[machine].as_ref().expect("a machine that is on").path(file)
    }
}
