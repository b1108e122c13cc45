//! The checks of encrypted networks that need the kernel's WireGuard device. `scripts/guest
//! encryption` runs them in a guest. Needs root, `weft` and `nft`. The other tests are in
//! `tests/tests/agents/encrypted`.
//!
//! Usage: `encryption [--long] [--guest] [CHECK...]`. `--long` keeps the agents down until session
//! keys have been renewed. `--guest` adds the checks that change the system's clock and modules.

mod live;
mod module;
mod sessions;

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use weft_tests::encrypted::{leaks, paths, sizes};

/// How long traffic runs without agents if `--long` is given. It exceeds the 120 seconds after
/// which WireGuard renews its session keys.
const LONG: Duration = Duration::from_secs(200);
/// How long traffic runs without agents otherwise.
const SHORT: Duration = Duration::from_secs(3);

#[tokio::main]
async fn main() -> ExitCode {
    let (flags, names): (Vec<_>, Vec<_>) =
        std::env::args().skip(1).partition(|argument| argument.starts_with("--"));
    let has_flag = |flag: &str| flags.iter().any(|given| given == flag);
    let downtime = if has_flag("--long") { LONG } else { SHORT };
    let mut checks = vec![
        ("leaks", leaks::no_plaintext_leaves_or_arrives(downtime).boxed_local()),
        ("mtu", sizes::full_packets_are_not_fragmented().boxed_local()),
        ("peers", sizes::a_thousand_peers_are_set().boxed_local()),
        ("join", paths::a_join_tests_the_tunnel().boxed_local()),
        ("narrow", paths::transfers_cross_a_narrow_path().boxed_local()),
        ("live", live::a_running_network_is_encrypted_although_agents_are_killed().boxed_local()),
        ("rotation", sessions::peer_stays_routable_during_key_rotation().boxed_local()),
    ];
    if has_flag("--guest") {
        // The first check needs a kernel that has not loaded the module yet.
        checks.insert(0, ("module", module::the_kernel_replaces_wireguard_go().boxed_local()));
        checks.push(("clock", sessions::host_reconnects_after_its_clock_went_back().boxed_local()));
    }
    for name in &names {
        assert!(checks.iter().any(|(known, _)| known == name), "unknown check `{name}`");
    }
    checks.retain(|(name, _)| names.is_empty() || names.iter().any(|given| given == name));
    let mut code = ExitCode::SUCCESS;
    for (name, check) in checks {
        let start = Instant::now();
        // Continue after a failed check. Booting a VM is slow, so one run must report every
        // failure.
        if AssertUnwindSafe(check).catch_unwind().await.is_ok() {
            eprintln!("encryption: {name}: ok in {} s", start.elapsed().as_secs());
        } else {
            eprintln!("encryption: {name}: FAILED");
            code = ExitCode::FAILURE;
        }
    }
    assert!(
        Path::new("/sys/module/wireguard").exists(),
        "the checks ran without the kernel's device"
    );
    code
}
