//! Aliases that keep the released names of renamed items working. Each alias is re-exported at its
//! released path.

pub use crate::DurationHistogram as Times;

pub(crate) mod message {
    pub use crate::sync::message::ReplyMode as Wish;
}
