//! Complete Debian hosts with systemd, apt and a Docker Engine, on which a guide's commands work.

mod runtimes;

use std::path::PathBuf;

use super::caller::Caller;
use super::distribution::root_of;
use super::ground::UPLINK;
use super::program::{Ran, built, weft_binary};
use super::{Host, Systemd, Testbed, Underlay, eventually};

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
    /// The root directory of the Debian release, and the directories that the machines can read.
    release: PathBuf,
    shared: Vec<PathBuf>,
    /// The testbed, with one host for each machine and a last host for the client.
    pub testbed: Testbed,
}

impl Machines {
    /// Boots new machines, each with engine 28 and the image `busybox`.
    ///
    /// # Panics
    /// Without root, or without the results of `scripts/engines 28` and `scripts/dist deb`.
    pub async fn boot(count: usize) -> Self {
        Self::boot_release(count, root_of("28"), vec![Self::packages(), CACHE.into()]).await
    }

    /// As [`Self::boot`], on all hosts of an [`Internet`](super::Internet). There is no client.
    pub async fn boot_on(testbed: Testbed) -> Self {
        let (count, shared) = (testbed.hosts.len(), vec![Self::packages(), CACHE.into()]);
        Self::boot_first(testbed, count, root_of("28"), shared).await
    }

    /// Boots machines of the Debian release that has this engine version. The binary under test and
    /// its unit are installed, but not started.
    ///
    /// # Panics
    /// Without root, or without the result of `scripts/engines`.
    pub async fn boot_with_agents(count: usize, engine: &str) -> Self {
        let machines = Self::boot_release(count, root_of(engine), vec![CACHE.into()]).await;
        let dist = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../dist"));
        for system in machines.systems.iter().flatten() {
            std::fs::create_dir(system.path("etc/weft")).expect("a directory");
            for (from, to) in [
                (weft_binary(), "usr/bin/weft"),
                (dist.join("weft.service"), "etc/systemd/system/weft.service"),
                (dist.join("weft.defaults.toml"), "etc/weft/weft.toml"),
            ] {
                std::fs::copy(from, system.path(to)).expect("a file");
            }
            system.run(&["ln", "-s", "/usr/bin/weft", "/usr/local/bin"]).done();
        }
        machines
    }

    async fn boot_release(count: usize, release: PathBuf, shared: Vec<PathBuf>) -> Self {
        let mut testbed = Testbed::new(Underlay::V4).await;
        for _ in 0..=count {
            testbed.add_host().await;
        }
        let router = testbed.hosts[count].address().to_string();
        for host in &testbed.hosts[..count] {
            host.run("ip", &["route", "add", "default", "via", &router]);
        }
        Self::boot_first(testbed, count, release, shared).await
    }

    async fn boot_first(
        testbed: Testbed,
        count: usize,
        release: PathBuf,
        shared: Vec<PathBuf>,
    ) -> Self {
        let systems = (0..count).map(|_| None).collect();
        let mut machines = Self { systems, release, shared, testbed };
        for machine in 0..count {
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
        let host = &self.testbed.hosts[machine];
        // A new namespace inherits this setting, but a stock host boots without forwarding.
        host.run("sysctl", &["-qw", "net.ipv4.ip_forward=0"]);
        let what = format!("the engine of {} responds", host.name);
        self.start(machine);
        let is_up = async || (self.sh(machine, "docker version").code == 0).then_some(());
        eventually(&what, is_up).await;
    }

    /// Boots a machine that is off, with its network as it is. Its units may still be starting.
    pub fn start(&mut self, machine: usize) {
        let host = &self.testbed.hosts[machine];
        self.systems[machine] = Some(Systemd::boot_release(host, &self.release, &self.shared));
    }

    /// Cuts a machine's power. Only its disk survives.
    pub fn power_off(&mut self, machine: usize) {
        self.systems[machine] = None;
        self.testbed.hosts[machine].clear_network();
    }

    /// Runs a bash script as root in `/root`. It stops at the first command that fails.
    ///
    /// # Panics
    /// The machine is off.
    pub fn sh(&self, machine: usize, script: &str) -> Ran {
        self.systems[machine].as_ref().expect("a machine that is on").sh(script)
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

impl Host {
    /// Removes all kernel network state but the uplink, as a reboot does.
    pub fn clear_network(&self) {
        self.run("bash", &["-c", &format!("uplink={UPLINK}\n{CLEAR_NETWORK}")]);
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
