//! Infers the purpose of an address request, which the engine does not state.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_api::Mac;
use weft_api::control::AgentError;
use weft_api::ipam::{ALLOC_SERIAL_PREFIX, GATEWAY, REQUEST_ADDRESS_TYPE};

use super::pool_id::AddressSpace;
use crate::control::Answer;
use crate::drivers::ipam_driver::MAC_ADDRESS;

/// The purpose of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The network's gateway.
    Gateway,
    /// An endpoint on this node.
    Endpoint(Option<Mac>),
    /// A Swarm task or virtual IP, on any node.
    Swarm,
    /// An auxiliary address reserved by the user.
    Auxiliary,
}

/// Infers what an address is requested for (a gateway, an endpoint, an auxiliary address or the
/// Swarm) from the address space, the options, and whether the request specifies an address.
pub(super) fn infer(
    space: AddressSpace,
    options: &BTreeMap<String, String>,
    address: Option<IpAddr>,
) -> Answer<Purpose> {
    if options.get(REQUEST_ADDRESS_TYPE).is_some_and(|kind| kind == GATEWAY) {
        return Ok(Purpose::Gateway);
    }
    if let Some(text) = options.get(MAC_ADDRESS).filter(|text| !text.is_empty()) {
        let mac: Mac = text
            .parse()
            .map_err(|_| AgentError::invalid(format!("`{text}` is not a valid MAC address")))?;
        return Ok(Purpose::Endpoint(Some(mac)));
    }
    Ok(match (space, address) {
        (AddressSpace::Global, _) => Purpose::Swarm,
        (AddressSpace::Local, Some(_)) => Purpose::Auxiliary,
        // Docker includes the MAC address in an endpoint's request, because this driver asks for
        // it. Other clients may omit it, so treat this request as an endpoint's too.
        (AddressSpace::Local, None) => Purpose::Endpoint(None),
    })
}

/// Returns whether to allocate sequentially after the last address, as a Swarm leader requests.
pub(super) fn is_serial(options: &BTreeMap<String, String>) -> bool {
    options.get(ALLOC_SERIAL_PREFIX).is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn each_recorded_form_has_one_purpose() {
        use AddressSpace::{Global, Local};
        let mac: Mac = "02:42:1c:32:34:28".parse().unwrap();
        let gateway = (REQUEST_ADDRESS_TYPE, GATEWAY);
        let serial = (ALLOC_SERIAL_PREFIX, "true");
        let with_mac = (MAC_ADDRESS, "02:42:1c:32:34:28");
        let named = Some(IpAddr::from([10, 1, 0, 2]));
        let table = [
            (Local, vec![gateway], None, Purpose::Gateway),
            (Global, vec![gateway, serial, ("io", "1")], named, Purpose::Gateway),
            (Local, vec![with_mac], named, Purpose::Endpoint(Some(mac))),
            (Local, vec![with_mac], None, Purpose::Endpoint(Some(mac))),
            (Local, vec![], named, Purpose::Auxiliary),
            (Local, vec![], None, Purpose::Endpoint(None)),
            (Global, vec![serial, ("io", "1")], None, Purpose::Swarm),
            (Global, vec![serial], named, Purpose::Swarm),
        ];
        for (space, options, address, purpose) in table {
            let options = options.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
            assert_eq!(infer(space, &options, address).unwrap(), purpose, "{options:?}");
        }
    }

    #[test]
    fn a_malformed_mac_is_refused() {
        let options = BTreeMap::from([(MAC_ADDRESS.to_owned(), "02:42".to_owned())]);
        assert!(infer(AddressSpace::Local, &options, None).is_err());
    }
}
