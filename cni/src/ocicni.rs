//! The pod layer: attaches pods to the networks configured in a directory.
//!
//! This is ocicni, the layer between a pod runtime and [`libcni`](crate::libcni). It watches a
//! configuration directory, selects the default network, names interfaces, and serialises the
//! operations on each pod.
//!
//! ```no_run
//! use cni::ocicni::{CniPlugin, NetAttachment, PodNetwork, init_cni};
//!
//! # async fn example() -> Result<(), cni::Error> {
//! // The directory may be empty or missing. Configurations added later are detected.
//! let plugin = init_cni("/etc/cni/net.d", vec!["/opt/cni/bin".into()]).await?;
//! plugin.status().await?;
//!
//! // A pod on the default network, with the interface `eth0`.
//! plugin.set_up_pod("/run/netns/6f1c2a", "default", "web-0", "6f1c2a").await?;
//! let status =
//!     plugin.get_container_network_status("/run/netns/6f1c2a", "default", "web-0", "6f1c2a");
//! println!("{}", status.await?.ip);
//! plugin.tear_down_pod("/run/netns/6f1c2a", "default", "web-0", "6f1c2a").await?;
//!
//! // A pod on two networks, one of them with an explicit interface name.
//! let mut pod = PodNetwork::new("/run/netns/8d20bb", "default", "db-0", "8d20bb");
//! let storage = NetAttachment { name: "storage".into(), if_name: "san0".into() };
//! pod.networks = vec![NetAttachment::to("blue"), storage];
//! for attached in plugin.set_up_pod_networks(&pod).await? {
//!     println!("{}: {:?}", attached.attachment.if_name, attached.result.to_current()?.ips);
//! }
//! plugin.gc(&[pod]).await?;
//! plugin.shutdown().await
//! # }
//! ```
//!
//! [`blocking`] offers the same API without an async runtime.
//!
//! # Guarantees
//! - A pod is attached to all of its networks or to none. If setup fails or its future is dropped,
//!   the completed steps are undone in reverse order.
//! - Teardown uses the cached configuration that the pod was set up with, even if the file has been
//!   changed or deleted, and does not need the network namespace. A failure on one network does not
//!   prevent the others from being detached.
//! - Garbage collection runs exclusively. It keeps the attachments that valid pods list, and their
//!   cached attachments.
//! - Addresses are read, and the loopback interface is brought up, over netlink inside the pod's
//!   namespace. The plugins are the only programs that are run.

mod arguments;
mod block_on;
pub mod blocking;
mod engine;
mod locks;
mod networks;
mod options;
mod pod;
mod sandbox;
mod set_up;
mod status;
mod tear_down;
mod watch;

use std::fmt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

pub use options::{Options, PLUGIN_TIME_MAX, Watch};
pub use pod::{
    Bandwidth, ContainerNetworkStatus, IpRange, NetAttachment, NetResult, PodNetwork, PortMapping,
    RuntimeConfig,
};

use crate::error::Error;
use crate::invoke::{BoxFuture, Exec, RawExec};
use engine::Engine;
use watch::{DirectoryWatch, WaitOutcome};

/// The name of a pod's first interface.
pub const DEFAULT_INTERFACE_NAME: &str = "eth0";

/// The plugin name that is reported to the runtime.
pub const CNI_PLUGIN_NAME: &str = "cni";

/// The default configuration directory.
pub const DEFAULT_NET_DIR: &str = "/etc/cni/net.d";

/// The default plugin directory.
pub const DEFAULT_CNI_DIR: &str = "/opt/cni/bin";

/// The template for a vendor's plugin directory, which is searched in addition to the configured
/// ones. [`vendor_cni_dir`] replaces the two `%s` with a root and the plugin's type.
pub const VENDOR_CNI_DIR_TEMPLATE: &str = "%s/opt/%s/bin";

/// Expands [`VENDOR_CNI_DIR_TEMPLATE`].
///
/// ```
/// use cni::ocicni::vendor_cni_dir;
///
/// let dir = vendor_cni_dir("".as_ref(), "romana");
/// assert_eq!(dir, std::path::Path::new("/opt/romana/bin"));
/// ```
#[must_use]
pub fn vendor_cni_dir(prefix: &Path, plugin: &str) -> PathBuf {
    let filled = VENDOR_CNI_DIR_TEMPLATE.replacen("%s", &prefix.to_string_lossy(), 1);
    PathBuf::from(filled.replacen("%s", plugin, 1))
}

