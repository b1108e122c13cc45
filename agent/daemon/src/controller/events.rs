//! Records this node's events in the journal.

use weft_api::control::EventKind;
use weft_networkdb::MemberEvent;
use weft_node::endpoints::Endpoint;

use super::Controller;

impl Controller {
    pub(crate) fn note_endpoint(&self, endpoint: &Endpoint, text: &str) {
        let network = Some(endpoint.network_name.as_str());
        self.settings.journal.note(EventKind::Endpoint, network, &endpoint.called(), text);
    }

    pub(crate) fn note_network(&self, name: &str, text: &str) {
        self.settings.journal.note(EventKind::Network, Some(name), name, text);
    }

    pub(super) async fn note_member(&self, event: &MemberEvent) {
        let (member, text) = match event {
            MemberEvent::Up(member) => (member.id, "is there"),
            MemberEvent::Renamed(member) => (member.id, "has this name now"),
            MemberEvent::Failed(id) => (*id, "does not answer"),
            MemberEvent::Left(id) => (*id, "left the cluster"),
            MemberEvent::Forgotten(id) => (*id, "was forgotten"),
        };
        let name = self.node(move |node, _| node.member_name(member)).await;
        let name = name.unwrap_or_else(|_| member.short());
        self.settings.journal.note(EventKind::Member, None, &name, text);
    }
}
