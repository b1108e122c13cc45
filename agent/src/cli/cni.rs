//! `weft cni`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::cli::value::cni_name;
use crate::cli::{Connection, Output};

/// The default of Nomad's `cni_config_dir`.
const NOMAD_CONF_DIR: &str = "/opt/cni/config";

/// Sets up Weft for CNI runtimes, such as containerd and Nomad.
///
/// Container Network Interface (CNI) runtimes include containerd, CRI-O, Nomad and nerdctl. The
/// `weft-cni` plugin is the `weft` binary under another name.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:\n  weft cni install")]
pub(crate) enum CniCommand {
    Install(CniInstallArgs),
}

/// Installs the `weft-cni` plugin and a network configuration.
///
/// The command copies this binary to `weft-cni` and writes the configuration to `10-weft.conflist`.
/// Each file is written atomically. Without `--force`, the command keeps a package's links to the
/// plugin and a configuration that already uses the plugin, and writes nothing if either file
/// belongs to another program.
///
/// If the `portmap` plugin is installed, the configuration uses it to publish ports. With
/// `--nomad`, Weft publishes them itself. A non-default `--socket` is written into the
/// configuration, so that the plugin can reach the agent.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft cni install
  weft cni install --nomad
  weft cni install --kubernetes --subnet 10.244.0.0/16
  weft cni install --network pods --conf-dir /etc/cni/net.d
  weft cni install --bin-dir /opt/cni/bin --force --json")]
pub(crate) struct CniInstallArgs {
    /// The agent that the plugin connects to.
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Plugin directory; can be repeated [default: /opt/cni/bin, and /usr/lib/cni if it exists]
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub(crate) bin_dir: Vec<PathBuf>,
    /// Directory for the network configuration
    #[arg(long, default_value = "/etc/cni/net.d", value_name = "DIR")]
    #[arg(default_value_if("nomad", "true", NOMAD_CONF_DIR))]
    #[arg(value_hint = clap::ValueHint::DirPath)]
    pub(crate) conf_dir: PathBuf,
    /// Network to attach containers to; created when the first container is attached
    #[arg(long, default_value = "weft", value_parser = cni_name, value_name = "NAME")]
    pub(crate) network: String,
    /// Encrypt the network's traffic between hosts [default: the cluster's choice]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) encrypted: Option<bool>,
    /// Overwrite an existing configuration, and files that do not belong to Weft
    #[arg(long)]
    pub(crate) force: bool,
    #[arg(long, help = format!("Configure DNS and published ports for Nomad, in {NOMAD_CONF_DIR}"))]
    pub(crate) nomad: bool,
    /// Make the network this node's pod network: create it, and expose it to the host
    #[arg(long, requires = "subnet", conflicts_with = "nomad")]
    pub(crate) kubernetes: bool,
    /// The cluster's pod range, as in kube-proxy's --cluster-cidr; one per address family
    #[arg(long, value_name = "CIDR", requires = "kubernetes", value_delimiter = ',')]
    pub(crate) subnet: Vec<ipnetwork::IpNetwork>,
}
