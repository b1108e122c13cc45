//! Tests the runtime side of CNI against a real plugin process, `test-plugin/main.rs`.
//!
//! The cases follow the tests of Go's libcni 1.2.3. Some Go tests compile old versions of plugins;
//! the equivalent tests here use a test plugin that behaves like those old versions.

mod bench;
mod blocking;
mod cache;
mod conf;
mod conf_list;
mod gc;
mod hostile;
mod invoke;
mod list;
mod noop;
mod property;
mod single;
mod timeout;
