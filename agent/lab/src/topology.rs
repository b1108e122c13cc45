//! The simulated network between a test cluster's hosts: a bridge, and one namespace per host
//! attached to it.
//!
//! The bridge has its own namespace, because Docker's firewall rules drop bridged frames in the
//! machine's main namespace.

use nix::errno::Errno;
use weft_agent_client::failure::Failure;
use weft_api::Vni;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::{Namespace, make_pinned};
use weft_datapath::kernel::{address, bridge, link, veth, vxlan};
use weft_planner::op::{Flooded, Origin, Vxlan};

use super::plan::Plan;

const BRIDGE: &str = "underlay";
const UPLINK: &str = "eth0";
const UPLINK_MTU: u32 = 1500;
const ENDPOINT_MTU: u32 = UPLINK_MTU - 50;
const PROBE: &str = "probe";

/// Creates the underlay and returns the hosts' namespaces.
pub(super) async fn create_underlay(plan: &Plan) -> Result<Vec<Namespace>, Failure> {
    std::fs::create_dir_all(plan.pins()).map_err(|error| {
        Failure::failed(format!("cannot create `{}`: {error}", plan.pins().display()))
    })?;
    let namespace = make_pinned(&plan.bridge_namespace).map_err(explain)?;
    let mut connection = Connection::open(&namespace).await.map_err(explain)?;
    link::set_up(&mut connection, "lo").await.map_err(explain)?;
    bridge::ensure_plain(&mut connection, BRIDGE).await.map_err(explain)?;
    expect_vxlan(&mut connection, plan).await?;
    let mut hosts = Vec::with_capacity(plan.hosts.len());
    for host in &plan.hosts {
        let namespace = make_pinned(&host.namespace).map_err(explain)?;
        let (near, far) = (veth::End::named(&host.name), veth::End::named(UPLINK));
        veth::create(&mut connection, &near, &far, &namespace, UPLINK_MTU)
            .await
            .map_err(explain)?;
        link::set_master(&mut connection, &host.name, BRIDGE).await.map_err(explain)?;
        link::set_up(&mut connection, &host.name).await.map_err(explain)?;
        let mut inside = Connection::open(&namespace).await.map_err(explain)?;
        link::set_up(&mut inside, "lo").await.map_err(explain)?;
        link::set_up(&mut inside, UPLINK).await.map_err(explain)?;
        let index = link::get(&mut inside, UPLINK).await.map_err(explain)?.index;
        address::add(&mut inside, index, host.address).await.map_err(explain)?;
        hosts.push(namespace);
    }
    Ok(hosts)
}

/// Creates and deletes a VXLAN device, because no file shows whether the kernel supports them.
async fn expect_vxlan(connection: &mut Connection, plan: &Plan) -> Result<(), Failure> {
    let namespace = Namespace::open(&plan.bridge_namespace).map_err(explain)?;
    let mut second = Connection::open(&namespace).await.map_err(explain)?;
    let Some(host) = plan.hosts.first() else { return Ok(()) };
    let wanted = Vxlan {
        origin: Origin::Host,
        floods: Flooded::Nothing,
        name: PROBE.to_owned(),
        vni: Vni::new(1).expect("1 is a VNI"),
        port: 4789,
        local: host.address.ip(),
        mtu: ENDPOINT_MTU,
        bridge: BRIDGE.to_owned(),
    };
    let made = vxlan::ensure(connection, &mut second, &namespace, &wanted).await;
    if let Err(error) = &made
        && error.is(Errno::EOPNOTSUPP)
    {
        return Err(Failure::failed("this kernel does not support VXLAN")
            .with_hint("load the module with `modprobe vxlan`, or use a kernel that has it"));
    }
    made.map_err(explain)?;
    link::remove(connection, PROBE).await.map_err(explain)
}

/// Converts a netlink error, and adds a hint if permission was denied.
pub(super) fn explain(error: NetlinkError) -> Failure {
    let is_denied = error.is(Errno::EPERM) || error.is(Errno::EACCES);
    let failure = Failure::failed(error.to_string());
    if is_denied {
        failure.with_hint(
            "a lab needs root with CAP_SYS_ADMIN and CAP_NET_ADMIN; in a container, run it with \
             --privileged",
        )
    } else {
        failure
    }
}
