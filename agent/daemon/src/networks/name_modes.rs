//! Reads and switches the mode of a network's names (ADR 93).

use std::collections::BTreeMap;

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::names::NetworkNames;
use weft_agent_diagnostics::doctor::projects::shared_names;
use weft_api::control::AgentError;
use weft_api::{Definition, NodeId};
use weft_names::NameMode;
use weft_node::State;
use weft_node::projects::mode;
use weft_node::services::single;

use crate::control::{Answer, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::runtime::errors::record_error;
use crate::runtime::journal::Journal;

/// Returns a network's mode, after switching it if `new` is set.
pub(crate) async fn name_mode(
    (core, definitions, journal): (&CoreHandle, &Definitions, &Journal),
    network: NetworkRef,
    new: Option<NameMode>,
) -> Answer<NetworkNames> {
    let definition = definitions.resolve(&network).await?;
    let own = definition.clone();
    let switch = core.write_with(move |state| {
        let is_shared = new == Some(NameMode::Shared);
        let checked = if is_shared { check_sharing(state, (&own, None), None) } else { Ok(()) };
        let writes = new.filter(|_| checked.is_ok()).map(|new| mode::set(state, &own, new));
        (checked.map(|()| mode::of(state, &own)), writes.unwrap_or_default())
    });
    let old = switch.await?.map_err(|error| record_error("the network's mode", &error))??;
    let known = core.state().await?.catalog().network(definition.id);
    let shared = shared_names(&known).into_keys().collect();
    let names = NetworkNames { network: definition.name, mode: new.unwrap_or(old), shared };
    if old != names.mode {
        journal.note_network(&names.network, &format!("now has {} names", names.mode));
    }
    Ok(names)
}

/// Describes a network's mode, if these options select the other one.
pub(crate) async fn contradiction(
    core: &CoreHandle,
    network: &Definition,
    options: &BTreeMap<String, String>,
) -> Answer<Option<String>> {
    let wanted = options.get(NameMode::OPTION).and_then(|it| it.parse::<NameMode>().ok());
    let (Some(wanted), network) = (wanted, network.clone()) else { return Ok(None) };
    let mode = core.read(move |state| mode::of(state, &network)).await?;
    Ok((mode != wanted).then(|| format!("it has {mode} names")))
}

/// Refuses to let all projects share a lower-case name, or with `None` all names, if that would
/// take a service from a host. `running` is a host that is known to run the service.
pub(crate) fn check_sharing(
    state: &State,
    (network, only): (&Definition, Option<&str>),
    running: Option<NodeId>,
) -> Answer<()> {
    let known = state.catalog().network(network.id);
    for service in known.singles().iter().filter(|it| only.is_none_or(|name| name == it.name)) {
        let hosts = single::hosts_in_conflict(state, (network.id, &service.name), running);
        if hosts.is_empty() {
            continue;
        }
        let hosts = abridged(&Vec::from_iter(hosts.iter().map(|it| format!("`{it}`"))));
        let (name, unique, network) = (&service.name, service.unique_name(), &network.name);
        let error = format!(
            "cannot share the name `{name}` in `{network}`: it would be one single service, but \
             its owners and containers are on {hosts}"
        );
        let hint = format!(
            "bring them to one host with `weft service move`, or end a declaration, as with \
             `weft service rm {unique} --network {network}`"
        );
        return Err(AgentError::conflict(error).with_hint(hint));
    }
    Ok(())
}
