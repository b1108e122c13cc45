//! Encrypted networks never send directly from the host's namespace.

use std::collections::BTreeSet;

use super::*;
use crate::EncryptionPlan;
use crate::op::Origin;
use crate::reconcile::Kind;
use crate::wireguard::{Peer, PublicKey, Secret};

fn encryption(port: u16, peers: &[u8]) -> Encryption {
    let peer = |n: &u8| {
        let vtep = IpAddr::from([192, 0, 2, *n]);
        let endpoint = (vtep, port).into();
        let peer = Peer { vtep, endpoint, preshared: Secret::from_bytes([9; 32]) };
        (PublicKey::from_bytes([*n; 32]), peer)
    };
    let peers = peers.iter().map(peer).collect();
    Encryption { private: Secret::from_bytes([1; 32]), port: 51820, peers }
}

fn encrypted_network() -> Definition {
    Definition { driver: Definition::ENCRYPTED_OVERLAY.to_owned(), ..closed_network() }
}

/// A planner with one endpoint in an encrypted network and one in an unencrypted network.
fn planner() -> Planner {
    let mut planner = Planner::new(host());
    for (n, definition) in [(1, open_network()), (2, encrypted_network())] {
        planner.create_network(&definition).unwrap();
        let address = if n == 1 { "10.1.0.5/24" } else { "10.9.0.5/24" };
        let addresses = addresses(Some(address), None, mac(n));
        planner.create_endpoint(definition.id, eid(n), addresses).unwrap();
    }
    planner
}

fn drained(planner: &mut Planner, kernel: &mut FakeKernel) -> Vec<KernelOp> {
    let ops: Vec<_> = std::iter::from_fn(|| planner.poll_output()).collect();
    assert_eq!(kernel.apply_all(&ops), []);
    ops
}

fn origins(kernel: &FakeKernel, network: NetworkId) -> Vec<Origin> {
    let observed = kernel.observe();
    let there = observed.namespaces.get(&names::namespace(network));
    there.into_iter().flat_map(|there| there.vxlans.values()).map(|v| v.shape.origin).collect()
}

#[test]
fn without_keys_an_encrypted_network_is_not_built() {
    let mut planner = planner();
    assert_eq!(planner.join(nid(2), eid(2), sandbox(2)), Err(PlanError::NoKeys(nid(2))));
    assert_eq!(planner.poll_output(), None);
    planner.join(nid(1), eid(1), sandbox(1)).unwrap();
}

#[test]
fn only_encrypted_networks_use_and_keep_the_wireguard_device() {
    let (mut planner, mut kernel) = (planner(), FakeKernel::new());
    planner.set_encryption(encryption(51820, &[2]));
    planner.join(nid(1), eid(1), sandbox(1)).unwrap();
    drained(&mut planner, &mut kernel);
    assert_eq!(kernel.observe().wireguard, None);
    planner.join(nid(2), eid(2), sandbox(2)).unwrap();
    drained(&mut planner, &mut kernel);
    assert_eq!(origins(&kernel, nid(1)), [Origin::Host; 2]);
    assert_eq!(origins(&kernel, nid(2)), [Origin::Wireguard]);
    let device = kernel.observe().wireguard.unwrap().device;
    assert_eq!((device.mtu, device.vtep), (1440, ip(OWN_VTEP)));
    // The device and its sessions survive a container restart.
    planner.leave(nid(2), eid(2)).unwrap();
    drained(&mut planner, &mut kernel);
    assert!(kernel.observe().wireguard.is_some());
    assert!(planner.reconcile(&kernel.observe(), SyncState::Complete).is_clean());
    planner.delete_endpoint(nid(2), eid(2)).unwrap();
    planner.delete_network(nid(2)).unwrap();
    drained(&mut planner, &mut kernel);
    assert_eq!(kernel.observe().wireguard, None);
    assert!(planner.reconcile(&kernel.observe(), SyncState::Complete).is_clean());
}

#[test]
fn silent_roamed_peer_is_reset_to_advertised_endpoint() {
    let (mut planner, mut kernel) = (planner(), FakeKernel::new());
    planner.set_encryption(encryption(51820, &[2, 3]));
    planner.join(nid(2), eid(2), sandbox(2)).unwrap();
    drained(&mut planner, &mut kernel);
    let mut observed = kernel.observe();
    let there = observed.wireguard.as_mut().unwrap();
    for peer in there.device.encryption.peers.values_mut() {
        peer.endpoint = "198.51.100.7:9".parse().unwrap();
    }
    assert!(planner.reconcile(&observed, SyncState::Complete).is_clean(), "both have sessions");
    let silent = PublicKey::from_bytes([3; 32]);
    observed.wireguard.as_mut().unwrap().silent.insert(silent);
    let ops = planner.reconcile(&observed, SyncState::Complete).ops;
    let [KernelOp::EnsureWireguard { moved, .. }] = &ops[..] else { panic!("{ops:?}") };
    assert_eq!(*moved, BTreeSet::from([silent]));
}

