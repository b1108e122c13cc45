//! Asks all nodes whether they support exposed networks and published ports.

use futures_util::StreamExt;
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::access::PortMapping;
use weft_api::control::{ControlError, ErrorKind};

use super::Diagnostics;
use super::peer_client::Timeouts;
use crate::control::Answer;

/// A node loads its eBPF programs for the check.
const TIMEOUTS: Timeouts = Timeouts::from_millis(3000, 14_000);
const CONCURRENT_CALLS: usize = 64;
const NODES_LISTED_MAX: usize = 5;

impl Diagnostics {
    /// Checks that every live node has the return path, and can open these ports.
    pub(crate) async fn check_access_on_members(&self, ports: Vec<PortMapping>) -> Answer<()> {
        let members = self.controller.node(|node, _| {
            let live = node.db().members().filter(|member| member.state.is_live());
            live.map(|member| (member.id, node.member_name(member.id))).collect::<Vec<_>>()
        });
        let ports = &ports;
        let calls = futures_util::stream::iter(members.await?).map(|(id, name)| async move {
            let checked = self.call::<()>(id, TIMEOUTS, Call::CheckAccess(ports.clone())).await;
            checked.err().map(|error| (name, error))
        });
        let outcomes: Vec<_> = calls.buffered(CONCURRENT_CALLS).collect().await;
        let mut failures: Vec<_> = outcomes.into_iter().flatten().collect();
        failures.sort_by(|one, other| one.0.cmp(&other.0));
        let Some((_, first)) = failures.first() else { return Ok(()) };
        let hint = match &first.hint {
            None if first.kind == ErrorKind::Timeout => {
                "upgrade that node, or try again once `weft members` lists it as failed".to_owned()
            }
            hint => hint.clone().unwrap_or_else(|| "run `weft doctor` on that node".to_owned()),
        };
        let listed = failures.iter().take(NODES_LISTED_MAX);
        let mut listed: Vec<_> =
            listed.map(|(name, error)| format!("node `{name}`: {error}")).collect();
        let more = failures.len() - listed.len();
        listed.extend((more > 0).then(|| format!("and {more} more nodes")));
        Err(ControlError::new(first.kind, listed.join("; ")).with_hint(hint))
    }
}
