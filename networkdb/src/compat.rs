//! Released names of renamed items. Each is re-exported at its released path.

pub use crate::DurationHistogram as Times;

pub(crate) mod message {
    pub use crate::sync::message::ReplyMode as Wish;
}
