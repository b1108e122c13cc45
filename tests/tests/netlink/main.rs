//! The executor on the real kernel: every host is a network namespace of this process.
#![expect(clippy::unwrap_used, reason = "a test stops at the first surprise")]
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these tests are about sockets and time"
)]

mod announce;
mod bed;
mod dns_redirect;
mod egress;
mod entries;
mod equivalence;
mod fast_path;
mod features;
mod frames;
mod handed;
mod idempotence;
mod multicast;
mod overlay;
mod own_routes;
mod pins;
mod port_filter;
mod published;
mod refusals;
mod sandbox;
mod services;
mod settings;
mod underlay6;
mod wire;
