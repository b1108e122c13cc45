//! Attaches and removes all eBPF filters, by comparing the wanted with the observed filters.
//! This comparison serves new links, the previous agent's links and repairs.

use nix::errno::Errno;
use weft_collections::SharedSort;

use super::object::Entry;
use super::program::Hook;
use crate::kernel::connection::Connection;
use crate::kernel::error::{NetlinkError, Tolerate};
use crate::kernel::identifiers::{EGRESS_GROUP, TRANSIT_GROUP};
use crate::kernel::link::{self, Link};
use crate::kernel::tc::{self, Attached, Qdisc, Slot};

/// Links get their filters in this order, and lose them in the reverse order. Ports come last,
/// because no request may be translated before its reply can be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LinkRole {
    /// A VXLAN device.
    Tunnel,
    /// The network's end of a transit veth, which carries the fast path's packets.
    Transit,
    /// The host's end of a transit veth.
    HostTransit,
    /// The network's end of its egress link.
    Gateway,
    /// A container's bridge port.
    Port,
    /// One of the host's own links.
    Uplink,
    /// A veth that Docker gives a container.
    Engine,
}

/// A link that can have filters.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) role: LinkRole,
}

impl Target {
    /// Classifies a link of a network's namespace.
    pub(crate) fn of(link: Link) -> Option<Self> {
        let role = match (link.kind.as_str(), link.group) {
            ("vxlan", _) => LinkRole::Tunnel,
            ("veth", TRANSIT_GROUP) => LinkRole::Transit,
            ("veth", EGRESS_GROUP) => LinkRole::Gateway,
            ("veth", _) => LinkRole::Port,
            _ => return None,
        };
        Some(Self { index: link.index, name: link.name, role })
    }

    pub(crate) async fn list(network: &mut Connection) -> Result<Vec<Self>, NetlinkError> {
        Ok(link::list_cached(network).await?.into_iter().filter_map(Self::of).collect())
    }
}

/// What a slot should hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Placement<T> {
    Attach(T),
    /// Whatever it holds now.
    Keep,
    Remove,
}

/// The wanted state of one slot of one link.
#[derive(Debug)]
pub(crate) struct Wanted<'a> {
    /// The program's position in the list of programs.
    pub(crate) program: usize,
    /// The filter is attached even if its program has failed on a tunnel.
    pub(crate) is_required: bool,
    pub(crate) link: u32,
    pub(crate) hook: &'static Hook,
    /// The hook's slot, except on Docker's veths, which have slots for each network.
    pub(crate) slot: Slot,
    /// The function and the class id; `None` for an empty slot.
    pub(crate) filter: Option<(&'a Entry, u16)>,
}

/// Makes the slots hold the wanted filters. Returns the outcome of each change with its program.
/// `port_qdisc` is added to a port that has no qdisc.
pub(crate) async fn reconcile(
    connection: &mut Connection,
    wanted: Vec<Wanted<'_>>,
    port_qdisc: Qdisc,
) -> Result<Vec<(usize, Result<(), NetlinkError>)>, NetlinkError> {
    let slots: Vec<_> = wanted.iter().map(|one| (one.link, one.slot)).collect();
    let observed = tc::programs_in(connection, &slots).await?;
    let (mut outcomes, mut incomplete, mut failed_links) = (Vec::new(), Vec::new(), Vec::new());
    for step in steps(wanted, observed) {
        let is_port = step.hook.role == LinkRole::Port;
        if is_port && !step.is_required && incomplete.contains(&step.program) {
            continue;
        }
        // A veth of Docker's keeps its old filter until it has the new one.
        if step.hook.role == LinkRole::Engine
            && step.filter.is_none()
            && failed_links.contains(&step.link)
        {
            continue;
        }
        let done = execute(connection, &step, port_qdisc).await;
        // The link has disappeared if its container has just exited.
        match done.tolerate(&[Errno::ENODEV]) {
            Err(error) if error.lost_responses() => return Err(error),
            done => {
                incomplete.extend((done.is_err() && !is_port).then_some(step.program));
                if done.is_err() {
                    failed_links.push(step.link);
                }
                outcomes.push((step.program, done));
            }
        }
    }
    Ok(outcomes)
}

/// Selects the slots that differ, in the order in which they must change.
fn steps(wanted: Vec<Wanted<'_>>, observed: Vec<Option<Attached>>) -> Vec<Wanted<'_>> {
    let differing = wanted.into_iter().zip(observed).filter(|(wanted, observed)| {
        wanted.filter.map(|(entry, class)| Attached { id: entry.id, class }) != *observed
    });
    let mut steps: Vec<_> = differing.map(|(wanted, _)| wanted).collect();
    steps.shared_sort_by_key(|step| (step.filter.is_none(), step.hook.role));
    let attachments = steps.partition_point(|step| step.filter.is_some());
    steps[attachments..].reverse();
    steps
}

async fn execute(
    connection: &mut Connection,
    step: &Wanted<'_>,
    port_qdisc: Qdisc,
) -> Result<(), NetlinkError> {
    let Wanted { link, hook, slot, filter, .. } = *step;
    let Some((entry, class)) = filter else { return tc::detach(connection, link, slot).await };
    let qdisc = if hook.role == LinkRole::Port { port_qdisc } else { Qdisc::Clsact };
    if tc::ensure_qdisc(connection, link, qdisc).await? != qdisc && hook.role == LinkRole::Engine {
        let doing = format!("add `clsact` to link {link}, which has an `ingress` qdisc");
        return Err(NetlinkError::io(doing, Errno::EEXIST));
    }
    let program = tc::Program { name: hook.name, program: &entry.fd, class };
    tc::attach(connection, link, slot, &program).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_the_last_to_get_a_filter_and_the_first_to_lose_it() {
        static PORT: Hook = Hook::new(LinkRole::Port, tc::BALANCER, "port");
        static TUNNEL: Hook = Hook::new(LinkRole::Tunnel, tc::BALANCER, "tunnel");
        let entry = Entry { fd: tempfile::tempfile().unwrap().into(), id: 7 };
        let (filter, found) = (Some((&entry, 1)), |id, class| Some(Attached { id, class }));
        let slots = [
            (&TUNNEL, None, found(7, 1)),
            (&PORT, None, found(7, 1)),
            (&PORT, filter, found(6, 1)),
            (&PORT, filter, found(7, 2)),
            (&TUNNEL, filter, None),
            (&PORT, filter, found(7, 1)),
            (&PORT, None, None),
        ];
        let wanted = |(link, (hook, filter, _))| Wanted {
            program: 0,
            is_required: false,
            link,
            hook,
            slot: tc::BALANCER,
            filter,
        };
        let steps = steps((0..).zip(slots).map(wanted).collect(), slots.map(|it| it.2).into());
        assert_eq!(steps.iter().map(|step| step.link).collect::<Vec<_>>(), [4, 2, 3, 1, 0]);
    }
}
