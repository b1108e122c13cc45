//! libcni in Rust: both sides of the [Container Network Interface].
//!
//! For runtimes, [`libcni`] loads configurations, runs plugin chains and caches their results in a
//! format compatible with containerd, CRI-O and podman. On top of `libcni`, `ocicni` (behind the
//! feature of that name) attaches pods to the networks configured in a directory. For plugins,
//! [`skel`] handles a plugin's input and output, and [`invoke`] calls other plugins. [`types`]
//! defines the results of every specification version from 0.1.0 to 1.1.0, and converts between
//! them.
//!
//! Behaviour follows the Go library v1.2.3, except where that is known to lose data. Each such
//! difference is documented. Every function that runs a plugin has an async version, and a version
//! under `blocking` that needs no runtime.
//!
//! The crate does not depend on the rest of this repository.
//!
//! [Container Network Interface]: https://www.cni.dev/docs/spec/

mod error;
pub mod invoke;
pub mod libcni;
#[cfg(feature = "ocicni")]
pub mod ocicni;
pub mod skel;
pub mod types;
pub mod validate;
pub mod version;

pub use error::{Error, ErrorCheckNotSupp, NoConfigsFound, NotFound};
