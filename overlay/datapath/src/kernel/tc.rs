//! Attaches and removes `tc` filters, and defines the order in which they run. The filters stay
//! attached when the agent exits.
//!
//! The kernel pauses a link for a few milliseconds when `clsact` is added or removed, and drops its
//! outgoing packets. So the qdisc is added only to idle links and never removed; only the filters
//! change.

use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_ECHO, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcHeader, TcMessage,
    TcOption, TcStats,
};
use nix::errno::Errno;
use weft_collections::{SortedMap, SortedSet};

use super::connection::Connection;
use super::error::{NetlinkError, Tolerate};

/// The parent handle of ingress filters. It is the same for the `ingress` and `clsact` qdiscs.
const FILTERS: TcHandle = TcHandle::new(u16::MAX, TcHandle::MIN_INGRESS);
/// The parent of egress filters, which need `clsact`.
const EGRESS_FILTERS: TcHandle = TcHandle::new(u16::MAX, TcHandle::MIN_EGRESS);
/// The errors for a link without a qdisc, a deleted link, and a kernel without filters.
const NO_FILTERS: [Errno; 3] = [Errno::EINVAL, Errno::ENODEV, Errno::EOPNOTSUPP];

/// The position of a filter. Lower priorities run first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) priority: u16,
    /// The filter's handle. Handle 0 selects all filters with this priority.
    handle: u16,
    parent: TcHandle,
}

const fn ingress(priority: u16, handle: u16) -> Slot {
    Slot { priority, handle, parent: FILTERS }
}

/// The slot of one network's policy filter on one of Docker's veths.
pub(crate) const fn engine_policy(to_container: bool, number: u16) -> Slot {
    Slot { handle: number, parent: if to_container { EGRESS_FILTERS } else { FILTERS }, ..POLICY }
}

/// The former slot of the [`LIMIT`] filter, which the migration at startup clears.
pub(crate) const OLD_LIMIT: Slot = ingress(1, 0);
pub(crate) const PORT_FILTER: Slot = ingress(7900, 1);
pub(crate) const PROBE_REPLY: Slot = ingress(7901, 1);
pub(crate) const POLICY: Slot = ingress(7905, 1);
pub(crate) const RETURN_PATH: Slot = ingress(7910, 1);
pub(crate) const RETURN_PATH_OUT: Slot = Slot { parent: EGRESS_FILTERS, ..RETURN_PATH };
pub(crate) const BALANCER: Slot = ingress(7920, 1);
pub(crate) const POLICY_AFTER_BALANCER: Slot = ingress(7930, 1);
/// The slot of the filter that redirects an endpoint's packets to its bandwidth-limiting `ifb`
/// device. Redirected packets skip all later filters.
pub(crate) const LIMIT: Slot = ingress(7940, 0);
/// The slot of the fast path's program on Weft's own links. On the uplink, this slot holds a helper
/// program that marks packets, and the program in [`UPLINK`] handles only marked packets.
pub(crate) const FAST_PATH: Slot = ingress(7950, 1);
/// The slot of the fast path's receiving program on the uplink. It runs last, so that the host's
/// own mirroring and policing filters still see tunnel packets.
pub(crate) const UPLINK: Slot = ingress(65_500, 7950);

/// A qdisc that holds ingress filters. A link has at most one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Qdisc {
    Clsact,
    Ingress,
}

impl Qdisc {
    const fn kind(self) -> &'static str {
        match self {
            Self::Clsact => "clsact",
            Self::Ingress => "ingress",
        }
    }
}

/// A program to attach, and its class id.
pub(crate) struct Program<'a, F> {
    pub(crate) name: &'a str,
    pub(crate) program: &'a F,
    /// The tc class id, from which the program reads the number of its segment or network. 0 sets
    /// no class id.
    pub(crate) class: u16,
}

/// `tc qdisc add dev LINK KIND`, unless the link already has an `ingress` or `clsact` qdisc.
/// Returns the link's qdisc.
pub(crate) async fn ensure_qdisc(
    connection: &mut Connection,
    link: u32,
    wanted: Qdisc,
) -> Result<Qdisc, NetlinkError> {
    if let Some(present) = qdisc(connection, link).await? {
        return Ok(present);
    }
    let mut header = header(link, TcHandle::INGRESS);
    header.handle = TcHandle::new(u16::MAX, 0);
    let message = TcMessage::from_parts(header, vec![TcAttribute::Kind(wanted.kind().to_owned())]);
    let request = (RouteNetlinkMessage::NewQdisc(message), NLM_F_CREATE | NLM_F_EXCL);
    connection.change(|| format!("add qdisc `{}` to link {link}", wanted.kind()), request).await?;
    Ok(wanted)
}

