//! Checks for encrypted networks.

use weft_agent_client::encryption::{ACCEPT_HINT, EncryptRequest, EncryptionStatus};
use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::views::{Condition, Finding};
use weft_agent_client::{firewall, network_options};
use weft_api::Definition;
use weft_api::control::NetworkResource;
use weft_datapath::kernel::error::NetlinkError;

/// The first release of Linux that has WireGuard.
const WIREGUARD_SINCE: (u32, u32) = (5, 6);

/// The last remedy of a host that cannot create an encrypted cluster.
pub const OPT_OUT_HINT: &str = "for an unencrypted cluster, use `--encrypted=false` or the \
    setting `encrypted = false`";

/// The cause of a failed test of WireGuard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The kernel lacks WireGuard, and `wireguard-go` is missing or cannot run.
    Kernel,
    /// Any other error, of which a busy port is the usual one.
    Port,
}

/// Why this host cannot encrypt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Unsupported {
    /// The cause, which selects the hint.
    pub obstacle: Obstacle,
    /// The error, for the user.
    pub text: String,
}

impl From<NetlinkError> for Unsupported {
    fn from(error: NetlinkError) -> Self {
        let obstacle = if error.lacks_wireguard() { Obstacle::Kernel } else { Obstacle::Port };
        Self { obstacle, text: error.to_string() }
    }
}

/// Returns the hint for an encryption error on the kernel `release`.
pub fn remedy(obstacle: Obstacle, release: &str) -> String {
    if obstacle == Obstacle::Port {
        return "`ss -lunp` shows which program uses the port; or set another `wireguard_port`"
            .to_owned();
    }
    let mut parts = release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    let version = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let fallback = "or install `wireguard-go`, which is slower, needs `/dev/net/tun`, and is of \
                    no use to Weft's image or plugin";
    if version < WIREGUARD_SINCE {
        return format!(
            "WireGuard needs Linux 5.6, and this is {release}: boot a newer kernel, {fallback}"
        );
    }
    format!(
        "install this kernel's package of extra modules (`linux-modules-extra-{release}` \
         on Ubuntu, `kernel-modules-{release}` on Fedora and RHEL 9), then `modprobe wireguard`; \
         if there is none, boot a kernel with CONFIG_WIREGUARD, {fallback}"
    )
}

/// Reports whether this host can join encrypted networks, given the test result `tried`. A failed
/// test is a problem only if the cluster uses WireGuard.
pub fn host_support(
    tried: Result<(), Unsupported>,
    release: &str,
    networks: &[NetworkResource],
    is_used: bool,
) -> Finding {
    let encrypted = networks.iter().filter(|network| is_encrypted(network));
    let encrypted: Vec<&str> = encrypted.map(|network| network.name.as_str()).collect();
    match tried {
        Ok(()) => Finding::ok(
            Condition::EncryptionOk,
            format!("works; {} networks are encrypted", encrypted.len()),
        ),
        Err(error) if !is_used => {
            Finding::ok(Condition::EncryptionUnneeded, format!("{error}; no network is encrypted"))
        }
        Err(error) => {
            let detail = if encrypted.is_empty() {
                format!("this host has no encrypted tunnels: {error}")
            } else {
                format!("no container here can join `{}`: {error}", encrypted.join("`, `"))
            };
            Finding::fail(Condition::EncryptionUnavailable, detail, remedy(error.obstacle, release))
                .with_error(&error.text)
        }
    }
}

/// Reports a host that is not in a cluster yet, and cannot encrypt. It may be about to join an
/// unencrypted cluster, so this is only a warning.
pub fn before_join(error: &Unsupported, release: &str) -> Finding {
    Finding::warn(
        Condition::EncryptionUnavailable,
        format!("this host cannot create or join an encrypted cluster: {error}"),
        format!("{}; {OPT_OUT_HINT}", remedy(error.obstacle, release)),
    )
    .with_error(&error.text)
}

/// Reports a peer that does not answer inside WireGuard.
pub fn no_keys(member: &str, port: u16) -> Finding {
    Finding::fail(
        Condition::TunnelHandshakeFailed(member),
        format!("the WireGuard handshake fails: no reply from the peer's UDP port {port}"),
        format!(
            "on both hosts and in the cloud's security groups, {}; if the port is open, run \
             `weft doctor` on the peer, which may lack WireGuard, and check whether either host's \
             clock was set back",
            firewall::allow(&format!("UDP port {port}"))
        ),
    )
}

/// Reports networks that requested encryption but are unencrypted. Releases before 0.2 ignored the
/// option.
pub fn ignored_encryption(networks: &[NetworkResource]) -> Vec<Finding> {
    let asks = |network: &&NetworkResource| {
        !is_encrypted(network) && network_options::encryption_of(&network.options) == Ok(Some(true))
    };
    let checks = networks.iter().filter(asks).map(|network| {
        Finding::warn(
            Condition::EncryptionIgnored(&network.name),
            "the network has the option `encrypted` but is not encrypted, because release 0.1.0 \
             created it",
            format!("run `{}`", EncryptRequest::Network(network.name.clone()).command()),
        )
    });
    checks.collect()
}

/// Reports networks on public addresses that an earlier release's default has left unencrypted.
pub fn plaintext(status: &EncryptionStatus) -> Option<Finding> {
    let names = status.unencrypted_networks.iter().map(|name| format!("`{name}`"));
    let names = Some(names.collect::<Vec<_>>()).filter(|names| !names.is_empty())?;
    let risk = status.risk(&format!("the traffic of {}", abridged(&names)))?;
    let command = EncryptRequest::All.command();
    let hint = format!("run `{command}`, which keeps the containers running; {ACCEPT_HINT}");
    Some(Finding::warn(Condition::PlaintextPublic, risk, hint))
}

/// Reports the commands that have started to encrypt networks, and have not reported success.
pub fn unfinished(status: &EncryptionStatus) -> Option<Finding> {
    let commands = status.unfinished.iter().map(|request| format!("`{}`", request.command()));
    let commands = Some(commands.collect::<Vec<_>>()).filter(|all| !all.is_empty())?;
    let commands = abridged(&commands);
    Some(Finding::warn(
        Condition::EncryptionUnfinished,
        format!("{commands} has not finished, so some hosts may still use plaintext"),
        format!("unless it is still running, repeat {commands}"),
    ))
}

/// Returns whether the network's traffic between hosts is encrypted.
pub fn is_encrypted(network: &NetworkResource) -> bool {
    network.driver == Definition::ENCRYPTED_OVERLAY
}
