use super::*;

/// The MTU of each VXLAN device among the operations.
fn tunnels(ops: &[KernelOp]) -> Vec<u32> {
    let mtu = |op: &KernelOp| {
        if let KernelOp::EnsureVxlan { vxlan, .. } = op { Some(vxlan.mtu) } else { None }
    };
    ops.iter().filter_map(mtu).collect()
}

#[test]
fn networks_follow_the_uplinks_mtu_unless_they_ask_for_their_own() {
    let mut planner = joined();
    planner.set_uplink_mtu(1400);
    assert_eq!(tunnels(&drain(&mut planner)), [1350, 1350], "one per built segment");
    planner.set_uplink_mtu(1400);
    assert_eq!(drain(&mut planner), [], "nothing changed");

    let mut planner = Planner::new(host());
    planner.create_network(&Definition { mtu: Some(1300), ..open_network() }).unwrap();
    let own = addresses(Some("10.1.0.11/24"), None, mac(11));
    planner.create_endpoint(nid(1), eid(1), own).unwrap();
    planner.join(nid(1), eid(1), sandbox(1)).unwrap();
    drain(&mut planner);
    planner.set_uplink_mtu(9000);
    assert_eq!(drain(&mut planner), []);
}
