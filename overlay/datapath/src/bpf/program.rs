//! The interface of an eBPF program. A program owns its maps, and never attaches a filter.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::IpAddr;
use std::time::Instant;

use weft_collections::SortedMap;
use weft_planner::op::{Bridge, FdbEntry, KernelOp, Neighbour, Vxlan};
use weft_planner::{Network, Planner};

use super::Maps;
use super::attachments::{LinkRole, Placement, Target};
use super::capacity::Resizable;
use super::desired::{Desired, Devices, Port};
use crate::kernel::error::NetlinkError;
use crate::kernel::tc::Slot;

pub(crate) type Opened = Result<Box<dyn Program>, NetlinkError>;

/// What is known about a program before it is loaded.
#[derive(Debug)]
pub(crate) struct Spec {
    /// The name in `weft doctor` and in the metrics.
    pub(crate) name: &'static str,
    /// The object that `scripts/ebpf` compiles.
    pub(crate) object: &'static [u8],
    /// The hooks of one link are attached in this order.
    pub(crate) hooks: &'static [Hook],
    /// The maps that the next agent reuses. A map needs a new name if its type, its flags or a
    /// fixed size changes, because aya refuses to reuse a map that differs.
    pub(crate) reused: &'static [&'static str],
    /// The maps whose sizes are configurable, in groups.
    pub(crate) tables: &'static [&'static [Resizable]],
    /// The reused maps hold all that the program needs. It then runs wherever the previous agent
    /// ran it, even while its need is [`Need::Unknown`].
    pub(crate) resumes: bool,
    /// The program stays loaded while no network uses it.
    pub(crate) is_resident: bool,
    /// The highest network number. A network's number is part of its filters' class ids.
    pub(crate) number_max: u16,
    /// Whether the network with this namespace needs the program.
    pub(crate) need: fn(&Desired, &str, &Devices) -> Need,
    /// Whether a new link must stay down in a network that needs the program and lacks it.
    pub(crate) fails_closed: fn(&Desired, &str) -> bool,
    /// Takes the maps, on a blocking thread. Entries of other networks than those with these
    /// numbers are orphans.
    pub(crate) open: fn(&mut Maps, &Desired, &BTreeSet<u16>) -> Opened,
}

impl Spec {
    pub(super) fn resizable(&self) -> impl Iterator<Item = &'static Resizable> + use<> {
        self.tables.iter().copied().flatten()
    }
}

/// A filter on each link with a role.
#[derive(Debug)]
pub(crate) struct Hook {
    pub(crate) role: LinkRole,
    pub(crate) slot: Slot,
    /// The function in the object.
    pub(crate) entry: &'static str,
    /// The filter's name after `weft_`.
    pub(crate) name: &'static str,
    /// The filter's class id is this plus the network's number.
    pub(crate) first_class: u16,
}

impl Hook {
    pub(crate) const fn new(role: LinkRole, slot: Slot, entry: &'static str) -> Self {
        Self { role, slot, entry, name: entry, first_class: 0 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    Yes,
    No,
    /// The network keeps the filters if it has them.
    Unknown,
}

/// A network that uses a program.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Context<'a> {
    /// The network's number in this program's maps.
    pub(crate) number: u16,
    pub(crate) devices: &'a Devices,
    pub(crate) desired: &'a Desired,
}

/// A change in a network. A program that starts in a network, or has failed there, receives all of
/// the network's devices. So a repeated change must be harmless.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Change<'a> {
    Bridge(&'a Bridge),
    /// A working VXLAN device, with all its entries.
    Tunnel(&'a Vxlan, &'a BTreeSet<FdbEntry>, &'a BTreeSet<Neighbour>),
    /// A VXLAN device is broken, or is about to be deleted.
    TunnelDown(&'a str),
    Port(&'a Port),
    PortRemoved(&'a Port),
    /// FDB and neighbour operations have succeeded.
    Entries(&'a [&'a KernelOp]),
    /// These are all links of the namespace.
    Links(&'a [Target]),
    /// The desired backends of these virtual IPs have changed. `Planned` follows.
    Backends(&'a [IpAddr]),
    /// The planner's state or the desired state may have changed.
    Planned(&'a Planner, &'a Network),
}

/// A loaded program. Only the methods that run on a blocking thread may walk a map.
pub(crate) trait Program: Any + Debug + Send + Sync {
    /// Writes a change into the maps.
    fn apply(&mut self, network: Context<'_>, change: Change<'_>) -> Result<(), NetlinkError>;

    /// Deletes the entries of a network that has no filters any more, on a blocking thread.
    fn remove(&mut self, number: u16) -> Result<(), NetlinkError>;

    /// Whether a link gets its filters, and with which number.
    fn placement(&self, network: Context<'_>, _link: &Target) -> Placement<u16> {
        Placement::Attach(network.number)
    }

    /// Whether [`Self::configure`] has work to do.
    fn is_outdated(&self, _desired: &Desired, _network: (&str, u16)) -> bool {
        false
    }

    /// Writes a network's large tables, on a blocking thread.
    fn configure(&mut self, _desired: &Desired, _network: (&str, u16)) -> Result<(), NetlinkError> {
        Ok(())
    }

    /// Whether a network whose need is [`Need::Unknown`] can lose its filters.
    fn is_idle(&self, _number: u16) -> bool {
        false
    }

    /// Does periodic work about once a second, given the planner's networks by number.
    fn maintain(
        &mut self,
        _planner: &Planner,
        _networks: &SortedMap<u16, &Network>,
        _now: Instant,
    ) -> Result<(), NetlinkError> {
        Ok(())
    }
}

/// Returns the first free number after `last`. A number is thus not reused soon, while connection
/// tables may still refer to it.
pub(crate) fn next_number(last: u16, max: u16, taken: &BTreeSet<u16>) -> Result<u16, NetlinkError> {
    let mut numbers = (last..max).chain(0..last).map(|number| number + 1);
    numbers.find(|number| !taken.contains(number)).ok_or_else(|| {
        let limit = std::io::Error::other(format!("the limit is {max}"));
        NetlinkError::io("add a network to an eBPF program", limit)
    })
}
