//! Tests that need large tools, packages or a released binary. Part of `make ci`.

mod cni_containerd;
mod metrics;
mod multicast;
mod packages;
mod systemd;
mod ui;
mod versions;
