//! Options of the pod API (`ocicni`).

use std::path::PathBuf;
use std::time::Duration;

use super::arguments::parse_args;
use super::{DEFAULT_CNI_DIR, DEFAULT_NET_DIR};
use crate::libcni::CACHE_DIR;

/// The timeout for one plugin run, unless the caller supplies the executor. Without it, a hung
/// plugin would block configuration reloads forever.
pub const PLUGIN_TIME_MAX: Duration = Duration::from_secs(120);

/// Whether the directories are watched for changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Watch {
    /// Changes are detected immediately.
    #[default]
    On,
    /// Changes are detected only when an unknown network is requested, or by
    /// [`reload`](super::CniPlugin::reload).
    Off,
}

/// Options of the pod API (`ocicni`). Each setter documents its default.
///
/// ```
/// use cni::ocicni::{Options, Watch};
///
/// let options = Options::new("/etc/cni/net.d", vec!["/opt/cni/bin".into()])
///     .default_network("blue")
///     .cache_dir("/run/pods/cni")
///     .watch(Watch::Off);
/// # drop(options);
/// ```
#[derive(Clone, Debug)]
pub struct Options {
    pub(super) conf_dir: PathBuf,
    pub(super) bin_dirs: Vec<PathBuf>,
    pub(super) vendor_prefix: PathBuf,
    pub(super) cache_dir: PathBuf,
    pub(super) default_network: Option<String>,
    pub(super) args: Vec<(String, String)>,
    pub(super) watch: Watch,
}

impl Options {
    /// Uses the configurations in `conf_dir` ([`DEFAULT_NET_DIR`] if empty) and the plugins in
    /// `bin_dirs` ([`DEFAULT_CNI_DIR`] if empty).
    #[must_use]
    pub fn new(conf_dir: impl Into<PathBuf>, bin_dirs: Vec<PathBuf>) -> Self {
        let conf_dir = conf_dir.into();
        let is_unset = conf_dir.as_os_str().is_empty();
        Self {
            conf_dir: if is_unset { DEFAULT_NET_DIR.into() } else { conf_dir },
            bin_dirs: if bin_dirs.is_empty() { vec![DEFAULT_CNI_DIR.into()] } else { bin_dirs },
            vendor_prefix: PathBuf::new(),
            cache_dir: CACHE_DIR.into(),
            default_network: None,
            args: parse_args(&std::env::var("CNI_ARGS").unwrap_or_default()),
            watch: Watch::default(),
        }
    }

    /// Sets the network for pods that list no networks.
    ///
    /// The network need not be configured yet. The default is the network of the first file in name
    /// order, selected again whenever the files change.
    #[must_use]
    pub fn default_network(self, name: impl Into<String>) -> Self {
        Self { default_network: Some(name.into()), ..self }
    }

    /// Sets the cache directory. The default is [`CACHE_DIR`].
    #[must_use]
    pub fn cache_dir(self, dir: impl Into<PathBuf>) -> Self {
        Self { cache_dir: dir.into(), ..self }
    }

    /// Sets the root of the vendor plugin directories; see
    /// [`vendor_cni_dir`](super::vendor_cni_dir). The default is `/`.
    #[must_use]
    pub fn vendor_prefix(self, dir: impl Into<PathBuf>) -> Self {
        Self { vendor_prefix: dir.into(), ..self }
    }

    /// Sets extra `CNI_ARGS` pairs, which follow the pairs that identify the pod. The default is
    /// the pairs in this process's own `CNI_ARGS`.
    #[must_use]
    pub fn args(self, args: Vec<(String, String)>) -> Self {
        Self { args, ..self }
    }

    /// Sets whether the directories are watched. The default is [`Watch::On`].
    #[must_use]
    pub fn watch(self, watch: Watch) -> Self {
        Self { watch, ..self }
    }
}
