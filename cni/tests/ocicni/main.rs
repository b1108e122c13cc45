//! Tests the pod API (`ocicni`) on temporary network namespaces, with a fake plugin executor or the
//! test plugin.
//!
//! The cases follow the tests of Go's ocicni and the problems that its users found. Needs root.

mod bench;
mod cached;
mod concurrency;
mod follow;
mod gc;
mod networks;
mod pods;
mod processes;
mod property;
mod rollback;
mod sandbox;
mod status;
