//! Runs Debian's build of the reference plugins through this library, with real traffic.
//!
//! Each test uses its own network namespace as the host, so the plugins' bridges and rules are
//! deleted with it. Needs root, iptables, iproute2 and the package `containernetworking-plugins`.

mod bench;
mod chain;
mod pod_layer;
#[path = "../ocicni/sandbox.rs"]
mod sandbox;
mod traffic;
