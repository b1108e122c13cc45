//! Isolation holds, and traffic recovers, whatever happens to the host's firewall and routing.

mod fixture;
mod isolation;
mod repair;
