//! Encrypts running networks (ADR 99).
//!
//! A permanent record under a network's name makes each node give that network the encrypted
//! driver. A `command` writes the record once all members are prepared, and succeeds once each
//! `member` has found no plaintext device in its kernel.

mod command;
mod member;
mod messages;
mod records;

pub(crate) use self::command::Commands;
pub use self::command::{COMMAND_TIMEOUT, CommandId, Failure, Outcome, StartError};
pub(crate) use self::member::Member;
pub use self::member::{Inspection, Task};
pub(crate) use self::messages::Message;
pub use self::messages::{Obstacle, Scope, Step};
pub(crate) use self::records::is_violated_by;
pub use self::records::{
    decline, is_declined, is_default, is_required, required_names, unfinished,
};

/// The meaning of the unencrypted driver in a request for a new network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plaintext {
    /// The user has disabled encryption. Only the record of the network's name overrides that.
    Requested,
    /// The request does not mention encryption.
    UnlessDefault,
}