/// The return type of async [`CniPlugin`] methods.
type ResultFuture<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// The network operations that a container runtime, such as CRI-O, performs on pods.
///
/// The five methods from the 2017 API of Go's ocicni use the default network, and identify a pod by
/// network namespace path, Kubernetes namespace, name and container id. The other methods take a
/// full pod description.
pub trait CniPlugin: Send + Sync {
    /// Returns the plugin's name, [`CNI_PLUGIN_NAME`].
    fn name(&self) -> &'static str {
        CNI_PLUGIN_NAME
    }

    /// Attaches a pod to the default network: see [`CniPlugin::set_up_pod_networks`].
    ///
    /// # Errors
    /// Same as `set_up_pod_networks`.
    fn set_up_pod<'a>(
        &'a self,
        netns_path: &'a str,
        namespace: &'a str,
        name: &'a str,
        container_id: &'a str,
    ) -> ResultFuture<'a, ()> {
        Box::pin(async move {
            let pod = PodNetwork::new(netns_path, namespace, name, container_id);
            self.set_up_pod_networks(&pod).await.map(drop)
        })
    }

    /// Detaches a pod from all of its networks: see [`CniPlugin::tear_down_pod_networks`].
    ///
    /// # Errors
    /// Same as `tear_down_pod_networks`.
    fn tear_down_pod<'a>(
        &'a self,
        netns_path: &'a str,
        namespace: &'a str,
        name: &'a str,
        container_id: &'a str,
    ) -> ResultFuture<'a, ()> {
        Box::pin(async move {
            let pod = PodNetwork::new(netns_path, namespace, name, container_id);
            self.tear_down_pod_networks(&pod).await
        })
    }

    /// Reads the addresses of a pod's [`DEFAULT_INTERFACE_NAME`] from the kernel.
    ///
    /// # Errors
    /// [`Error::Namespace`], [`Error::NoInterface`], [`Error::NoAddress`].
    fn get_container_network_status<'a>(
        &'a self,
        netns_path: &'a str,
        namespace: &'a str,
        name: &'a str,
        container_id: &'a str,
    ) -> ResultFuture<'a, ContainerNetworkStatus>;

    /// Checks that the default network exists and that its plugins are ready. Takes no lock, and
    /// runs no plugin for versions before 1.1.0.
    ///
    /// # Errors
    /// [`Error::NoDefaultNetwork`], or a plugin's error with code 50 or 51.
    fn status(&self) -> ResultFuture<'_, ()>;

    /// Returns the default network's name.
    ///
    /// This is the name set in the options, even if no configuration file defines that network. If
    /// the options set none, it is the automatically selected network.
    fn get_default_network_name(&self) -> Option<String>;

    /// Attaches a pod to the networks that it lists, in order, or else to the default network, and
    /// returns the plugins' results. The operation is all or nothing, even if the future is
    /// dropped.
    ///
    /// # Errors
    /// [`Error::NoDefaultNetwork`], [`Error::UnknownNetwork`], [`Error::DuplicateInterface`],
    /// [`Error::PodArgument`], [`Error::Namespace`] and [`Error::InterfaceExists`] before any
    /// network is attached; [`Error::SetUpPod`] after a rollback.
    fn set_up_pod_networks<'a>(&'a self, pod: &'a PodNetwork) -> ResultFuture<'a, Vec<NetResult>>;

    /// Detaches a pod from the networks that it lists, in reverse order. If the pod lists none, it
    /// is detached from the networks in its cache entries, or else from the default network.
    ///
    /// # Errors
    /// [`Error::TearDownPod`] with every failure; the other networks are still detached.
    /// [`Error::NoDefaultNetwork`] is possible if the pod has no listed or cached networks.
    fn tear_down_pod_networks<'a>(&'a self, pod: &'a PodNetwork) -> ResultFuture<'a, ()>;

    /// Runs CHECK on each of a pod's networks, and returns the results cached at setup. A result
    /// that is missing from the cache is rebuilt from kernel state.
    ///
    /// # Errors
    /// A plugin's error, [`Error::Loopback`], [`Error::Namespace`], [`Error::NoInterface`].
    fn get_pod_network_status<'a>(
        &'a self,
        pod: &'a PodNetwork,
    ) -> ResultFuture<'a, Vec<NetResult>>;

    /// Removes the attachments of all pods except `valid_pods`, on every configured network. Other
    /// pod operations wait until it finishes.
    ///
    /// # Errors
    /// [`Error::Gc`] with every failure. The other steps still ran.
    fn gc<'a>(&'a self, valid_pods: &'a [PodNetwork]) -> ResultFuture<'a, ()>;

    /// Reloads the configuration directory immediately.
    ///
    /// # Errors
    /// [`Error::ReadDir`].
    fn reload(&self) -> ResultFuture<'_, ()>;

    /// Stops watching the directories, rejects new operations, and waits for running ones to
    /// finish.
    ///
    /// # Errors
    /// None at present.
    fn shutdown(&self) -> ResultFuture<'_, ()>;
}

/// A handle to the thread that watches the directories. Dropping it stops the thread.
struct WatchThread {
    _stop: UnixStream,
    _cancel: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
}

/// Implements [`CniPlugin`] with plugins found in directories.
pub struct Ocicni {
    engine: Arc<Engine>,
    watch_thread: Mutex<Option<WatchThread>>,
}

impl fmt::Debug for Ocicni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ocicni")
            .field("directories", &self.engine.directories())
            .field("default_network", &self.engine.default_name())
            .finish_non_exhaustive()
    }
}

