//! Isolation holds, and traffic recovers, whatever happens to the host's firewall and routing.

mod administrator;
mod docker_host;
mod fixture;
mod forwarding;
mod growth;
mod isolation;
mod members;
mod removed_hosts;
mod repair;
mod routing;
mod tables;
mod wireguard;
