//! Checks for local endpoints.

use std::collections::BTreeMap;

use weft_api::control::{
    AddedAddress, Check, EndpointResource, EndpointState, Reach, ServiceResource,
};

/// Reports endpoints whose namespace no longer exists.
pub fn endpoints(endpoints: &[EndpointResource]) -> Vec<Check> {
    let stale = endpoints.iter().filter(|endpoint| endpoint.state == EndpointState::Stale);
    stale
        .map(|endpoint| {
            Check::warn(
                format!("endpoint {}", endpoint.called()),
                "the namespace it was in is gone; its addresses stay its",
                format!("`weft detach {}` gives them back", endpoint.id),
            )
        })
        .collect()
}

/// Checks that DNS is served in each endpoint's sandbox.
pub fn lookups(sandboxes: &BTreeMap<String, Option<String>>, ended: Option<&str>) -> Check {
    let name = "lookups";
    let hint = "containers find each other by address until then; the agent tries again by itself";
    if let Some(reason) = ended {
        return Check::warn(name, format!("the resolver does not run: {reason}"), hint);
    }
    let faults = || sandboxes.iter().filter_map(|(path, error)| Some((path, error.as_ref()?)));
    match faults().next() {
        Some((path, error)) => {
            let count = faults().count();
            let detail =
                format!("not answered in {count} of {}: `{path}`: {error}", sandboxes.len());
            Check::warn(name, detail, hint)
        }
        None => Check::ok(name, format!("answered in {} places", sandboxes.len())),
    }
}

/// Reports sandboxes that cannot reach services. `faults` maps their paths to the errors.
pub fn services(faults: &BTreeMap<String, String>) -> Option<Check> {
    let (path, error) = faults.first_key_value()?;
    let detail = format!("not reached from {} places: `{path}`: {error}", faults.len());
    let hint = "the kernel needs nftables with `numgen` and `nat` (modules nft_numgen, nft_nat)";
    Some(Check::warn("services", detail, hint))
}

/// Reports services without a healthy backend.
pub fn unserved(all: &[ServiceResource]) -> Option<Check> {
    let ServiceResource { name, network, .. } = all.first()?;
    let more =
        if all.len() > 1 { format!(", and of {} more", all.len() - 1) } else { String::new() };
    let detail = format!("no container takes the connections of `{name}` in `{network}`{more}");
    let hint = "start one of that name that listens on its port; `weft service ls` lists them";
    Some(Check::warn("services", detail, hint))
}

/// Reports addresses that were added inside an endpoint's container.
pub fn added_addresses(endpoint: &str, added: &[AddedAddress]) -> Vec<Check> {
    let name = || format!("endpoint {endpoint}");
    let check = |reach: Reach| {
        let such = added.iter().filter(|one| one.reach == reach);
        let such: Vec<String> = such.map(|one| one.address.to_string()).collect();
        let said = format!("{} was added inside: {}", such.join(", "), reached_by(reach));
        (!such.is_empty()).then_some(match reach {
            Reach::AllHosts => Check::ok(name(), said),
            Reach::ThisHost => Check::warn(
                name(),
                said,
                "give a container the address with `--ip`; addresses that move by themselves need \
                 a network that is made with `--floating`",
            ),
            Reach::Nobody => Check::warn(
                name(),
                said,
                "take it off, or take one that the network gives to nobody: outside of its \
                 `--ip-range`",
            ),
        })
    };
    [Reach::Nobody, Reach::ThisHost, Reach::AllHosts].into_iter().filter_map(check).collect()
}

/// Describes from where an added address is reachable.
pub const fn reached_by(reach: Reach) -> &'static str {
    match reach {
        Reach::AllHosts => "endpoints of all hosts reach it",
        Reach::ThisHost => "only endpoints of this host reach it",
        Reach::Nobody => "it was given to somebody else, who keeps it",
    }
}
