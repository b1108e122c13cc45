//! Earlier releases of Weft, which `scripts/released` builds from this repository's history.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{Testbed, Underlay};

/// An earlier release. Its first use on a machine builds it, which takes minutes, so get its paths
/// before you start anything that expires.
///
/// `make test` may use no release, and `make ci` only [`Release::Last`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// The last release in the changelog, or the version or commit in `WEFT_RELEASE`.
    Last,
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
            Self::Refused => "0.5.0".to_owned(),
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
        let program = Release::Last.binary();
        let mut testbed = Self::new(Underlay::V4).await;
        for _ in 0..hosts {
            let host = testbed.add_host().await;
            testbed.hosts[host].install(&program);
        }
        testbed.found(&[]).await;
        testbed
    }
}
