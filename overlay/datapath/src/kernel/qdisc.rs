//! Qdiscs that limit an endpoint's bandwidth, on its port in the network's namespace.
//!
//! Traffic to the endpoint is shaped on the port itself. Traffic from the endpoint is redirected
//! through a shaped `ifb` device and then continues on its path. This delays excess packets, where
//! a policer would drop them.

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Nla};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionGeneric, TcActionMirrorOption, TcActionOption,
    TcActionType, TcAttribute, TcFilterU32Option, TcHandle, TcMessage, TcMirror,
    TcMirrorActionType, TcOption, TcU32Key, TcU32Selector, TcU32SelectorFlags,
};
use rtnetlink::LinkIfb;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::op::{Limit, Limits};

use super::connection::Connection;
use super::error::NetlinkError;
use super::link;
use super::message::{find_attribute, number};
use super::tc::{self, Qdisc, header};

/// `TCA_OPTIONS` (linux/rtnetlink.h). The packet library does not decode those of `tbf`.
const OPTIONS: u16 = 2;
/// `TCA_TBF_PARMS` (linux/pkt_sched.h): the `tc_tbf_qopt` structure.
const PARAMETERS: u16 = 1;
/// `TCA_TBF_RATE64`: the rate in bytes per second.
const RATE64: u16 = 4;
/// `TCA_TBF_BURST`: the burst in bytes.
const BURST: u16 = 6;
/// `TC_LINKLAYER_ETHERNET`. With a link layer set, the kernel computes transmission times itself
/// and needs no rate table.
const ETHERNET: u8 = 1;
/// The byte offset of the sustained rate in `tc_tbf_qopt`. The peak rate comes later.
const RATE_AT: usize = 8;
/// The rate in bytes per second is divided by this number to get the queue size beyond the burst,
/// which is therefore 25 ms of traffic.
const QUEUED_SHARE: u64 = 40;

/// Sets or updates a port's limits in one or both directions.
///
/// # Errors
/// The port does not exist, or the kernel has no `tbf` or `ifb`.
pub async fn ensure_limits(
    network: &mut Connection,
    port: &str,
    shaper: &str,
    limits: &Limits,
) -> Result<(), NetlinkError> {
    let port_index = link::get(network, port).await?.index;
    if let Some(limit) = limits.ingress {
        shape(network, port, port_index, limit).await?;
    }
    let Some(limit) = limits.egress else { return Ok(()) };
    if link::find(network, shaper).await?.is_none() {
        let message = LinkIfb::new(shaper).build();
        link::create(network, || format!("create `{shaper}`"), message).await?;
    }
    let shaper_index = link::get(network, shaper).await?.index;
    shape(network, shaper, shaper_index, limit).await?;
    link::set_up(network, shaper).await?;
    redirect_to_shaper(network, port, port_index, shaper_index).await
}

/// `tc qdisc replace dev NAME root tbf rate RATE burst BYTES limit BYTES`.
async fn shape(
    network: &mut Connection,
    name: &str,
    index: u32,
    limit: Limit,
) -> Result<(), NetlinkError> {
    let queued = limit.rate_bytes_s / QUEUED_SHARE + u64::from(limit.burst_bytes);
    let queued = u32::try_from(queued).unwrap_or(u32::MAX);
    let mut parameters = [0; 36];
    parameters[1] = ETHERNET;
    let rate = u32::try_from(limit.rate_bytes_s).unwrap_or(u32::MAX);
    parameters[RATE_AT..RATE_AT + 4].copy_from_slice(&rate.to_ne_bytes());
    parameters[24..28].copy_from_slice(&queued.to_ne_bytes());
    let options = [
        DefaultNla::new(PARAMETERS, parameters.to_vec()),
        DefaultNla::new(RATE64, limit.rate_bytes_s.to_ne_bytes().to_vec()),
        DefaultNla::new(BURST, limit.burst_bytes.to_ne_bytes().to_vec()),
    ];
    let options = options.map(TcOption::Other).into();
    let message = tc::with_options(header(index, TcHandle::ROOT), "tbf", options);
    let request = (RouteNetlinkMessage::NewQdisc(message), NLM_F_CREATE | NLM_F_REPLACE);
    network.change(|| format!("limit `{name}`"), request).await
}

/// `tc qdisc add dev PORT ingress; tc filter add dev PORT ingress protocol all u32 match u32 0 0
/// action mirred egress redirect dev SHAPER`. A correct filter is kept, and a wrong one is
/// replaced.
async fn redirect_to_shaper(
    network: &mut Connection,
    port: &str,
    index: u32,
    shaper: u32,
) -> Result<(), NetlinkError> {
    tc::ensure_qdisc(network, index, Qdisc::Ingress).await?;
    let filters = tc::filters(network, index).await?;
    if !filters.iter().any(|f| tc::is_in(f, tc::LIMIT) && target_of(f) == Some(shaper)) {
        // Remove only the outdated filter. The qdisc must stay, because the anti-spoofing port
        // filter is attached to it.
        tc::detach(network, index, tc::LIMIT).await?;
        let message = redirect(index, TcMirrorActionType::EgressRedir, shaper);
        let request = (RouteNetlinkMessage::NewFilter(message), NLM_F_CREATE | NLM_F_EXCL);
        network
            .change(|| format!("redirect `{port}` to its bandwidth-limiting device"), request)
            .await?;
    }
    Ok(())
}

