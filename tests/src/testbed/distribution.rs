//! Whose programs a host has, and with them which engine: the machine's, or another release's.

use std::path::{Path, PathBuf};

use super::world::Entrance;

/// Names the engine that the tests run against, by its major version: one of [`MADE`]. Without it
/// that is the machine's.
const UNDER_TEST: &str = "WEFT_TEST_ENGINE";
/// The engines that `scripts/engines` makes, the oldest first.
const MADE: [&str; 2] = ["26", "28"];
/// Where it makes them.
const ROOTS: &str = "/var/cache/weft/engines";
const INSTALL: &str = include_str!("distribution/install.sh");

/// The programs of a host. Its disk and all else is its own.
#[derive(Debug, Clone)]
pub struct Distribution {
    root: Option<PathBuf>,
}

impl Distribution {
    /// The machine's own.
    pub fn of_machine() -> Self {
        Self { root: None }
    }

    /// The one whose engine the tests run against.
    ///
    /// # Panics
    /// When it is not there.
    pub fn under_test() -> Self {
        under_test().map_or_else(Self::of_machine, |number| Self::made(MADE[number]))
    }

    /// An upgrade path from the machine's engine to the one under test, with at least one upgrade.
    ///
    /// # Panics
    /// When one is not there.
    pub fn up_to_the_one_under_test() -> Vec<Self> {
        let made = &MADE[..=under_test().unwrap_or(0)];
        let made = made.iter().map(|version| Self::made(version));
        [Self::of_machine()].into_iter().chain(made).collect()
    }

    fn made(version: &str) -> Self {
        let root = Path::new(ROOTS).join(version);
        assert!(
            root.is_dir(),
            "`{}` is missing: make it with `scripts/engines {version}` first",
            root.display()
        );
        Self { root: Some(root) }
    }

    /// Gives them to a host, in whose world they are what is started from now on.
    pub(super) fn install(&self, entrance: Entrance) {
        if let Some(root) = &self.root {
            entrance.run_script(INSTALL, &[root.as_os_str()]);
        }
    }
}

/// The number of the one under test among [`MADE`]; none when it is the machine's.
fn under_test() -> Option<usize> {
    let version = std::env::var(UNDER_TEST).ok().filter(|version| !version.is_empty())?;
    let found = MADE.iter().position(|made| *made == version);
    Some(found.unwrap_or_else(|| panic!("{UNDER_TEST}={version} is none of {MADE:?}")))
}
