//! Earlier releases of Weft, which `scripts/released` builds from this repository's history.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{Testbed, Underlay, weft_binary};

/// An earlier release. Its first use on a machine builds it, which takes minutes, so get its paths
/// before you start anything that expires.
///
/// `make test` may use no release, and `make ci` only [`Release::Last`]. A test of an older release
/// belongs in a module `tier_long`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// The last release in the changelog, or the version or commit in `WEFT_RELEASE`.
    Last,
    /// For tests of what this version left on a host. It cannot share a cluster with this build.
    V0_2_0,
    /// For tests of what this version left on a host. It cannot share a cluster with this build.
    V0_3_0,
    /// For tests of what only this version lacks or does.
    V0_4_0,
    /// For tests of what only this version lacks or does.
    V0_5_0,
    /// The newest release that this build refuses as a peer.
    Refused,
}

impl Release {
    /// Returns the release's statically linked `weft`. Its systemd unit is in the same directory.
    ///
    /// # Panics
    /// The release cannot be built, or the running tier must not use it.
    pub fn binary(self) -> PathBuf {
        self.part("agent").join("weft")
    }

    /// Returns a directory with the release's `weft.deb` and its managed plugin, `plugin`.
    ///
    /// # Panics
    /// The release cannot be built, or the running tier must not use it.
    pub fn packages(self) -> PathBuf {
        self.part("packages")
    }

    /// Returns the release's RPM package.
    ///
    /// # Panics
    /// The release cannot be built, or the running tier must not use it.
    pub fn rpm(self) -> PathBuf {
        self.part("rpm").join("weft.rpm")
    }

    fn part(self, part: &str) -> PathBuf {
        let name = match self {
            Self::Last => std::env::var("WEFT_RELEASE").unwrap_or_else(|_| "last".to_owned()),
            Self::V0_2_0 => "0.2.0".to_owned(),
            Self::V0_3_0 => "0.3.0".to_owned(),
            Self::V0_4_0 => "0.4.0".to_owned(),
            Self::V0_5_0 | Self::Refused => "0.5.0".to_owned(),
        };
        let mut script =
            Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/released"));
        let output = script.args([&name, part]).stderr(Stdio::inherit()).output();
        let output = output.expect("`scripts/released` starts");
        assert!(output.status.success(), "`scripts/released {name} {part}` failed");
        String::from_utf8(output.stdout).expect("a path").trim_end().into()
    }
}

impl Testbed {
    /// Creates a converged cluster on IPv4 whose hosts have only ever run the last release.
    pub async fn cluster_of_last_release(hosts: usize) -> Self {
        Self::cluster_of(Release::Last, hosts).await
    }

    /// Replaces one host's agent with `program`, and waits until the cluster has converged.
    pub async fn replace_agent(&mut self, host: usize, program: &Path) {
        self.hosts[host].stop();
        self.hosts[host].install(program);
        self.hosts[host].start(&[]);
        self.settled().await;
    }

    /// Creates a converged cluster on IPv4 whose hosts have only ever run `release`.
    pub async fn cluster_of(release: Release, hosts: usize) -> Self {
        let program = release.binary();
        let mut testbed = Self::new(Underlay::V4).await;
        for _ in 0..hosts {
            let host = testbed.add_host().await;
            testbed.hosts[host].install(&program);
        }
        testbed.found(&[]).await;
        testbed
    }

    /// Upgrades the running agents of `release` to this build, one after the other. If the two
    /// cannot share a cluster, all agents stop before the first upgraded one starts.
    pub async fn upgrade_from(&mut self, release: Release) {
        let running = (0..self.hosts.len()).filter(|host| self.hosts[*host].runs());
        let running: Vec<usize> = running.collect();
        let group_size = match release {
            Release::Last | Release::Refused | Release::V0_5_0 | Release::V0_4_0 => 1,
            Release::V0_2_0 | Release::V0_3_0 => running.len(),
        };
        for group in running.chunks(group_size) {
            for &host in group {
                self.hosts[host].stop();
            }
            for &host in group {
                self.hosts[host].install(&weft_binary());
                self.hosts[host].start(&[]);
            }
            self.settled().await;
        }
    }
}
