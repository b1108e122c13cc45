//! Fuzzes the parsers of external input. A parsed value must survive a round trip.

use std::path::Path;

use cni::libcni::{conf_from_bytes, conf_list_from_bytes};
use cni::types::{CniResult, CommonArgs, NetConf, load_args};
use cni::version::{ALL, PluginInfo};
use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_agent_client::config::Layer;
use weft_agent_client::policy::file;
use weft_agent_client::token::Credential;
use weft_api::control;
use weft_api::plugin::{ipam, network};
use weft_ipam::{Space, join_allocations, join_ranges};
use weft_planner::{PEER_TABLE, PeerRecord, decode_table_entry};
use weft_policy::{Ports, Selector};

/// Decodes the input as a value of the peer table, which describes an endpoint to other hosts.
pub fn record(bytes: &[u8]) {
    let _described = decode_table_entry(PEER_TABLE, "key", bytes);
    if let Ok(record) = PeerRecord::decode(bytes) {
        assert_eq!(PeerRecord::decode(&record.encode()), Ok(record));
    }
}

/// Parses the input as an invitation or join token that a user typed.
pub fn token(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(token) = text.parse::<Credential>() {
        let round_trip =
            token.to_text().parse::<Credential>().map(|round_trip| round_trip.to_text());
        assert_eq!(round_trip.ok(), Some(token.to_text()));
    }
}

/// Splits the input into two values of a replicated IPAM record (address ranges or allocations).
/// Merging the two values must be commutative and idempotent.
pub fn cluster_records(bytes: &[u8]) {
    let _space = Space::from_subject(bytes);
    let Some((cut, bytes)) = bytes.split_first() else { return };
    let (one, other) = bytes.split_at(usize::from(*cut).min(bytes.len()));
    for join in [join_ranges, join_allocations] {
        let joined = |first: &[u8], second: &[u8]| {
            // Normalise the first value by merging it into an empty record, as happens to every
            // value before it is stored.
            let first = join(None, first).ok().flatten()?;
            let changed = join(Some(&first), second).ok()?;
            Some(changed.unwrap_or(first))
        };
        let both = joined(one, other);
        assert_eq!(both, joined(other, one));
        if let Some(both) = both {
            for part in [one, other, &both] {
                assert_eq!(join(Some(&both), part).ok(), Some(None), "joined again");
            }
        }
    }
}

/// Parses the input as a selector, as a port range and as a policy file.
pub fn policy(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(selector) = text.parse::<Selector>() {
        assert_eq!(selector.to_string().parse(), Ok(selector));
    }
    if let Ok(ports) = text.parse::<Ports>() {
        assert_eq!(ports.to_string().parse(), Ok(ports));
    }
    if let Ok(policy) = file::parse(&text, Some("fuzz")) {
        assert_eq!(serde_json::from_slice(&policy.to_json()).ok().as_ref(), Some(&policy));
        assert_eq!(file::parse(&policy.to_string(), None).as_ref(), Ok(&policy));
        let _either = weft_policy::run_tests(&policy, &Default::default(), &Default::default());
    }
}

/// Parses the input as the agent's configuration file.
pub fn config(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _either = Layer::from_toml(Path::new("weft.toml"), &text);
}

/// Parses the input as a CNI configuration, CNI arguments, a plugin result and cache contents.
pub fn cni(bytes: &[u8]) {
    let _either = (conf_list_from_bytes(bytes), conf_from_bytes(bytes), PluginInfo::decode(bytes));
    let _either = (NetConf::decode(bytes), CniResult::from_plugin("1.0.0", bytes));
    let _either = load_args(&String::from_utf8_lossy(bytes), &mut CommonArgs::default());
    let Ok(result) = CniResult::from_slice(bytes) else { return };
    for version in ALL {
        let Ok(other) = result.to_version(version) else { continue };
        let text = serde_json::to_vec(&other).expect("a result has text keys only");
        CniResult::from_slice(&text).expect("what is written can be read");
    }
}

/// Parses the input as request bodies of the plugin socket and the control socket.
pub fn plugin(bytes: &[u8]) {
    round_trip::<network::CreateNetworkRequest>(bytes);
    round_trip::<network::CreateEndpointRequest>(bytes);
    round_trip::<network::JoinRequest>(bytes);
    round_trip::<network::AllocateNetworkRequest>(bytes);
    round_trip::<ipam::RequestPoolRequest>(bytes);
    round_trip::<ipam::RequestAddressRequest>(bytes);
    round_trip::<ipam::RequestAddressResponse>(bytes);
    round_trip::<control::NetworkCreate>(bytes);
    round_trip::<control::AttachRequest>(bytes);
    round_trip::<control::AttachmentAdd>(bytes);
}

fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) {
    let Ok(read) = serde_json::from_slice::<T>(bytes) else { return };
    let written = serde_json::to_value(&read).expect("text keys only");
    let read: T = serde_json::from_value(written.clone()).expect("what is written can be read");
    assert_eq!(serde_json::to_value(&read).expect("text keys only"), written);
}
