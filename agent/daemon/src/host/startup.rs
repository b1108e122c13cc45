//! Resolves the configuration with the node's stored state, and waits until the host can run it
//! (ADR 67). This is the only place where a starting agent waits for the host.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::sys::socket::{setsockopt, sockopt};
use sd_notify::NotifyState;
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;
use weft_agent_client::config::{
    AdvertiseError, Config, ConfigError, Host, HostAddress, Layer, Sources, SystemHost,
    choose_on_interface, is_node_name,
};
use weft_agent_client::failure::Failure;
use weft_agent_client::runtime_info::{RuntimeInfo, WaitNotice};
use weft_api::Space;
use weft_api::cidr::unspecified;

use crate::core::identity::Identity;
use crate::core::store::{Store, StoreError};
use crate::runtime::readiness::notify;

/// The state file's name in the data directory.
pub(crate) const STATE_FILE: &str = "weft.redb";
/// Size of the gossip socket's UDP receive buffer, in bytes.
const RECEIVE_BUFFER: usize = 4 << 20;
/// How long a waiting agent delays the container runtimes, and how long a member waits for its
/// address after a boot. Docker waits as long in each call to a missing plugin.
const GRACE_PERIOD: Duration = Duration::from_secs(15);
/// The kernel sends no notification when a port becomes free.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// This process's `--config` and other flags, which the next start will also have.
static COMMAND_LINE: OnceLock<(Option<PathBuf>, Layer)> = OnceLock::new();

/// The name and the gossip address with which a member last ran.
#[derive(Debug, Clone)]
pub(crate) struct Membership {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
}

impl Membership {
    /// Returns `None` if the node is in no cluster.
    pub(crate) fn load(store: &Store) -> Result<Option<Self>, StoreError> {
        let Some(identity) = Identity::load(store)?.filter(|identity| identity.joined) else {
            return Ok(None);
        };
        let records = store.load(Space::Members)?;
        let own = weft_networkdb::stored_member(identity.node, records)
            .map_err(|error| StoreError::Commit(error.to_string()))?;
        // A mesh address is on no interface. The host's last address takes its place.
        let host = crate::core::mesh::stored_host_address(store)?;
        Ok(own.map(|member| Self { name: member.name, address: host.unwrap_or(member.addr) }))
    }

    fn read(
        data_dir: &Path,
        open: fn(&Path) -> Result<Store, StoreError>,
    ) -> Result<Option<Self>, Failure> {
        let path = data_dir.join(STATE_FILE);
        let read = match fs::metadata(&path) {
            Ok(file) if file.len() == 0 => Ok(None),
            Ok(_) => open(&path).and_then(|store| Self::load(&store)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(StoreError::Io { path, source }),
        };
        read.map_err(|error| Failure::failed(error.to_string()).with_hint(error.hint()))
    }
}

/// The host's defaults, among which a member prefers what its peers already know.
#[derive(Debug, Default)]
pub struct Defaults {
    membership: Option<Membership>,
    /// Whether the member's address may still arrive, although the host already has another one.
    expects_address: bool,
    /// Whether `membership` is a placeholder, whose address stands for that of any interface.
    is_provisional: bool,
}

impl Defaults {
    /// Reads the membership without locking the state file, so that an agent may be running.
    ///
    /// # Errors
    /// The state file is unreadable.
    pub fn inspect(data_dir: &Path) -> Result<Self, Failure> {
        Ok(Self { membership: Membership::read(data_dir, Store::copy_of)?, ..Self::default() })
    }
}

impl Host for Defaults {
    fn name(&self) -> Result<String, ConfigError> {
        let name = SystemHost.name()?;
        let stored = self.membership.as_ref().filter(|_| !is_node_name(&name));
        Ok(stored.map_or(name, |stored| stored.name.clone()))
    }

    fn default_address(&self) -> Result<IpAddr, ConfigError> {
        let Some(stored) = self.membership.as_ref().map(|stored| stored.address.ip()) else {
            return SystemHost.default_address();
        };
        if self.expects_address || SystemHost::addresses()?.iter().any(|(_, own)| *own == stored) {
            return Ok(stored);
        }
        match SystemHost.default_address() {
            // The peers' tunnels cannot reach an address of the other family.
            Ok(new) if new.is_ipv4() == stored.is_ipv4() => Ok(new),
            Ok(_) | Err(ConfigError::NoAdvertise(_)) => Ok(stored),
            Err(error) => Err(error),
        }
    }

