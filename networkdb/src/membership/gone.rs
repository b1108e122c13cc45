//! Removed nodes: those that left or were forgotten.

use serde::{Deserialize, Serialize};

use crate::output::MemberState;

/// How a node was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Gone {
    Left,
    Forgotten,
}

impl Gone {
    /// Returns the kind of removal, if the state is one.
    pub(crate) fn of(state: MemberState) -> Option<Self> {
        match state {
            MemberState::Left => Some(Self::Left),
            MemberState::Forgotten => Some(Self::Forgotten),
            MemberState::Alive | MemberState::Suspect | MemberState::Failed => None,
        }
    }
}

impl From<Gone> for MemberState {
    fn from(gone: Gone) -> Self {
        match gone {
            Gone::Left => Self::Left,
            Gone::Forgotten => Self::Forgotten,
        }
    }
}