/// Makes all frames that a link receives arrive on `target` instead.
pub(crate) async fn redirect_to_ingress(
    connection: &mut Connection,
    index: u32,
    target: u32,
) -> Result<(), NetlinkError> {
    tc::ensure_qdisc(connection, index, Qdisc::Ingress).await?;
    tc::detach(connection, index, tc::LIMIT).await?;
    let message = redirect(index, TcMirrorActionType::IngressRedir, target);
    let request = (RouteNetlinkMessage::NewFilter(message), NLM_F_CREATE | NLM_F_EXCL);
    connection.change(|| format!("redirect link {index} to link {target}"), request).await
}

/// A filter that redirects every frame to the ingress or egress of `target`.
fn redirect(index: u32, direction: TcMirrorActionType, target: u32) -> TcMessage {
    let mut generic = TcActionGeneric::default();
    generic.action = TcActionType::Stolen;
    let mirror = TcMirror::new(generic, direction, target);
    let mut action = TcAction::default();
    action.attributes = vec![
        TcActionAttribute::Kind("mirred".to_owned()),
        TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Params(
            mirror,
        ))]),
    ];
    let mut any = TcU32Selector::default();
    any.flags = TcU32SelectorFlags::Terminal;
    any.keys = vec![TcU32Key::default()];
    let options = vec![TcFilterU32Option::Selector(any), TcFilterU32Option::Action(vec![action])];
    let options = options.into_iter().map(TcOption::U32).collect();
    tc::with_options(tc::filter(index, tc::LIMIT), "u32", options)
}

fn target_of(filter: &TcMessage) -> Option<u32> {
    let actions = tc::options(filter).iter().find_map(|option| match option {
        TcOption::U32(TcFilterU32Option::Action(actions)) => Some(actions),
        _ => None,
    })?;
    let attributes = actions.iter().flat_map(|action| &action.attributes);
    attributes.into_iter().find_map(|attribute| match attribute {
        TcActionAttribute::Options(options) => options.iter().find_map(|option| match option {
            TcActionOption::Mirror(TcActionMirrorOption::Params(mirror)) => Some(mirror.ifindex),
            _ => None,
        }),
        _ => None,
    })
}

/// The qdiscs and redirects that limit the links of a namespace.
#[derive(Debug, Default)]
pub(crate) struct Qdiscs {
    /// Rates of shaped links in bytes per second, by index.
    pub(crate) rates: SortedMap<u32, u64>,
    /// The redirect targets of each link that has an ingress qdisc.
    pub(crate) redirects: SortedMap<u32, SortedSet<u32>>,
}

/// Reads the limits of all links: `tc qdisc show`, and `tc filter show` for ingress qdiscs.
///
/// # Errors
/// When the kernel refuses.
pub(crate) async fn list(network: &mut Connection) -> Result<Qdiscs, NetlinkError> {
    let request = RouteNetlinkMessage::GetQdisc(TcMessage::default());
    let mut found = Qdiscs::default();
    for answer in network.dump(|| "list qdiscs".to_owned(), request).await? {
        let RouteNetlinkMessage::NewQdisc(message) = answer else { continue };
        let index = message.header.index.cast_unsigned();
        let kind = message.attributes.iter().find_map(|attribute| match attribute {
            TcAttribute::Kind(kind) => Some(kind.as_str()),
            _ => None,
        });
        match kind {
            Some("tbf") => found.rates.extend(rate_of(&message).map(|rate| (index, rate))),
            Some("ingress" | "clsact") => {
                found.redirects.insert(index, SortedSet::new());
            }
            _ => {}
        }
    }
    if found.rates.is_empty() {
        // No link is rate-limited, so skip reading each port's filters for redirects.
        return Ok(found);
    }
    for (index, targets) in &mut found.redirects {
        *targets = tc::filters(network, *index).await?.iter().filter_map(target_of).collect();
    }
    Ok(found)
}

fn rate_of(message: &TcMessage) -> Option<u64> {
    let options = message.attributes.iter().find_map(|attribute| match attribute {
        TcAttribute::Other(other) if other.kind_bare() == OPTIONS => Some(other.value()),
        _ => None,
    })?;
    if let Some(rate) = find_attribute(options, RATE64) {
        return rate.try_into().ok().map(u64::from_ne_bytes);
    }
    number(find_attribute(options, PARAMETERS)?, RATE_AT).map(u64::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::{bridge, namespace};

    #[tokio::test]
    async fn limits_are_read_back_as_root() {
        let namespace = namespace::make_anonymous().unwrap();
        let mut network = Connection::open(&namespace).await.unwrap();
        bridge::ensure_plain(&mut network, "port").await.unwrap();
        let limit = |rate_bytes_s| Some(Limit { rate_bytes_s, burst_bytes: 1 << 20 });
        let limits = Limits { ingress: limit(125_000), egress: limit(5_000_000_000) };

        ensure_limits(&mut network, "port", "shaper", &limits).await.unwrap();

        let port = link::get(&mut network, "port").await.unwrap().index;
        let shaper = link::get(&mut network, "shaper").await.unwrap().index;
        let found = list(&mut network).await.unwrap();
        assert_eq!(found.rates.get(&port), Some(&125_000));
        assert_eq!(found.rates.get(&shaper), Some(&5_000_000_000));
        assert_eq!(found.redirects.get(&port), Some(&SortedSet::from_iter([shaper])));
    }
}
