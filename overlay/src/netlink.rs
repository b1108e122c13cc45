//! Executes kernel operations and reads the kernel state.

pub use weft_datapath::executor::{self, Executor};
pub use weft_datapath::firewall as nft;
pub use weft_datapath::kernel::connection::Connection;
pub use weft_datapath::kernel::error::NetlinkError;
pub use weft_datapath::kernel::namespace::Namespace;
pub use weft_datapath::kernel::{
    address, announce, bridge, connection, endpoint, error, fdb, link, namespace, neigh,
    neighbour_tables, probe, qdisc, route, rule, sandbox, sysctl, traffic, veth, vxlan, wireguard,
};
pub use weft_datapath::programs::fast_path;
pub use weft_datapath::routing::{blocking_routes, egress, exempt_addresses, reply_routes, uplink};
pub use weft_datapath::{observe_network, watch};

pub use self::compat::*;

/// The names that renamed modules had in earlier releases.
mod compat {
    pub use weft_datapath::programs::fast_path as shortcut;
    pub use weft_datapath::routing::{
        blocking_routes as barred, egress as way_out, exempt_addresses as spared,
    };
}
