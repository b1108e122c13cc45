//! Tests the executor on the real kernel. Each host is a network namespace of this process.

mod announce;
mod bed;
mod dns_redirect;
mod egress;
mod engine_links;
mod entries;
mod equivalence;
mod fast_path;
mod features;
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
