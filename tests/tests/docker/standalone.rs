//! Real standalone engines (no Swarm), each with an agent on its host.

mod access;
mod addresses;
mod another_ipam;
mod compose;
mod connections;
mod gateway_bridge;
mod image_labels;
mod label_ports;
mod listings;
mod names;
mod networks;
mod options;
mod outages;
mod partitions;
mod policy;
mod policy_dns;
mod policy_interfaces;
mod ports;
mod redeployment;
mod restarts;
mod services;
mod single;
mod tenants;
mod trace;
