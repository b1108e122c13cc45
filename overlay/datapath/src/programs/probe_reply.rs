//! Lets the kernel answer tunnel probes, also while the agent is stopped (ADR 79).
//!
//! A filter on the [probe device](crate::kernel::probe) turns a request into a reply, and sends it
//! through the same device. The request's destination MAC selects the FDB entry for the reply.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use nix::errno::Errno;
use weft_planner::names::PROBE_NAMESPACE;
use weft_planner::op::FdbEntry;

use crate::bpf::{self, object};
use crate::kernel::connection::Connection;
use crate::kernel::error::{NetlinkError, Tolerate};
use crate::kernel::namespace::{self, Namespace};
use crate::kernel::probe::{self, LINK};
use crate::kernel::vxlan::Shape;
use crate::kernel::{fdb, link, tc};

static OBJECT: &[u8] = aya::include_bytes_aligned!("probe_reply/probe_reply.o");

/// The probe device. It outlives the agent if the host has the devices of a network.
#[derive(Debug)]
pub struct Responder {
    namespace: Namespace,
    /// The directory of the networks' namespaces.
    pins: Option<PathBuf>,
    needs_filter: bool,
    /// The FDB entries, once this agent has written them.
    entries: Option<BTreeSet<FdbEntry>>,
}

impl Responder {
    /// Adopts the previous agent's device, or creates one. Without `pins`, only the agent answers.
    ///
    /// # Errors
    /// The same as those of [`probe::make`].
    pub async fn open(
        pins: Option<PathBuf>,
        (local, port): (IpAddr, u16),
    ) -> Result<Self, NetlinkError> {
        let pin = pins.as_ref().map(|pins| pins.join(PROBE_NAMESPACE));
        let mut adopted = None;
        if let Some(pin) = pin.filter(|pin| namespace::is_pinned(pin)) {
            let namespace = Namespace::open(&pin)?;
            let mut connection = Connection::open(&namespace).await?;
            let found = link::find(&mut connection, LINK).await?.filter(|link| link.up);
            let shape = found.and_then(|link| Shape::of(&link, None));
            if shape.is_some_and(|shape| (shape.local, shape.port) == (Some(local), port)) {
                adopted = Some(namespace);
            } else {
                link::remove(&mut connection, LINK).await?;
                namespace::unpin(pin)?;
            }
        }
        let namespace = match adopted {
            Some(namespace) => namespace,
            None => probe::make(&Namespace::current()?, port, local).await?,
        };
        Ok(Self { namespace, pins, needs_filter: true, entries: None })
    }

    /// The namespace of the device.
    pub const fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Sets the destinations of replies, and attaches the filter once the host has a network.
    ///
    /// # Errors
    /// The kernel refuses a change. The next call tries again.
    pub async fn update(&mut self, wanted: BTreeSet<FdbEntry>) -> Result<(), NetlinkError> {
        let needs_filter = self.update_pin()? && self.needs_filter;
        if !needs_filter && self.entries.as_ref() == Some(&wanted) {
            return Ok(());
        }
        let mut connection = Connection::open(&self.namespace).await?;
        let index = link::get(&mut connection, LINK).await?.index;
        let found = BTreeSet::from_iter(fdb::list(&mut connection, index).await?);
        let removals = found.difference(&wanted).map(|it| fdb::remove_request(index, it));
        let additions = wanted.difference(&found).map(|it| fdb::replace_request(index, it));
        for request in removals.chain(additions).collect::<Vec<_>>() {
            let doing = || "set the FDB entries of the probe device".to_owned();
            connection.change(doing, request).await.tolerate(&[Errno::ENOENT])?;
        }
        self.entries = Some(wanted);
        if needs_filter {
            attach(&mut connection, index).await?;
            self.needs_filter = false;
        }
        Ok(())
    }

    /// Pins the namespace exactly while a network has one. Returns whether it is pinned.
    fn update_pin(&self) -> Result<bool, NetlinkError> {
        let Some(pins) = &self.pins else { return Ok(false) };
        let (all, pin) = (namespace::list_pinned(pins)?, pins.join(PROBE_NAMESPACE));
        let is_needed = all.iter().any(|name| name != PROBE_NAMESPACE);
        match (is_needed, namespace::is_pinned(&pin)) {
            (true, false) => namespace::pin(&self.namespace, &pin)?,
            (false, true) => namespace::unpin(pin)?,
            _ => {}
        }
        Ok(is_needed)
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if let Err(error) = self.update_pin() {
            tracing::warn!(%error, "cannot update the namespace of the probe device");
        }
    }
}

/// Does nothing on a host without eBPF, where the agent answers all probes.
async fn attach(connection: &mut Connection, index: u32) -> Result<(), NetlinkError> {
    let load = || {
        let is_supported = bpf::probe::missing_support().is_none();
        is_supported.then(|| object::load_without_maps(OBJECT, "answer")).transpose()
    };
    let loaded = tokio::task::spawn_blocking(load).await;
    let Some(program) = loaded.map_err(|error| bpf::failed("load `answer`", error))?? else {
        return Ok(());
    };
    tc::ensure_qdisc(connection, index, tc::Qdisc::Ingress).await?;
    let filter = tc::Program { name: "probe_reply", program: &program, class: 0 };
    tc::attach(connection, index, tc::PROBE_REPLY, &filter).await
}