/// Loads and watches the configurations in `conf_dir` ([`DEFAULT_NET_DIR`] if empty), using the
/// plugins in `bin_dirs` ([`DEFAULT_CNI_DIR`] if empty).
///
/// # Errors
/// Same as [`Ocicni::new`].
pub async fn init_cni(
    conf_dir: impl Into<PathBuf>,
    bin_dirs: Vec<PathBuf>,
) -> Result<Ocicni, Error> {
    Ocicni::new(Options::new(conf_dir, bin_dirs), None).await
}

impl Ocicni {
    /// Loads the configurations and starts watching them. Plugins are run by `exec`, or else by
    /// [`RawExec`] with a timeout of [`PLUGIN_TIME_MAX`].
    ///
    /// # Errors
    /// [`Error::ReadDir`] and [`Error::Watch`]. An empty or missing directory is not an error.
    pub async fn new(options: Options, exec: Option<Arc<dyn Exec>>) -> Result<Self, Error> {
        let bounded = || -> Arc<dyn Exec> {
            Arc::new(RawExec { timeout: Some(PLUGIN_TIME_MAX), ..RawExec::default() })
        };
        let watch = options.watch;
        let engine = Arc::new(Engine::new(options, exec.unwrap_or_else(bounded)));
        // Start watching first, so that changes during the initial load are not missed.
        let watch_thread = match watch {
            Watch::On => Some(spawn_watch_thread(engine.clone()).map_err(Error::Watch)?),
            Watch::Off => None,
        };
        engine.reload().await?;
        Ok(Self { engine, watch_thread: Mutex::new(watch_thread) })
    }

    async fn close(&self) {
        let watch_thread = self.watch_thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(WatchThread { _stop, _cancel, ended }) = watch_thread {
            drop((_stop, _cancel));
            // Wait for the watcher thread to exit. The thread never sends on this channel and only
            // closes it by exiting, so the receive error is expected.
            let _gone = ended.await;
        }
        self.engine.close().await;
    }
}

/// Starts the thread that reloads the configurations whenever the directories change.
fn spawn_watch_thread(engine: Arc<Engine>) -> std::io::Result<WatchThread> {
    let (stop, stopped) = UnixStream::pair()?;
    let (cancel, mut cancelled) = oneshot::channel::<()>();
    let (ending, ended) = oneshot::channel::<()>();
    let mut watch = DirectoryWatch::new(engine.directories(), stopped)?;
    // If the caller runs on tokio, give the watcher thread its own runtime, because the caller's
    // runtime may shut down or stall.
    let runtime = match Handle::try_current() {
        Ok(_) => Some(Builder::new_current_thread().enable_all().build()?),
        Err(_) => None,
    };
    thread::Builder::new().name("cni-watch".to_owned()).spawn(move || {
        let _ending = ending;
        while watch.wait() == WaitOutcome::Changed {
            let reading = async {
                tokio::select! {
                    biased;
                    _ = &mut cancelled => None,
                    read = engine.reload() => Some(read),
                }
            };
            let read = match &runtime {
                Some(runtime) => runtime.block_on(reading),
                None => block_on::block_on(reading),
            };
            match read {
                None => return,
                Some(Ok(())) => {}
                Some(Err(error)) => tracing::warn!(
                    %error, "cannot reload CNI configurations; keeping the previous ones"
                ),
            }
        }
    })?;
    Ok(WatchThread { _stop: stop, _cancel: cancel, ended })
}

impl CniPlugin for Ocicni {
    fn get_container_network_status<'a>(
        &'a self,
        netns_path: &'a str,
        namespace: &'a str,
        name: &'a str,
        container_id: &'a str,
    ) -> ResultFuture<'a, ContainerNetworkStatus> {
        Box::pin(async move {
            let pod = PodNetwork::new(netns_path, namespace, name, container_id);
            self.engine.addresses(&pod).await
        })
    }

    fn status(&self) -> ResultFuture<'_, ()> {
        Box::pin(self.engine.status())
    }

    fn get_default_network_name(&self) -> Option<String> {
        self.engine.default_name()
    }

    fn set_up_pod_networks<'a>(&'a self, pod: &'a PodNetwork) -> ResultFuture<'a, Vec<NetResult>> {
        Box::pin(self.engine.set_up(pod))
    }

    fn tear_down_pod_networks<'a>(&'a self, pod: &'a PodNetwork) -> ResultFuture<'a, ()> {
        Box::pin(self.engine.tear_down(pod))
    }

    fn get_pod_network_status<'a>(
        &'a self,
        pod: &'a PodNetwork,
    ) -> ResultFuture<'a, Vec<NetResult>> {
        Box::pin(self.engine.pod_status(pod))
    }

    fn gc<'a>(&'a self, valid_pods: &'a [PodNetwork]) -> ResultFuture<'a, ()> {
        Box::pin(self.engine.collect(valid_pods))
    }

    fn reload(&self) -> ResultFuture<'_, ()> {
        Box::pin(self.engine.reload())
    }

    fn shutdown(&self) -> ResultFuture<'_, ()> {
        Box::pin(async move {
            self.close().await;
            Ok(())
        })
    }
}
