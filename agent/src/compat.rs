//! Public items of earlier releases that the agent no longer uses. Each is re-exported at its
//! original path.

pub(crate) mod exports;
pub mod inventory;

use ipnetwork::IpNetwork;
use weft_api::driver::{Capability, Scope};
use weft_node::{Node, host_routes};

pub use weft_agent_daemon::core::CoreEvent as News;
pub use weft_agent_daemon::runtime::journal::JournalWriter as Scribe;

/// Returns the host routes and DNS server addresses of all nodes that have not left the cluster.
#[deprecated(note = "use `host_routes::of_members`")]
pub fn of_all(node: &Node) -> Vec<IpNetwork> {
    host_routes::of_members(node).into_iter().map(|route| route.to).collect()
}

/// Returns whether a driver's networks use the cluster's tables.
#[deprecated(note = "compare `Capability::data_scope` with `Scope::Global`")]
pub const fn is_global(capability: Capability) -> bool {
    matches!(capability.data_scope, Scope::Global)
}

/// The name under which earlier releases exported [`weft_node::dns_updates`].
pub mod told {
    use weft_names::Told;
    use weft_networkdb::TableEvent;
    use weft_node::{Node, dns_updates};

    /// See [`dns_updates::present`].
    pub fn present(node: &Node) -> Vec<Told> {
        dns_updates::present(node).into_iter().filter_map(|update| update.try_into().ok()).collect()
    }

    /// See [`dns_updates::change`].
    pub fn change(node: &Node, event: &TableEvent) -> Option<Told> {
        dns_updates::change(node, event)?.try_into().ok()
    }
}

/// The agent's last exit reason.
pub mod last_end {
    pub use weft_agent_client::exit_reason::ExitReason as LastEnd;
}

/// The stall detector.
pub mod pulse {
    pub use weft_agent_diagnostics::stall::{Stall as Standstill, StallDetector as Pulse};
}

/// Diagnostic messages between agents.
pub mod word {
    pub use weft_agent_diagnostics::compat::{EventsTold, Word, tell};
    pub use weft_agent_diagnostics::peer_messages::{
        EventFilter as EventsAsked, FarEnd, PathRequest as Question, Reassembler as Pieces,
        Received,
    };
}
