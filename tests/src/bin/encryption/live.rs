//! `weft network encrypt` with the kernel's WireGuard.

use weft_tests::live_encryption::{STEPS, survives_a_kill, switches_under_traffic};
use weft_tests::testbed::{Testbed, kernel_has_wireguard};

pub(super) async fn a_running_network_is_encrypted_although_agents_are_killed() {
    assert!(kernel_has_wireguard());
    let mut testbed = Testbed::cluster(2).await;
    let pause = switches_under_traffic(&testbed).await;
    eprintln!("encryption: the connection paused for {pause:?}");
    for step in STEPS {
        for victim in 0..2 {
            survives_a_kill(&mut testbed, victim, step).await;
        }
    }
}
