//! Deprecated methods of released types.

use super::{DEFAULT_NAME, Name};

impl Name {
    /// Returns the default test cluster name followed by the process id.
    #[deprecated(note = "choose a name with `Name::new`")]
    pub fn of_this_process() -> Self {
        Self::new(&format!("{DEFAULT_NAME}-{}", std::process::id())).expect("a valid lab name")
    }
}
