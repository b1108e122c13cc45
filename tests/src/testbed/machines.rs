//! Complete Debian hosts with systemd, apt and Docker Engine 28, on which a guide's commands work.

use std::path::PathBuf;

use super::caller::Caller;
use super::distribution::root_of;
use super::ground::UPLINK;
use super::program::{Ran, built};
use super::{Systemd, Testbed, Underlay, eventually};

const CLEAR_NETWORK: &str = include_str!("world/clear_network.sh");
/// The caches of `scripts/runtimes` and `scripts/released`.
const CACHE: &str = "/var/cache/weft";
/// Creates the image `busybox`. With `/usr` mounted, it also runs dynamically linked programs.
const IMAGE: &str = "mkdir -p /image/{bin,etc,tmp,usr} && cd /image && cp /usr/bin/busybox bin && \
    chroot . /bin/busybox --install -s /bin && ln -s usr/lib usr/lib64 . && \
    tar -c . | docker import - busybox";

/// Debian machines on one LAN. The LAN also has a client, which is only a network namespace.
#[derive(Debug)]
pub struct Machines {
    /// `None` while a machine is off.
    systems: Vec<Option<Systemd>>,
    /// The testbed, with one host for each machine and a last host for the client.
    pub testbed: Testbed,
}

impl Machines {
    /// Boots new machines, each with the image `busybox`.
    ///
    /// # Panics
    /// Without root, or without the results of `scripts/engines 28` and `scripts/dist deb`.
    pub async fn boot(count: usize) -> Self {
        let mut testbed = Testbed::new(Underlay::V4).await;
        for _ in 0..=count {
            testbed.add_host().await;
        }
        let router = testbed.hosts[count].address().to_string();
        let mut machines = Self { systems: (0..count).map(|_| None).collect(), testbed };
        for machine in 0..count {
            machines.testbed.hosts[machine].run("ip", &["route", "add", "default", "via", &router]);
            machines.power_on(machine).await;
            machines.sh(machine, IMAGE).done();
        }
        machines
    }

    /// The directory of the packages that `scripts/dist` built. Every machine can read it.
    pub fn packages() -> PathBuf {
        built("dist", "WEFT_PROFILE=dev scripts/dist deb")
    }

    /// Boots a machine that is off, and waits for its engine.
    pub async fn power_on(&mut self, machine: usize) {
        let (host, shared) = (&self.testbed.hosts[machine], [Self::packages(), CACHE.into()]);
        self.systems[machine] = Some(Systemd::boot_release(host, &root_of("28"), &shared));
        let is_up = async || (self.sh(machine, "docker version").code == 0).then_some(());
        eventually(&format!("the engine of {} responds", host.name), is_up).await;
    }

    /// Cuts a machine's power. Only its disk survives.
    pub fn power_off(&mut self, machine: usize) {
        self.systems[machine] = None;
        let script = format!("uplink={UPLINK}\n{CLEAR_NETWORK}");
        self.testbed.hosts[machine].run("bash", &["-c", &script]);
    }

    /// Runs a bash script as root in `/root`. It stops at the first command that fails.
    ///
    /// # Panics
    /// The machine is off.
    pub fn sh(&self, machine: usize, script: &str) -> Ran {
        let system = self.systems[machine].as_ref().expect("a machine that is on");
        let environment = ["env", "-i", "--chdir=/root", "HOME=/root", "PATH=/usr/sbin:/usr/bin"];
        system.run(&[&environment[..], &["bash", "-eo", "pipefail", "-c", script]].concat())
    }

    /// Copies a file in `/root` to another machine.
    ///
    /// # Panics
    /// The file does not exist.
    pub fn copy(&self, file: &str, from: usize, to: usize) {
        let path = |machine: usize| {
            self.systems[machine].as_ref().expect("a machine that is on").path("root").join(file)
        };
        std::fs::copy(path(from), path(to)).expect("a file");
    }

    /// An HTTP client on the LAN.
    pub fn client(&self) -> Caller {
        Caller::inside(&self.testbed.hosts[self.systems.len()].namespace)
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        let running = (0..self.systems.len()).filter(|machine| self.systems[*machine].is_some());
        for machine in running.filter(|_| std::thread::panicking()) {
            let state = "set +e; docker ps -a; weft doctor | grep -v ^ok; weft events | tail -n 15";
            eprintln!("h{}:\n{}", machine + 1, self.sh(machine, state).stdout);
        }
    }
}
