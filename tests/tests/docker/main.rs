//! Real Docker Engines. Part of `make ci`.

mod adoption;
mod boots;
mod churn;
mod data_path;
mod deployments;
mod dns;
mod failing_clients;
mod half_failures;
mod host_changes;
mod identity;
mod live_encryption;
mod managed;
mod parity;
mod podman;
mod policies;
mod port_upgrade;
mod projects;
mod provisioning;
mod published_service;
mod recovery;
mod routing_mesh;
mod services;
mod standalone;
mod swarm;
mod swarm_dns;
mod swarm_scale;
mod testbed;
mod turnover;

use weft_tests::seeds;
