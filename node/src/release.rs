//! The releases that cannot share a cluster with this one (ADR 85). No other module tests a
//! release.

use weft_networkdb::{FIRST_RENEWAL, Markers, Member};

use crate::boot::lacks_marker;
use crate::records::Extension;
use crate::state::State;

/// The releases that cannot share a cluster with this one, for messages.
pub const UNSUPPORTED: &str = "Weft 0.5.0 or earlier";
/// The way from an unsupported release to this one, for messages.
pub const UPGRADE_PATH: &str = "one release at a time, and install 0.6.0 first";
/// The refusal is text, because the refused releases can only print it.
pub(crate) const REFUSAL: &str = "Weft 0.5.0 or earlier cannot share a cluster with 0.7.0 or \
    later; upgrade the older node one release at a time, and install 0.6.0 first";

/// Returns whether a running node's release is unsupported.
pub const fn is_unsupported(peer: Markers) -> bool {
    peer.renewal < FIRST_RENEWAL
}

/// Returns whether a peer last ran an unsupported release. Such a peer is never live, although its
/// agent may be running.
pub fn is_unsupported_member(state: &State, member: &Member) -> bool {
    let has_old_record = match state.records.tunnel(member.id) {
        Some(record) => record.extension.is_none(),
        None => lacks_marker(member.boot.nonce),
    };
    member.id != state.id()
        && !member.state.is_live()
        && !member.state.is_gone()
        && (has_old_record || state.release_refusal(member.id).is_some())
}

/// Lists the peers that last ran an unsupported release.
pub fn unsupported_members(state: &State) -> impl Iterator<Item = &Member> {
    state.members().filter(|member| is_unsupported_member(state, member))
}

/// Returns whether an earlier release, which admits the unsupported ones, ran this node last.
pub fn is_being_upgraded(state: &State) -> bool {
    state.records.extension(state.id()).and_then(|it| it.release) < Some(Extension::RELEASE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_names_the_releases_and_the_upgrade_path() {
        assert!(REFUSAL.starts_with(UNSUPPORTED) && REFUSAL.ends_with(UPGRADE_PATH));
    }
}
