//! Records this node's events in the journal.

use weft_agent_client::views::{Severity, Topic};
use weft_networkdb::MemberEvent;
use weft_node::endpoints::Endpoint;

use super::Controller;

impl Controller {
    pub(crate) fn note_endpoint(&self, severity: Severity, endpoint: &Endpoint, text: &str) {
        let (class, network) = ((severity, Topic::Endpoint), Some(endpoint.network_name.as_str()));
        self.settings.journal.record(class, network, &endpoint.called(), text);
    }

    /// Returns whether the Docker Engine has yet to report the name of an endpoint's container.
    ///
    /// The endpoint's join event is recorded only when that name arrives, because users would not
    /// recognise the endpoint's own name.
    pub(super) fn awaits_name(&self, endpoint: &Endpoint) -> bool {
        endpoint.engine.is_some()
            && endpoint.hostnames().is_empty()
            && !self.dns.containers().is_unreadable
    }

    pub(super) fn note_join(&self, endpoint: &Endpoint) {
        let at: Vec<_> = endpoint.addresses().map(|address| address.ip().to_string()).collect();
        self.note_endpoint(Severity::Info, endpoint, &format!("joined at {}", at.join(", ")));
    }

    pub(crate) fn note_network(&self, name: &str, text: &str) {
        self.settings.journal.record((Severity::Info, Topic::Network), Some(name), name, text);
    }

    pub(super) async fn note_member(&self, event: &MemberEvent) {
        let (member, severity, text) = match event {
            MemberEvent::Up(member) => (member.id, Severity::Info, "is reachable"),
            MemberEvent::Renamed(member) => {
                (member.id, Severity::Info, "is the new name of a node that was renamed")
            }
            MemberEvent::Failed(id) => (*id, Severity::Error, "is unreachable"),
            MemberEvent::Left(id) => (*id, Severity::Info, "left the cluster"),
            MemberEvent::Forgotten(id) => (*id, Severity::Info, "was forgotten"),
        };
        let name = self.node(move |node, _| node.member_name(member)).await;
        let name = name.unwrap_or_else(|_| member.short());
        self.settings.journal.record((severity, Topic::Member), None, &name, text);
    }
}
