//! Logs membership changes with member names.

use weft_networkdb::MemberEvent;

use super::Core;

impl Core {
    /// Logs a membership change.
    pub(super) fn log_member(&self, event: &MemberEvent) {
        let (member, state) = match event {
            MemberEvent::Up(member) => (member.id, "alive"),
            MemberEvent::Renamed(member) => (member.id, "renamed"),
            MemberEvent::Failed(id) => (*id, "failed"),
            MemberEvent::Left(id) => (*id, "left"),
            MemberEvent::Forgotten(id) => (*id, "forgotten"),
        };
        let name = self.node.as_ref().map_or_else(|| member.short(), |n| n.member_name(member));
        tracing::info!(member = name, id = member.short(), state, "member changed");
    }

    /// Formats member names for a log line.
    pub(super) fn names(&self, members: &[weft_api::NodeId]) -> String {
        let name = |id: &weft_api::NodeId| {
            self.node.as_ref().map_or_else(|| id.short(), |node| node.member_name(*id))
        };
        members.iter().map(name).collect::<Vec<_>>().join(", ")
    }
}
