//! Selects a host's programs, and so its Docker engine: the machine's or another release's.

use std::path::{Path, PathBuf};

use super::world::Entrance;

/// Environment variable that selects the engine under test: one of [`MADE`], or the absolute path
/// of a directory with engine binaries. The default is the machine's engine.
const UNDER_TEST: &str = "WEFT_TEST_ENGINE";
/// Environment variable with the firewall backend of the engine under test.
const FIREWALL: &str = "WEFT_TEST_FIREWALL";
/// Without the feature, Engine 29.7 with the nftables backend refuses to join a Swarm.
const NFTABLES: [&str; 2] = ["--firewall-backend=nftables", "--feature=swarm-nftables=true"];
/// The engines that `scripts/engines` installs, oldest first.
const MADE: [&str; 2] = ["26", "28"];
/// The directory in which `scripts/engines` installs the engines.
const ROOTS: &str = "/var/cache/weft/engines";
const INSTALL: &str = include_str!("distribution/install.sh");

/// The programs that a host runs. The host's disk and other state are separate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Distribution {
    root: Option<PathBuf>,
    /// A directory of programs that take precedence over those in `root`.
    binaries: Option<PathBuf>,
}

impl Distribution {
    /// The machine's own programs.
    pub fn of_machine() -> Self {
        Self { root: None, binaries: None }
    }

    /// The distribution of the engine under test.
    ///
    /// # Panics
    /// The distribution is not installed.
    pub fn under_test() -> Self {
        match std::env::var(UNDER_TEST).unwrap_or_default().as_str() {
            "" => Self::of_machine(),
            version if MADE.contains(&version) => Self::made(version),
            directory => {
                assert!(
                    directory.starts_with('/') && Path::new(directory).join("dockerd").is_file(),
                    "{UNDER_TEST}={directory} is neither one of {MADE:?} nor the absolute path of \
                     a directory that contains `dockerd`"
                );
                Self { binaries: Some(directory.into()), ..Self::made(MADE[MADE.len() - 1]) }
            }
        }
    }

    /// Returns the distributions to upgrade through, from the machine's engine to the engine under
    /// test. The list always includes at least one upgrade.
    ///
    /// # Panics
    /// A distribution is not installed.
    pub fn up_to_the_one_under_test() -> Vec<Self> {
        let last = Self::under_test();
        let last = if last.root.is_some() { last } else { Self::made(MADE[0]) };
        let earlier = MADE.into_iter().map(Self::made).take_while(|made| *made != last);
        [Self::of_machine()].into_iter().chain(earlier).chain([last.clone()]).collect()
    }

    fn made(version: &str) -> Self {
        Self { root: Some(root_of(version)), binaries: None }
    }

    /// Installs the programs on a host. Processes started there from now on use them.
    pub(super) fn install(&self, entrance: Entrance) {
        if let Some(root) = &self.root {
            let binaries = self.binaries.clone().unwrap_or_default();
            entrance.run_script(INSTALL, &[root.as_os_str(), binaries.as_os_str()]);
        }
    }

    /// The engine flags for a test of Docker's iptables rules, whichever backend is under test.
    pub fn iptables_flags() -> &'static [&'static str] {
        if uses_nftables() { &["--firewall-backend=iptables"] } else { &[] }
    }

    /// The flags that select the firewall backend. The older engines of an upgrade get none.
    pub(super) fn firewall_flags(&self) -> &'static [&'static str] {
        if uses_nftables() && *self == Self::under_test() { &NFTABLES } else { &[] }
    }
}

fn uses_nftables() -> bool {
    match std::env::var(FIREWALL).unwrap_or_default().as_str() {
        "" | "iptables" => false,
        "nftables" => true,
        other => panic!("{FIREWALL}={other} is neither `iptables` nor `nftables`"),
    }
}

/// Sets IP forwarding as on a freshly booted host, instead of inheriting the machine's setting.
///
/// The engine sets the `FORWARD` policy to `DROP` only if forwarding was off. With the nftables
/// backend, the engine requires the administrator to enable forwarding.
pub(super) fn reset_forwarding(entrance: Entrance) {
    let script = r#"tee /proc/sys/net/ipv{4,6}/conf/{all,default}/forwarding <<<"$1" >/dev/null"#;
    let value = if uses_nftables() { "1" } else { "0" };
    entrance.run_script(script, &[value.as_ref()]);
}

/// The root directory of the Debian release that has this engine version.
pub(super) fn root_of(version: &str) -> PathBuf {
    let root = Path::new(ROOTS).join(version);
    assert!(
        root.is_dir(),
        "`{}` is missing: make it with `scripts/engines {version}` first",
        root.display()
    );
    root
}
