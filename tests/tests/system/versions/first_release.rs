//! A node of release 0.1.0 in a current cluster.

use weft_overlay::op::Origin;
use weft_tests::testbed::{Host, Release, Testbed};

use super::together::{answers, ask, knows};

/// Counts the host's VXLAN devices that bypass WireGuard.
async fn unencrypted_tunnels(host: &Host) -> usize {
    let observed = host.kernel().await.observed;
    let devices = observed.namespaces.values().flat_map(|there| there.vxlans.values());
    devices.filter(|vxlan| vxlan.shape.origin != Origin::Wireguard).count()
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_release_that_cannot_encrypt_never_builds_an_encrypted_network() {
        let mut testbed = Testbed::cluster(1).await;
        testbed.add_host().await;
        testbed.hosts[1].install(&Release::V0_1_0.binary());
        testbed.hosts[1].start(&[]);
        let [current, old] = &testbed.hosts[..] else { panic!("two hosts") };
        answers(old).await;
        let token = testbed.path("token");
        let token = token.to_str().expect("a path");
        current.weft(&["token", "-o", token]).done();
        old.weft(&["join", "--token-file", token, &current.address().to_string()]).done();
        current.weft(&["network", "create", "secret", "--encrypted"]).done();
        knows(old, "secret").await;
        let sandbox = testbed.sandbox("web");
        old.weft(&["attach", "secret", "--netns", sandbox.text(), "--name", "web"])
            .refuses(&["driver `overlay-encrypted` is not on this node"]);
        assert_eq!(unencrypted_tunnels(old).await, 0);
        // Release 0.1.0 ignores the unknown option `encrypted`, so it creates an unencrypted
        // network. A later request to encrypt that network fails.
        old.weft(&["network", "create", "plain", "--opt", "encrypted=true"]).done();
        knows(current, "plain").await;
        current.weft(&["network", "create", "plain", "--encrypted"]).fails(1, "plain");
        assert_eq!(ask(current, &["network", "inspect", "plain"])["type"], "overlay");
        // As a control, check that `unencrypted_tunnels` detects an unencrypted tunnel of that
        // release.
        let control = testbed.sandbox("db");
        old.weft(&["attach", "plain", "--netns", control.text(), "--name", "db"]).done();
        assert_eq!(unencrypted_tunnels(old).await, 1);
        current.finds("network plain", "is not encrypted").await;
        for option in ["--multicast", "--floating"] {
            current.weft(&["network", "create", "wire", option]).refuses(&["`h2` runs 0.1.0"]);
        }
        let events = current.weft(&["events"]).stdout;
        assert!(events.contains("h2 sent no events"), "{events}");
    }
}
