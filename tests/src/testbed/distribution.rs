//! Selects a host's programs, and so its Docker engine: the machine's or another release's.

use std::path::{Path, PathBuf};

use super::world::Entrance;

/// Environment variable with the major version of the engine under test, one of [`MADE`]. The
/// default is the machine's engine.
const UNDER_TEST: &str = "WEFT_TEST_ENGINE";
/// The engines that `scripts/engines` installs, oldest first.
const MADE: [&str; 2] = ["26", "28"];
/// The directory in which `scripts/engines` installs the engines.
const ROOTS: &str = "/var/cache/weft/engines";
const INSTALL: &str = include_str!("distribution/install.sh");

/// The programs that a host runs. The host's disk and other state are separate.
#[derive(Debug, Clone)]
pub struct Distribution {
    root: Option<PathBuf>,
}

impl Distribution {
    /// The machine's own programs.
    pub fn of_machine() -> Self {
        Self { root: None }
    }

    /// The distribution of the engine under test.
    ///
    /// # Panics
    /// The distribution is not installed.
    pub fn under_test() -> Self {
        under_test().map_or_else(Self::of_machine, |number| Self::made(MADE[number]))
    }

    /// Returns the distributions to upgrade through, from the machine's engine to the engine under
    /// test. The list always includes at least one upgrade.
    ///
    /// # Panics
    /// A distribution is not installed.
    pub fn up_to_the_one_under_test() -> Vec<Self> {
        let made = &MADE[..=under_test().unwrap_or(0)];
        let made = made.iter().map(|version| Self::made(version));
        [Self::of_machine()].into_iter().chain(made).collect()
    }

    fn made(version: &str) -> Self {
        Self { root: Some(root_of(version)) }
    }

    /// Installs the programs on a host. Processes started there from now on use them.
    pub(super) fn install(&self, entrance: Entrance) {
        if let Some(root) = &self.root {
            entrance.run_script(INSTALL, &[root.as_os_str()]);
        }
    }
}

/// The index in [`MADE`] of the engine under test, or `None` for the machine's engine.
fn under_test() -> Option<usize> {
    let version = std::env::var(UNDER_TEST).ok().filter(|version| !version.is_empty())?;
    let found = MADE.iter().position(|made| *made == version);
    Some(found.unwrap_or_else(|| panic!("{UNDER_TEST}={version} is none of {MADE:?}")))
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
