//! Aliases that keep the names from earlier releases working for items that were renamed. Each is
//! re-exported at its original path.

pub use crate::ReturnReason as Fate;
