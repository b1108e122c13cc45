//! The API for container runtimes: configurations, plugin chains and the result cache.
//!
//! ```no_run
//! use cni::libcni::{Cni, CniConfig, RuntimeConf, load_conf_list};
//!
//! # async fn example() -> Result<(), cni::Error> {
//! let list = load_conf_list("/etc/cni/net.d".as_ref(), "pods")?;
//! let cni = CniConfig::new(vec!["/opt/cni/bin".into()], None);
//! let mut pod = RuntimeConf::new("6f1c2a", "/run/netns/6f1c2a", "eth0");
//! pod.capability_args.insert(
//!     "portMappings".to_owned(),
//!     serde_json::json!([{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]),
//! );
//!
//! let result = cni.add_network_list(&list, &pod).await?;
//! for ip in result.to_current()?.ips {
//!     println!("{}", ip.address);
//! }
//! cni.check_network_list(&list, &pod).await?;
//! cni.del_network_list(&list, &pod).await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`blocking`] offers the same API without an async runtime.
//!
//! # The cache
//! After an ADD, `<cache>/results/<network>-<container>-<interface>` contains the configuration,
//! the arguments and the result, in the format of Go's libcni. The entry is written to a temporary
//! file, fsynced and renamed, so a power loss leaves either the old or the new entry, never an
//! empty one. Names that would escape the directory are rejected. Cache I/O blocks the thread
//! briefly.
//!
//! # Caller requirements
//! Calls for the same container must not run concurrently, and no call may run concurrently with
//! [`gc_network_list`](Cni::gc_network_list). A failed ADD does not undo the plugins that ran
//! before the failure: call DEL, or use [`CniConfig::add_or_rollback`].

mod base64;
pub mod blocking;
mod cache;
mod chain;
mod cni;
mod conf;
mod conf_list;
mod gc;
mod go_json;
mod runtime;

pub use cni::{BadCache, Cni, CniConfig, StaleConfig};
pub use conf::{
    NetworkConfig, conf_files, conf_from_bytes, conf_from_file, inject_conf, load_conf,
};
pub use conf_list::{
    NetworkConfigList, PluginSources, conf_list_from_bytes, conf_list_from_conf,
    conf_list_from_file, conf_list_from_file_with, load_conf_list, load_conf_list_with,
};
pub use runtime::{GcArgs, NetworkAttachment, RuntimeConf};

pub use crate::error::{Error, ErrorCheckNotSupp, NoConfigsFound, NotFound};

/// The default cache directory.
pub const CACHE_DIR: &str = "/var/lib/cni";

/// The value of the `kind` field, which names the file format, in the cache entries that this
/// library writes and reads.
pub const CNI_CACHE_V1: &str = "cniCacheV1";
