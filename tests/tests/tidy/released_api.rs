//! Uses the public API paths of earlier releases that `scripts/api-check` cannot check: re-exports
//! between crates, and items that only version 0.1.0 had. This file stops compiling when one of
//! them is removed or changed.

#![expect(deprecated, reason = "released programs use deprecated items")]

use std::any::TypeId;

use ipnetwork::IpNetwork;
use serde_json::json;
use weft_agent::controller::inventory::{Endpoint, Inventory, NameTaken};
use weft_agent::node::Node;
#[expect(unused_imports, reason = "the import is the check")]
use weft_agent::{
    controller::inventory::{
        AllocatedBy, AttachedFor, Choice, Claim, Container, EngineEndpoint, Hold, PlacedBy,
        Sandbox, Standing, WayOutBy,
    },
    host_routes::{HostRoute, HostRoutesJoin, Reach, by_host, in_order, of_members, publish},
    tunnels::ends::TunnelEndJoin,
};
use weft_api::driver::{Capability, EventType};
use weft_api::{EndpointId, NetworkId, NodeId, Stamp, control};

const _: [&str; 2] = [weft_agent::ipam_driver::NAME, weft_agent::overlay_driver::NETWORK_TYPE];
const _: fn(&Node) -> Vec<IpNetwork> = weft_agent::host_routes::of_all;
const _: fn(Capability) -> bool = weft_agent::registry::is_global;

#[test]
fn reexported_types_are_the_original_types() {
    fn same<A: 'static, B: 'static>() {
        assert_eq!(TypeId::of::<A>(), TypeId::of::<B>(), "{}", std::any::type_name::<A>());
    }
    same::<weft_agent::control::ControlError, control::ControlError>();
    same::<weft_agent::control::ErrorKind, control::ErrorKind>();
    same::<weft_networkdb::MemberState, control::MemberState>();
    same::<weft_networkdb::Change, EventType>();
    same::<weft_overlay::Event, EventType>();
}

#[test]
fn the_deprecated_lab_name_contains_the_process_id() {
    let name = weft_agent::lab::Name::of_this_process();
    assert_eq!(name.as_str(), format!("weft-lab-{}", std::process::id()));
}

#[test]
fn the_deprecated_inventory_restores_its_own_records() {
    let network = NetworkId::from_bytes([2; 16]);
    let endpoint: Endpoint = serde_json::from_value(json!({
        "id": EndpointId::from_bytes([1; 16]), "network": network, "network_name": "blue",
        "name": "web", "address": "10.64.0.2/24", "options": {}, "stale": false,
        "stamp": Stamp { lamport: 1, node: NodeId::from_bytes([3; 16]) },
        "sandbox": {
            "id": "1", "key": "/run/netns/web", "ifname": "eth0", "default_route": true,
            "routes": [], "entries": [],
        },
    }))
    .unwrap();
    assert_eq!(endpoint.resource().state, control::EndpointState::Joined);
    let write = endpoint.to_write();
    let mut inventory = Inventory::default();
    inventory.restore(&[(write.key, write.value.unwrap())]).unwrap();
    assert_eq!(inventory.get(endpoint.id), Some(&endpoint));
    assert_eq!(inventory.reserve(network, "web"), Err(NameTaken("web".to_owned())));
}
