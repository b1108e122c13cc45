//! Compatibility with earlier releases: their state and messages can be read, and different
//! versions work in one cluster.

mod messages;
mod shop;
mod state;
mod together;
