//! Released names of renamed items. Each is re-exported at its released path.

pub use crate::ReturnReason as Fate;
