//! Maps, sets and a sort that compile to little code.
//!
//! The compiler generates a collection's code again for each element type. [`SortedMap`] and
//! [`SortedSet`] need a fraction of the code of the standard library's B-trees, and have the same
//! iteration order and serialised form (ADR 64). They offer the B-trees' methods that Weft uses.

pub mod map;
mod serialization;
pub mod set;
mod shared;
mod sort;
#[cfg(test)]
mod tests;

pub use map::SortedMap;
pub use set::SortedSet;
pub use shared::Shared;
pub use sort::SharedSort;
