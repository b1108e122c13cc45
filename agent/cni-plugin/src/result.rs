//! Builds ADD's result in the requested version, and merges it with that of earlier plugins.

use cni::skel::{CmdArgs, Reply};
use cni::types::{CniResult, Code, Dns, NetConf, PluginError, Route, v100};
use cni::version::{CURRENT, parse_prev_result};
use serde_json::{Map, Value};
use weft_api::cidr::default_prefix;
use weft_api::control::AttachmentResource;

/// The first CNI version whose results include each interface's MTU.
const WITH_MTU: &str = "1.1.0";

/// Validates and returns `prevResult`.
pub(super) fn previous(conf: &NetConf) -> Result<Option<CniResult>, PluginError> {
    let mut conf = conf.clone();
    parse_prev_result(&mut conf)
        .map_err(|error| PluginError::new(Code::DECODING_FAILURE, error.to_string()))?;
    Ok(conf.prev_result)
}

/// Builds the reply. It extends the previous plugin's raw result, so that unknown fields are
/// preserved.
pub(super) fn reply(
    args: &CmdArgs,
    attached: &AttachmentResource,
    dns: &Dns,
    conf: &NetConf,
) -> Result<Reply, PluginError> {
    let encode_error = |error: &dyn std::fmt::Display| {
        PluginError::new(Code::INTERNAL, format!("cannot encode the result: {error}"))
    };
    let own = CniResult::V100(own(args, attached, dns)?);
    let own = own.to_version(&args.version).map_err(|error| encode_error(&error))?;
    let Some(before) = conf.raw_prev_result.clone() else { return Ok(Reply::Result(own)) };
    let own = serde_json::to_value(own).map_err(|error| encode_error(&error))?;
    let joined = join(before, own.as_object().cloned().unwrap_or_default(), &args.version);
    let text = serde_json::to_string_pretty(&joined).map_err(|error| encode_error(&error))?;
    Ok(Reply::Raw(text.into_bytes()))
}

/// Describes the container's interface and its addresses.
///
/// No host interface is listed, because the veth peer is not in the host's namespace, and the
/// interfaces that are there are shared between containers. The reference `bandwidth` plugin would
/// throttle such a shared interface if its index happened to equal the veth peer's index.
fn own(
    args: &CmdArgs,
    attached: &AttachmentResource,
    dns: &Dns,
) -> Result<v100::Result, PluginError> {
    let endpoint = &attached.endpoint;
    let sandbox = endpoint.sandbox.as_ref().ok_or_else(|| {
        PluginError::new(Code::INTERNAL, "the agent's response has no network namespace")
    })?;
    let mtu = sandbox.mtu.filter(|_| args.version == WITH_MTU).unwrap_or_default();
    let interface = v100::Interface {
        name: args.if_name.clone(),
        mac: endpoint.mac.map(|mac| mac.to_string()).unwrap_or_default(),
        mtu: mtu.into(),
        sandbox: args.netns.clone(),
        ..v100::Interface::default()
    };
    let families =
        [(endpoint.address, sandbox.gateway), (endpoint.address_ipv6, sandbox.gateway_ipv6)];
    let ips = families.iter().filter_map(|(address, gateway)| {
        address.map(|address| v100::IpConfig { interface: Some(0), address, gateway: *gateway })
    });
    let gateways = families.iter().filter_map(|(_, gateway)| *gateway);
    let defaults = gateways.map(|gateway| Route::new(default_prefix(gateway), Some(gateway)));
    let others = sandbox.routes.iter().map(|route| Route::new(route.destination, route.next_hop));
    Ok(v100::Result {
        cni_version: CURRENT.to_owned(),
        dns: dns.clone(),
        interfaces: vec![interface],
        ips: ips.collect(),
        routes: defaults.chain(others).collect(),
    })
}

/// Appends this plugin's result, `own`, to the previous plugin's result. Interface indices in `own`
/// are shifted past the previous interfaces. The DNS settings of `own` take precedence unless they
/// are empty.
fn join(
    mut before: Map<String, Value>,
    own: Map<String, Value>,
    version: &str,
) -> Map<String, Value> {
    let shift = before.get("interfaces").and_then(Value::as_array).map_or(0, Vec::len);
    before.insert("cniVersion".to_owned(), version.into());
    for (key, value) in own {
        match (key.as_str(), value) {
            ("cniVersion", _) => {}
            ("dns", dns) if dns.as_object().is_none_or(Map::is_empty) => {}
            (_, Value::Array(mut items)) => {
                items.iter_mut().for_each(|item| shift_interface(item, shift));
                let there = before.entry(key).or_insert(Value::Null);
                if let Value::Array(there) = there {
                    there.extend(items);
                } else {
                    *there = Value::Array(items);
                }
            }
            (_, value) => {
                before.insert(key, value);
            }
        }
    }
    before
}

fn shift_interface(item: &mut Value, shift: usize) {
    if let Some(index) = item.get_mut("interface")
        && let Some(place) = index.as_u64()
    {
        *index = (place + shift as u64).into();
    }
}

#[cfg(test)]
mod tests;
