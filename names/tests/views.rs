//! Search order, the preference for encrypted networks, and keeping the search order when the
//! resolver process is replaced.

use std::net::IpAddr;

use weft_api::{EndpointId, NetworkId};
use weft_names::{
    ContainerRecord, Directory, Inspection, Sandbox, ServiceRecord, Transport, Update, Upstream,
    View, ViewNetwork,
};

const PLAIN: u8 = 1;
const ENCRYPTED: u8 = 2;
/// The last byte of the service's virtual IP in each network.
const SERVICE: u8 = 99;

fn id(network: u8) -> NetworkId {
    NetworkId::from_bytes([network; 16])
}

fn ip(network: u8, container: u8) -> IpAddr {
    [10, network, 0, container].into()
}

fn view(order: [u8; 2], inspection: Inspection) -> Update {
    let networks = order.map(|number| {
        let mut network = ViewNetwork::weft(id(number), format!("net{number}"));
        network.is_encrypted = number == ENCRYPTED;
        network
    });
    let mut view = View::new(networks.into());
    view.inspection = inspection;
    let sandbox = Sandbox {
        path: "app".to_owned(),
        id: String::new(),
        behind: Upstream::Engine,
        networks: view.networks.iter().flat_map(ViewNetwork::by_name).collect(),
        others: Vec::new(),
        engine_told: inspection == Inspection::Done,
        netns: None,
    };
    Update::View(sandbox, view)
}

/// Builds a directory from endpoints, each given as network number, container number and DNS name.
fn directory(endpoints: &[(u8, u8, &str)]) -> Directory {
    let mut directory = Directory::default();
    directory.apply(view([PLAIN, ENCRYPTED], Inspection::Done));
    for &(number, container, name) in endpoints {
        let (network, endpoint) =
            (id(number), EndpointId::from_bytes([number * 16 + container; 16]));
        let (addresses, serves) = (vec![ip(number, container)], vec![ip(number, SERVICE)]);
        let called = ContainerRecord { names: vec![name.to_owned()], addresses, serves };
        directory.apply(Update::Identity(network, endpoint, container.to_string()));
        directory.apply(Update::Container {
            network,
            endpoint,
            record: called,
            is_unreachable: false,
        });
    }
    directory
}

fn lookup(directory: &Directory, name: &str) -> Vec<IpAddr> {
    let query = weft_names::ask(1, name).expect("a name");
    let answer = directory.answer(&query, "app", Transport::Tcp, 0).expect("an answer");
    let mut addresses = weft_names::addresses(&answer).expect("addresses");
    addresses.sort();
    addresses
}

#[test]
fn only_the_selected_containers_resolve_to_encrypted_addresses() {
    let directory =
        directory(&[(PLAIN, 1, "db"), (ENCRYPTED, 1, "x"), (PLAIN, 2, "db"), (ENCRYPTED, 3, "db")]);
    assert_eq!(lookup(&directory, "db"), [ip(PLAIN, 2), ip(ENCRYPTED, 1)]);
    assert_eq!(lookup(&directory, "db.net1"), [ip(PLAIN, 1), ip(PLAIN, 2)]);
}

#[test]
fn a_service_uses_the_encrypted_network_of_its_backends() {
    let mut directory = directory(&[(PLAIN, 1, "db"), (ENCRYPTED, 1, "db")]);
    let service =
        |of| ServiceRecord { network: id(of), name: "db".into(), addresses: vec![ip(of, SERVICE)] };
    directory.apply(Update::Services(vec![service(PLAIN)]));
    assert_eq!(lookup(&directory, "db"), [ip(ENCRYPTED, 1)]);
    directory.apply(Update::Services(vec![service(PLAIN), service(ENCRYPTED)]));
    assert_eq!(lookup(&directory, "db"), [ip(ENCRYPTED, SERVICE)]);
}

#[test]
fn a_view_survives_a_handover_until_the_next_inspection() {
    let first = directory(&[(PLAIN, 1, "db"), (ENCRYPTED, 1, "x"), (ENCRYPTED, 2, "db")]);
    let mut next = Directory::default();
    for update in first.snapshot().chain([view([ENCRYPTED, PLAIN], Inspection::Pending)]) {
        next.apply(update);
    }
    assert_eq!(next.view(["app"]).unwrap().inspection, Inspection::Done);
    assert_eq!(lookup(&next, "db"), [ip(ENCRYPTED, 1)]);
    next.apply(view([ENCRYPTED, PLAIN], Inspection::Done));
    assert_eq!(lookup(&next, "db"), [ip(ENCRYPTED, 2)]);
}
