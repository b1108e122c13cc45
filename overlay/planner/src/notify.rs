//! Validates and applies events of the peer table.

use std::collections::VecDeque;
use std::net::IpAddr;

use weft_api::EndpointId;

use crate::PEERS_MAX;
use crate::endpoint::{family_v4, family_v6};
use crate::error::Refusal;
use crate::network::Network;
use crate::op::KernelOp;
use crate::peer_db::Peer;
use crate::planner::{Event, Host};
use crate::record::PeerRecord;

/// Whether an event describes a remote or a local endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventSource {
    /// The event describes an endpoint on another node, or nothing indicates that the endpoint is
    /// local.
    Peer,
    /// The record has this node's tunnel address (VTEP), so it describes a current or former local
    /// endpoint.
    Own,
}

/// Applies one change of the peer table to a network. If the change is rejected, the remote
/// endpoint's previous record stays in effect.
pub(crate) fn apply(
    network: &mut Network,
    host: &Host,
    event: Event,
    key: &str,
    value: &[u8],
    ops: &mut VecDeque<KernelOp>,
) -> Result<EventSource, Refusal> {
    let endpoint: EndpointId = key.parse().map_err(|_| Refusal::BadKey(key.to_owned()))?;
    let (source, peer) = match event {
        Event::Create | Event::Update => {
            let record = PeerRecord::decode(value).map_err(|e| Refusal::Malformed(endpoint, e))?;
            if record.vtep == host.vtep {
                (EventSource::Own, None)
            } else {
                (EventSource::Peer, Some(check(network, host, endpoint, &record)?))
            }
        }
        Event::Delete => (EventSource::Peer, None),
    };
    let is_new = peer.is_some() && !network.peers.contains(endpoint);
    if is_new && network.peers.len() >= PEERS_MAX {
        return Err(Refusal::Full(network.id));
    }
    let built = network.is_built();
    let (peers, entries) = network.peers_and_entries();
    peers.set_peer(endpoint, peer, |change| {
        if built {
            ops.push_back(entries.op(change));
        }
    });
    Ok(source)
}

fn check(
    network: &Network,
    host: &Host,
    endpoint: EndpointId,
    record: &PeerRecord,
) -> Result<Peer, Refusal> {
    let PeerRecord { mac, vtep, stamp, replaces, .. } = *record;
    if !is_reachable(vtep, host.vtep) {
        return Err(Refusal::BadVtep { endpoint, vtep });
    }
    if !network.admits(mac) {
        return Err(Refusal::BadMac { endpoint, mac });
    }
    let (v4, v6) = (record.v4.and_then(family_v4), record.v6.and_then(family_v6));
    let place = |ip: IpAddr| match network.place(ip) {
        Ok((segment, _)) => Ok(segment),
        Err(_) => Err(Refusal::AddressOutside { endpoint, address: ip }),
    };
    let of_v4 = v4.map(|ip| place(ip.into())).transpose()?;
    let of_v6 = v6.map(|ip| place(ip.into())).transpose()?;
    let segment = match (of_v4, of_v6) {
        (Some(a), Some(b)) if a != b => return Err(Refusal::TwoSegments(endpoint)),
        (Some(segment), _) | (None, Some(segment)) => segment,
        (None, None) => {
            return Err(Refusal::Malformed(endpoint, crate::record::RecordError::NoAddress));
        }
    };
    Ok(Peer { segment, v4, v6, mac, vtep, stamp, replaces })
}

/// Whether a tunnel from the local address `own` can reach `vtep`, which must be a unicast address
/// of the same family.
fn is_reachable(vtep: IpAddr, own: IpAddr) -> bool {
    let broadcast = match vtep {
        IpAddr::V4(vtep) => vtep.is_broadcast(),
        IpAddr::V6(vtep) => vtep.to_ipv4_mapped().is_some(),
    };
    vtep.is_ipv4() == own.is_ipv4()
        && !broadcast
        && !vtep.is_unspecified()
        && !vtep.is_multicast()
        && (!vtep.is_loopback() || own.is_loopback())
}