#[test]
fn membership_changes_update_only_the_device() {
    let (mut planner, mut kernel) = (planner(), FakeKernel::new());
    planner.set_encryption(encryption(51820, &[2]));
    assert_eq!(planner.poll_output(), None, "no network needs the device yet");
    planner.join(nid(2), eid(2), sandbox(2)).unwrap();
    drained(&mut planner, &mut kernel);
    for (encryption, moves) in [
        (encryption(51820, &[2, 3]), 0),
        (encryption(51821, &[2, 3]), 2),
        (encryption(51821, &[3]), 0),
    ] {
        planner.set_encryption(encryption.clone());
        let ops = drained(&mut planner, &mut kernel);
        let [KernelOp::EnsureWireguard { device, moved }] = &ops[..] else { panic!("{ops:?}") };
        assert_eq!((&device.encryption, moved.len()), (&encryption, moves));
        planner.set_encryption(encryption);
        assert_eq!(planner.poll_output(), None);
    }
}

#[test]
fn unencrypted_vxlan_is_replaced_and_lost_device_recreated() {
    let (mut planner, mut kernel) = (planner(), FakeKernel::new());
    planner.set_encryption(encryption(51820, &[2]));
    planner.join(nid(2), eid(2), sandbox(2)).unwrap();
    drained(&mut planner, &mut kernel);
    let mut observed = kernel.observe();
    let there = observed.namespaces.values_mut().flat_map(|n| n.vxlans.values_mut());
    there.for_each(|vxlan| vxlan.shape.origin = Origin::Host);
    let repair = planner.reconcile(&observed, SyncState::Complete);
    assert!(matches!(repair.ops[0], KernelOp::RemoveLink { .. }), "{repair:?}");
    kernel.apply(&KernelOp::RemoveWireguard).unwrap();
    let repair = planner.reconcile(&kernel.observe(), SyncState::Complete);
    assert_eq!(repair.drift[&Kind::Wireguard].missing, 1);
    assert_eq!(kernel.apply_all(&repair.ops), []);
    assert_eq!(origins(&kernel, nid(2)), [Origin::Wireguard]);
    assert!(planner.reconcile(&kernel.observe(), SyncState::Complete).is_clean());
}

fn plan(is_preparing: bool, networks: &[NetworkId]) -> EncryptionPlan {
    EncryptionPlan { is_preparing, networks: networks.to_vec() }
}

#[test]
fn a_running_network_changes_only_with_its_switch_and_never_back() {
    let (mut planner, mut kernel) = (planner(), FakeKernel::new());
    planner.set_encryption(encryption(51820, &[2]));
    planner.join(nid(1), eid(1), sandbox(1)).unwrap();
    drained(&mut planner, &mut kernel);
    let before = kernel.observe();
    planner.set_encryption_plan(plan(true, &[]));
    drained(&mut planner, &mut kernel);
    assert!(kernel.observe().wireguard.is_some());
    assert_eq!(kernel.observe().namespaces, before.namespaces);
    assert!(!planner.has_switched(nid(1), &before));

    for plan in [plan(true, &[nid(1)]), plan(false, &[])] {
        planner.set_encryption_plan(plan);
        drained(&mut planner, &mut kernel);
        assert_eq!(origins(&kernel, nid(1)), [Origin::Wireguard; 2]);
        assert!(planner.has_switched(nid(1), &kernel.observe()));
        assert!(planner.reconcile(&kernel.observe(), SyncState::Complete).is_clean());
    }
    assert!(!planner.has_switched(nid(1), &before), "the kernel decides");
}

#[test]
fn a_plan_encrypts_a_network_whose_creation_was_under_way() {
    let (mut planner, mut kernel) = (Planner::new(host()), FakeKernel::new());
    planner.set_encryption(encryption(51820, &[2]));
    planner.set_encryption_plan(plan(false, &[nid(1)]));
    planner.create_network(&open_network()).unwrap();
    planner.create_endpoint(nid(1), eid(1), addresses(Some("10.1.0.5/24"), None, mac(1))).unwrap();
    planner.join(nid(1), eid(1), sandbox(1)).unwrap();
    drained(&mut planner, &mut kernel);
    assert_eq!(origins(&kernel, nid(1)), [Origin::Wireguard; 2]);
}
