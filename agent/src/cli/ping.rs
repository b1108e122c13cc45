//! `weft ping`.

use clap::Args;

use crate::cli::{Connection, Output};

/// Sends packets through the tunnel to another host, and reports the latency.
///
/// The packets take the same path as container traffic: VXLAN over the same uplink to the same UDP
/// port. By default, they are as large as a container's largest packet. They cannot be fragmented.
/// The other host's agent replies, so you need no container or network.
///
/// If no reply arrives, the command reports which traffic does get through, and exits with code 1.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft ping node-b
  weft ping node-b --size 1400 --count 10
  weft ping node-b --json | jq .avg_us")]
pub(crate) struct PingArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Number of packets to send
    #[arg(long, short, default_value_t = 4, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) count: u32,
    /// Packet size as a container sends it, including the IP header [default: the largest possible]
    #[arg(long, short, value_name = "BYTES",
          value_parser = clap::value_parser!(u32).range(64..=65_000))]
    pub(crate) size: Option<u32>,
    /// Node to ping: name, address, ID or ID prefix; a trailing :PORT is ignored
    #[arg(value_name = "NODE")]
    pub(crate) node: String,
}
