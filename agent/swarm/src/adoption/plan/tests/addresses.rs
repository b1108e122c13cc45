//! Fixed addresses.

use super::*;
use crate::adoption::plan::Step;

fn with_fixed(hosts: impl IntoIterator<Item = u8>) -> Swarm {
    let fixed = |host| {
        container(
            &format!("c{host}"),
            &[("IPAMConfig/IPv4Address", json!(format!("10.9.0.{host}")))],
        )
    };
    Swarm { containers: hosts.into_iter().map(fixed).collect(), ..shop() }
}

#[track_caller]
fn assert_skips(swarm: &Swarm, count: u32) {
    let steps = plan(swarm, Driver::Weft).steps;
    assert!(steps.contains(&Step::SkipAddresses(count)), "{steps:?}");
}

#[test]
fn dynamic_addresses_start_in_the_first_large_gap() {
    assert_skips(&with_fixed([]), 0);
    assert_skips(&with_fixed([200]), 0);
    assert_skips(&with_fixed([2, 3, 4, 200]), 5);
    assert_skips(&with_fixed([2, 20, 254]), 21);
}

#[test]
fn addresses_outside_the_dynamic_range_are_safe() {
    let config = json!([{"Subnet": "10.9.0.0/24", "IPRange": "10.9.0.128/25"}]);
    let network = Some(overlay(&[("IPAM/Config", config)]));
    assert_skips(&Swarm { network: network.clone(), ..with_fixed([2, 3]) }, 0);
    assert_skips(&Swarm { network, ..with_fixed([2, 130]) }, 3);
}

#[test]
fn a_subnet_without_a_gap_causes_a_warning() {
    let verdicts = judge(&with_fixed((10..=250).step_by(10)));
    assert_eq!(verdicts, [Verdict::Warn(Kind::AddressAtRisk); 25]);
}

#[test]
fn a_resumed_move_replaces_a_network_that_has_given_a_fixed_address_away() {
    let mut swarm = with_fixed([2]);
    swarm.record = stored(&plan(&swarm, Driver::Weft).record);
    swarm.containers[0].attachment = None;
    swarm.containers[0].state.is_attached = false;
    assert!(plan(&swarm, Driver::Overlay).old.is_none());
    swarm.balancer = "10.9.0.2".parse().ok();
    let steps = plan(&swarm, Driver::Overlay).steps;
    assert!(steps.contains(&Step::RemoveNetwork) && steps.contains(&Step::SkipAddresses(3)));
}