/// `tc filter replace dev LINK ingress prio PRIORITY handle HANDLE bpf da pinned PROGRAM classid
/// NUMBER`, which is atomic.
pub(crate) async fn attach<F: AsFd>(
    connection: &mut Connection,
    link: u32,
    slot: Slot,
    wanted: &Program<'_, F>,
) -> Result<(), NetlinkError> {
    let mut options = vec![
        TcFilterBpfOption::ProgFd(wanted.program.as_fd().as_raw_fd().cast_unsigned()),
        TcFilterBpfOption::ProgName(format!("weft_{}", wanted.name)),
        TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
    ];
    if wanted.class != 0 {
        options.push(TcFilterBpfOption::ClassId(TcHandle::new(0, wanted.class)));
    }
    let options = options.into_iter().map(TcOption::Bpf).collect();
    let message = with_options(filter(link, slot), TcFilterBpf::KIND, options);
    let request = (RouteNetlinkMessage::NewFilter(message), NLM_F_CREATE | NLM_F_REPLACE);
    connection.change(|| format!("attach `{}` to link {link}", wanted.name), request).await
}

/// `tc filter show dev LINK ingress`.
pub(crate) async fn filters(
    connection: &mut Connection,
    link: u32,
) -> Result<Vec<TcMessage>, NetlinkError> {
    filters_below(connection, link, FILTERS).await
}

async fn filters_below(
    connection: &mut Connection,
    link: u32,
    parent: TcHandle,
) -> Result<Vec<TcMessage>, NetlinkError> {
    let message = TcMessage::from_parts(header(link, parent), Vec::new());
    let request = RouteNetlinkMessage::GetFilter(message);
    let found = match connection.dump(|| "list traffic filters".to_owned(), request).await {
        Err(error) if NO_FILTERS.iter().any(|errno| error.is(*errno)) => Vec::new(),
        found => found?,
    };
    let filters = found.into_iter().filter_map(|answer| match answer {
        RouteNetlinkMessage::NewFilter(filter) => Some(filter),
        _ => None,
    });
    Ok(filters.collect())
}

pub(crate) fn is_in(filter: &TcMessage, slot: Slot) -> bool {
    filter.header.info >> 16 == u32::from(slot.priority)
}

/// A program that is attached to a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Attached {
    /// The kernel's id of the program; 0 for classic BPF.
    pub(crate) id: u32,
    pub(crate) class: u16,
}

/// The BPF filters below one parent, by priority and handle.
pub(crate) type Programs = SortedMap<(u16, u16), Attached>;

/// Returns the program in each of these slots, which are given with their links.
pub(crate) async fn programs_in(
    connection: &mut Connection,
    slots: &[(u32, Slot)],
) -> Result<Vec<Option<Attached>>, NetlinkError> {
    if let Some(cache) = &mut connection.cache {
        cache.current();
    }
    let mut found = Vec::with_capacity(slots.len());
    for (link, slot) in slots {
        let (parent, key) = (u32::from(slot.parent), (slot.priority, slot.handle));
        let cached = connection.cache.as_mut().and_then(|it| it.entries_mut().filters.get(link));
        if let Some(programs) = cached.and_then(|parents| parents.get(&parent)) {
            found.push(programs.get(&key).copied());
            continue;
        }
        let filters = filters_below(connection, *link, slot.parent).await?;
        let programs: Programs = filters.iter().filter_map(program_of).collect();
        found.push(programs.get(&key).copied());
        if let Some(cache) = &mut connection.cache {
            cache.entries_mut().filters.entry(*link).or_default().insert(parent, programs);
        }
    }
    Ok(found)
}

/// Returns the programs that have a slot's priority, by handle.
pub(crate) async fn programs_beside(
    connection: &mut Connection,
    link: u32,
    slot: Slot,
) -> Result<SortedMap<u16, Attached>, NetlinkError> {
    let filters = filters_below(connection, link, slot.parent).await?;
    let found = filters.iter().filter(|filter| is_in(filter, slot)).filter_map(program_of);
    Ok(found.map(|((_, handle), program)| (handle, program)).collect())
}

fn program_of(filter: &TcMessage) -> Option<((u16, u16), Attached)> {
    let mut attached = None;
    for option in options(filter) {
        let TcOption::Bpf(option) = option else { return None };
        let attached = attached.get_or_insert(Attached { id: 0, class: 0 });
        match option {
            TcFilterBpfOption::ProgId(id) => attached.id = *id,
            TcFilterBpfOption::ClassId(class) if class.major == 0 => attached.class = class.minor,
            _ => {}
        }
    }
    Some((((filter.header.info >> 16) as u16, filter.header.handle.minor), attached?))
}

