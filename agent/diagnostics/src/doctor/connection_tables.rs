//! The check of the eBPF programs' tables of TCP connections.

use std::time::Instant;

use weft_api::control::{Check, ContainerResource};
use weft_datapath::executor::{Eviction, TableKind};

use super::{RECENT, short};

/// Names the container that filled a table, if it did so recently.
pub fn eviction<'a>(
    (table, eviction): (TableKind, Eviction),
    mut containers: impl Iterator<Item = &'a ContainerResource>,
    now: Instant,
) -> Option<Check> {
    let Eviction { at, network, address, held, evicted } = eviction;
    let ago = Some(now.saturating_duration_since(at)).filter(|ago| *ago < RECENT)?;
    let (check, purpose) = match table {
        TableKind::Services => ("services", "services"),
        TableKind::Policies => ("policy", "policies"),
        TableKind::ReturnPath => ("host-access", "exposed networks and published services"),
    };
    let user = containers
        .find(|one| Some(one.network_id) == network && one.addresses.contains(&address))
        .map_or_else(
            || address.to_string(),
            |one| format!("container `{}` in `{}` ({address})", one.name, one.network),
        );
    let detail = format!(
        "the connection table for {purpose} was nearly full {} ago: {user} had {held} TCP \
         connections, of which {evicted} were evicted",
        short(ago)
    );
    let hint = "check that container for leaked connections, or raise `max_connections`";
    Some(Check::warn(check, detail, hint))
}
