//! Removed nodes: those that left or were removed with `weft forget`.

use serde::{Deserialize, Serialize};

use crate::output::MemberState;

/// How a node was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Gone {
    Left,
    Forgotten,
}

impl Gone {
    /// Returns how a member was removed (it left, or by `weft forget`), or `None` if `state` is not
    /// a removed state.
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