/// `tc filter del dev LINK ingress prio PRIORITY handle HANDLE`, if the filter exists.
pub(crate) async fn detach(
    connection: &mut Connection,
    link: u32,
    slot: Slot,
) -> Result<(), NetlinkError> {
    let message = TcMessage::from_parts(filter(link, slot), Vec::new());
    let request = (RouteNetlinkMessage::DelFilter(message), 0);
    let removed = connection.change(|| format!("remove a filter of link {link}"), request).await;
    removed.tolerate(&[Errno::ENOENT, Errno::EINVAL, Errno::ENODEV])
}

/// The links that have a `clsact` qdisc: `tc qdisc show | grep clsact`.
pub(crate) async fn hooked(connection: &mut Connection) -> Result<SortedSet<u32>, NetlinkError> {
    let request = RouteNetlinkMessage::GetQdisc(TcMessage::default());
    let found = connection.dump(|| "list qdiscs".to_owned(), request).await?;
    let found = found.iter().filter(|answer| kind(answer) == Some(Qdisc::Clsact));
    Ok(found.filter_map(index).collect())
}

/// `tc -s qdisc show dev LINK root`.
pub(crate) async fn root_stats(
    connection: &mut Connection,
    link: u32,
) -> Result<Option<TcStats>, NetlinkError> {
    let message = TcMessage::from_parts(header(link, TcHandle::ROOT), vec![]);
    let request = (RouteNetlinkMessage::GetQdisc(message), NLM_F_ECHO);
    let found = connection.request(|| format!("read the qdisc of link {link}"), request).await?;
    let attributes = found.into_iter().flat_map(|answer| {
        let RouteNetlinkMessage::NewQdisc(message) = answer else { return Vec::new() };
        message.attributes
    });
    let mut stats = attributes.filter_map(|attribute| {
        let TcAttribute::Stats(stats) = attribute else { return None };
        Some(stats)
    });
    Ok(stats.next())
}

/// `tc qdisc show dev LINK ingress`.
pub(crate) async fn qdisc(
    connection: &mut Connection,
    link: u32,
) -> Result<Option<Qdisc>, NetlinkError> {
    let header = header(link, TcHandle::INGRESS);
    let request = RouteNetlinkMessage::GetQdisc(TcMessage::from_parts(header, vec![]));
    let doing = || format!("read the ingress qdisc of link {link}");
    // The kernel responds with a notification, which the requester receives only with NLM_F_ECHO.
    match connection.request(doing, (request, NLM_F_ECHO)).await {
        Err(error) if error.is(Errno::ENOENT) => Ok(None),
        found => Ok(found?.iter().find_map(kind)),
    }
}

fn kind(answer: &RouteNetlinkMessage) -> Option<Qdisc> {
    let RouteNetlinkMessage::NewQdisc(message) = answer else { return None };
    message.attributes.iter().find_map(|attribute| match attribute {
        TcAttribute::Kind(kind) => {
            [Qdisc::Clsact, Qdisc::Ingress].into_iter().find(|q| q.kind() == kind.as_str())
        }
        _ => None,
    })
}

fn index(answer: &RouteNetlinkMessage) -> Option<u32> {
    let RouteNetlinkMessage::NewQdisc(message) = answer else { return None };
    Some(message.header.index.cast_unsigned())
}

/// A message for a kind of qdisc or filter.
pub(super) fn with_options(header: TcHeader, kind: &str, options: Vec<TcOption>) -> TcMessage {
    let attributes = vec![TcAttribute::Kind(kind.to_owned()), TcAttribute::Options(options)];
    TcMessage::from_parts(header, attributes)
}

/// The options of a qdisc or filter. Empty for a kind that the packet library does not decode.
pub(super) fn options(message: &TcMessage) -> &[TcOption] {
    let found = message.attributes.iter().find_map(|attribute| match attribute {
        TcAttribute::Options(options) => Some(options.as_slice()),
        _ => None,
    });
    found.unwrap_or_default()
}

/// The header of a filter for all protocols.
pub(crate) fn filter(link: u32, slot: Slot) -> TcHeader {
    let mut header = header(link, slot.parent);
    header.handle = TcHandle::new(0, slot.handle);
    header.info = u32::from(slot.priority) << 16 | u32::from(3_u16.to_be());
    header
}

pub(crate) fn header(link: u32, parent: TcHandle) -> TcHeader {
    let mut header = TcHeader::default();
    header.index = link.cast_signed();
    header.parent = parent;
    header
}
