//! Compatibility with earlier releases: their state and messages can be read, and different
//! versions work in one cluster.

mod first_release;
mod messages;
mod policy;
mod shop;
mod state;
mod together;