    fn interface_address(&self, interface: &str) -> Result<IpAddr, ConfigError> {
        match self.membership.as_ref().map(|stored| stored.address.ip()) {
            Some(placeholder) if self.is_provisional => Ok(placeholder),
            // Without an address the agent waits: the stored one may belong to another interface.
            stored => Ok(choose_on_interface(interface, &SystemHost::addresses()?, stored)?),
        }
    }

    fn current_dir(&self) -> PathBuf {
        SystemHost.current_dir()
    }
}

/// Validates the settings that do not depend on the host. The result has placeholders for the
/// default name and address.
///
/// # Errors
/// The configuration is invalid.
pub fn provisional(sources: &Sources) -> Result<Config, ConfigError> {
    let given = sources.merged();
    let ip = [given.local_address, given.advertise].iter().flatten().find_map(HostAddress::ip);
    let ip = ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let membership = Some(Membership { name: "weft".to_owned(), address: SocketAddr::new(ip, 0) });
    sources.config(&Defaults { membership, expects_address: true, is_provisional: true })
}

/// The result of one attempt to start.
enum Attempt {
    Start(Box<Config>),
    Wait(Failure),
}

/// Returns the configuration once the agent can start with it, or `None` after `stop`. Also returns
/// the member's address if it is missing and a detected one replaces it. `returned` is such an
/// address that has since come back.
///
/// # Errors
/// The configuration is invalid, or the state file is unreadable.
pub async fn wait(
    sources: &Sources,
    returned: Option<IpAddr>,
    stop: &CancellationToken,
) -> Result<Option<(Config, Option<IpAddr>)>, Failure> {
    // Such starts do not need the state file yet. Without root, the next step reports that.
    let is_root = nix::unistd::geteuid().is_root();
    let is_configured = matches!(sources.merged().advertise, Some(HostAddress::Ip(_)));
    if (!is_root || is_configured)
        && let Ok(config) = sources.config(&SystemHost)
        && (!is_root || is_unobstructed(&config).await)
    {
        return Ok(Some((config, None)));
    }
    let Config { data_dir, socket, .. } = provisional(sources)?;
    // The run directory is empty after a boot.
    let is_boot = RuntimeInfo::read(&socket).is_none();
    let mut membership = Membership::read(&data_dir, Store::open)?;
    let own = membership.as_mut().filter(|_| !is_configured).map(|stored| {
        stored.address.set_ip(returned.unwrap_or(stored.address.ip()));
        stored.address.ip()
    });
    let mut defaults = Defaults { membership, ..Defaults::default() };
    let (started, mut notice) = (Instant::now(), WaitNotice::new(&socket));
    let (mut reported, mut has_released_runtimes) = (None, false);
    loop {
        let is_late = started.elapsed() >= GRACE_PERIOD;
        defaults.expects_address = is_boot && !is_late;
        let cause = match attempt(sources, &defaults, is_boot).await? {
            Attempt::Start(config) => {
                notify(NotifyState::Status(""));
                let replaced =
                    own.filter(|own| *own != config.advertise && SystemHost::lacks_address(*own));
                return Ok(Some((*config, replaced)));
            }
            Attempt::Wait(cause) => cause,
        };
        if reported.as_ref() != Some(&cause) {
            tracing::warn!(%cause, hint = cause.hint(), "waiting to start");
            notify(NotifyState::Status(&format!("waiting to start: {cause}")));
            notice.publish(&cause.to_string(), cause.hint().unwrap_or_default());
            reported = Some(cause);
        }
        // Containers on other networks must not wait for Weft any longer.
        if is_late && !std::mem::replace(&mut has_released_runtimes, true) {
            notify(NotifyState::Ready);
        }
        if stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_none() {
            return Ok(None);
        }
    }
}

async fn is_unobstructed(config: &Config) -> bool {
    !SystemHost::lacks_address(config.local_address) && bind_gossip(config).await.is_ok()
}

/// Returns whether the node is in a cluster. The state file must be closed.
pub(crate) fn is_member(config: &Config) -> Result<bool, Failure> {
    Ok(Membership::read(&config.data_dir, Store::open)?.is_some())
}

pub(crate) async fn bind_gossip(config: &Config) -> Result<(UdpSocket, TcpListener), Failure> {
    let at = SocketAddr::new(unspecified(config.advertise), config.port);
    let refused = |protocol: &str, error: io::Error| {
        let hint = if error.kind() == io::ErrorKind::AddrInUse {
            "stop the agent or program that uses the port, or choose another --port on all nodes"
        } else {
            "check --advertise and --port"
        };
        Failure::failed(format!("cannot bind {protocol} port `{at}`: {error}")).with_hint(hint)
    };
    let udp = UdpSocket::bind(at).await.map_err(|error| refused("UDP", error))?;
    // The default buffer holds only a few hundred small datagrams. If enlarging it is not
    // permitted, more datagrams are lost during bursts.
    let _ = setsockopt(&udp, sockopt::RcvBufForce, &RECEIVE_BUFFER);
    let tcp = TcpListener::bind(at).await.map_err(|error| refused("TCP", error))?;
    Ok((udp, tcp))
}

pub(crate) fn missing_address(address: IpAddr) -> Failure {
    Failure::failed(format!("address `{address}` is not assigned to any interface of this host"))
        .with_hint(
            "set --advertise to an address of this host (`ip address` lists them); behind NAT, \
             set `local_address` (WEFT_LOCAL_ADDRESS) to the host's own address",
        )
}

async fn attempt(sources: &Sources, host: &Defaults, is_boot: bool) -> Result<Attempt, Failure> {
    let config = match sources.config(host) {
        Ok(config) => Box::new(config),
        Err(
            error @ (ConfigError::Host { .. }
            | ConfigError::NoAdvertise(
                AdvertiseError::NoRoute | AdvertiseError::NoAddress(_),
            )),
        ) => return Ok(Attempt::Wait(error.into())),
        Err(error) => return Err(error.into()),
    };
    // An address or port that has never worked may be a mistake, which the start reports at once.
    let stored = host.membership.as_ref().map(|stored| stored.address);
    let Some(stored) = stored.filter(|stored| stored.ip() == config.advertise) else {
        return Ok(Attempt::Start(config));
    };
    // The state has no `local_address`. Except at boot, it may have just been edited.
    let address = config.local_address;
    if SystemHost::lacks_address(address) {
        if host.expects_address {
            return Ok(Attempt::Wait(missing_address(address)));
        } else if !is_boot && address != config.advertise {
            return Err(missing_address(address));
        }
    }
    Ok(match bind_gossip(&config).await {
        Err(cause) if stored.port() == config.port => Attempt::Wait(cause),
        Ok(_) | Err(_) => Attempt::Start(config),
    })
}

/// Lets `weft doctor` read the configuration as the next start will.
pub fn remember_command_line(file: Option<PathBuf>, flags: Layer) {
    COMMAND_LINE.get_or_init(|| (file, flags));
}

/// Returns why the agent would not start again, if the configuration or the host has changed.
pub(crate) fn next_start_failure(
    membership: Option<Membership>,
    running: &crate::runtime::settings::Settings,
) -> Option<Failure> {
    let (file, flags) = COMMAND_LINE.get()?;
    let host = Defaults { membership, ..Defaults::default() };
    let config = Sources::read(file.as_deref(), flags.clone(), |key| std::env::var_os(key))
        .and_then(|sources| sources.config(&host));
    Some(match config {
        Err(error) => Failure::from(error),
        // The check `address` reports the loss of the current address.
        Ok(Config { local_address: new, .. })
            if new != running.local_address && SystemHost::lacks_address(new) =>
        {
            missing_address(new)
        }
        Ok(Config { data_dir, .. })
            if host.membership.is_some()
                && fs::exists(data_dir.join(STATE_FILE)).is_ok_and(|exists| !exists) =>
        {
            Failure::failed(format!("`{}` lacks this node's state file", data_dir.display()))
                .with_hint("restore `data_dir`, or stop the agent and move the directory there")
        }
        Ok(_) => return None,
    })
}
