//! Generated boots of a Debian host with systemd and the shipped unit.
//!
//! Containers on Weft networks must come up whenever a container on Docker's bridge does, and the
//! host must forward as it does without Weft. `WEFT_SEEDS=A..B` selects the boots.

mod plan;
mod runtimes;
mod site;
mod wireguard;

use std::collections::BTreeMap;
use std::time::Instant;

use self::plan::Boot;
use self::site::Site;
use crate::seeds;

#[tokio::test(flavor = "multi_thread")]
async fn containers_come_up_and_the_host_forwards_as_without_weft() {
    let boots: Vec<_> = seeds::selected(0..2).map(|seed| (seed, Boot::generate(seed))).collect();
    let mut site = Site::new().await;
    let mut without_weft = BTreeMap::new();
    for profile in boots.iter().map(|(_, boot)| boot.profile) {
        without_weft.entry(profile).or_insert_with(|| {
            site.reboot(&Boot::without_weft(profile)).expect("a boot without Weft");
            let forwarding = site.forwarding(profile.is_router);
            // Engines before 27 forward all IPv6 traffic once they have an IPv6 network.
            let families = if profile.has_ipv6_bridge { 1 } else { 2 };
            let is_plausible = !forwarding.reaches_lan[..families].contains(&!profile.is_router);
            assert!(is_plausible, "without Weft: {profile:?}, {forwarding:?}");
            forwarding
        });
    }
    site.deploy();
    site.await_containers().expect("the first deployment");

    let mut failures = Vec::new();
    for (seed, boot) in boots {
        let started = Instant::now();
        let result = site.reboot(&boot).and_then(|()| site.await_containers()).and_then(|()| {
            let (found, expected) =
                (site.forwarding(boot.profile.is_router), &without_weft[&boot.profile]);
            (found == *expected).then_some(()).ok_or(format!("{found:?}, not {expected:?}"))
        });
        eprintln!("seed {seed} took {:.0?}: {boot:?}", started.elapsed());
        if let Err(error) = result {
            let failure = format!("failed: WEFT_SEEDS={seed}..{}: {error}", seed + 1);
            eprintln!("{failure}\n{}", site.state());
            failures.push(failure);
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
