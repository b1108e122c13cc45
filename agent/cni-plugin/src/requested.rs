//! Builds the ADD request from the configuration, `runtimeConfig` and CNI_ARGS.

use std::collections::BTreeMap;
use std::net::IpAddr;

use cni::skel::CmdArgs;
use cni::types::{ArgFields, Code, Dns, PluginError, Recognised, load_args, parse_cidr};
use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Map, Value};
use weft_agent_client::network_options::{self, EncryptionRequest};
use weft_agent_client::text::{self, address};
use weft_api::Definition;
use weft_api::control::{
    AttachmentAdd, AttachmentAddresses, AttachmentRef, Bandwidth, NamedAttachmentAdd,
    NetworkCreate, SubnetRequest,
};
use weft_api::id::Mac;

use super::configuration::Configuration;
use super::field::{self, invalid, unsupported};
use super::nomad::Allocation;

/// The parameters of an ADD call.
#[derive(Debug)]
pub(super) struct Requested {
    /// The request to the agent.
    pub(super) request: NamedAttachmentAdd,
    /// DNS settings to copy into the result.
    pub(super) dns: Dns,
}

/// The CNI_ARGS that this plugin uses.
#[derive(Default)]
struct Arguments {
    ips: Vec<IpAddr>,
    mac: Option<Mac>,
    pod: Option<String>,
    pod_namespace: Option<String>,
    allocation: Allocation,
}

impl ArgFields for Arguments {
    fn set(&mut self, key: &str, value: &str) -> Result<Recognised, String> {
        match key {
            "IP" => {
                let parsed = value.split(',').map(address);
                self.ips = parsed.collect::<Result<_, _>>()?;
            }
            "MAC" => self.mac = Some(value.parse().map_err(|error| format!("{error}"))?),
            "K8S_POD_NAME" => self.pod = Some(value.to_owned()),
            "K8S_POD_NAMESPACE" => self.pod_namespace = Some(value.to_owned()),
            _ if key.starts_with("K8S_") => {}
            _ if key.starts_with("NOMAD_") => self.allocation.set(key, value),
            _ => return Ok(Recognised::No),
        }
        Ok(Recognised::Yes)
    }
}

/// Bandwidth limits, spelled as in the CNI conventions or capitalised as by containerd (Go plugins
/// ignore case). Unknown keys are rejected, so that a requested limit is never silently dropped.
#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct Limits {
    #[serde(alias = "IngressRate")]
    ingress_rate: Option<u64>,
    #[serde(alias = "IngressBurst")]
    ingress_burst: Option<u64>,
    #[serde(alias = "EgressRate")]
    egress_rate: Option<u64>,
    #[serde(alias = "EgressBurst")]
    egress_burst: Option<u64>,
}

/// The runtime's DNS settings. Keys may be capitalised (`Servers`) or not (`servers`). Empty
/// settings count as absent.
#[derive(Deserialize, Default)]
#[serde(default)]
struct RuntimeDns {
    #[serde(alias = "Servers")]
    servers: Option<Vec<String>>,
    #[serde(alias = "Searches")]
    searches: Option<Vec<String>>,
    #[serde(alias = "Options")]
    options: Option<Vec<String>>,
}

/// An entry of `ipRanges`. Keys may start with a lower-case or a capital letter. An empty string
/// counts as absent.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Range {
    #[serde(alias = "Subnet")]
    subnet: String,
    #[serde(alias = "RangeStart")]
    range_start: Option<String>,
    #[serde(alias = "RangeEnd")]
    range_end: Option<String>,
}

impl Requested {
    /// Parses the request. `runtimeConfig` overrides CNI_ARGS, which overrides the configuration.
    pub(super) fn read(conf: &Configuration, args: &CmdArgs) -> Result<Self, PluginError> {
        let mut arguments = Arguments::default();
        load_args(&args.args, &mut arguments).map_err(|error| {
            PluginError::new(Code::INVALID_ENVIRONMENT, "CNI_ARGS").with_details(error.to_string())
        })?;
        let members = &conf.members;
        let runtime: Map<String, Value> =
            field::read(members, "runtimeConfig")?.unwrap_or_default();
        let own_ips = ips(members, "ips")?;
        let own_ranges = ranges("ranges", members.get("ranges"))?;
        if conf.ipam().is_some() && !(own_ips.is_empty() && own_ranges.is_empty()) {
            let reason = "the plugin in `ipam` allocates the addresses: configure them there";
            return Err(unsupported("ips` or `ranges", reason));
        }
        let ips = first_non_empty([ips(&runtime, "ips")?, arguments.ips.clone(), own_ips]);
        let ranges = first_non_empty([ranges("ipRanges", runtime.get("ipRanges"))?, own_ranges]);
        one_of_each_family("ips", ips.iter().copied())?;
        one_of_each_family("ranges", ranges.iter().map(IpNetwork::ip))?;
        let names = names(&arguments, &runtime)?;
        let network = network(conf)?;
        let AttachmentRef { configuration, key, .. } = conf.attachment(args)?;
        let attachment = AttachmentAdd {
            network,
            key,
            configuration,
            netns: args.netns.clone(),
            addresses: AttachmentAddresses::Network { wanted: ips, ranges },
            mac: match mac(&runtime)?.or(arguments.mac) {
                None => mac(members)?,
                given => given,
            },
            bandwidth: bandwidth(&runtime)?,
        };
        Ok(Self { request: NamedAttachmentAdd { attachment, names }, dns: dns(conf, &runtime)? })
    }
}

fn first_non_empty<T, const N: usize>(sources: [Vec<T>; N]) -> Vec<T> {
    sources.into_iter().find(|source| !source.is_empty()).unwrap_or_default()
}

fn one_of_each_family(
    key: &str,
    addresses: impl Iterator<Item = IpAddr>,
) -> Result<(), PluginError> {
    let (v4, v6): (Vec<_>, Vec<_>) = addresses.partition(IpAddr::is_ipv4);
    if v4.len() > 1 || v6.len() > 1 {
        return Err(unsupported(key, "a container can have only one address per family"));
    }
    Ok(())
}

fn ips(members: &Map<String, Value>, key: &str) -> Result<Vec<IpAddr>, PluginError> {
    field::texts(members, key)?.iter().map(|text| field::parse(key, text, address)).collect()
}

fn mac(members: &Map<String, Value>) -> Result<Option<Mac>, PluginError> {
    let text: Option<String> = field::read(members, "mac")?;
    let given = text.filter(|text| !text.is_empty());
    given.map(|text| field::parse("mac", &text, str::parse::<Mac>)).transpose()
}

fn cidr(key: &str, text: &str) -> Result<IpNetwork, PluginError> {
    let network = field::parse(key, text, |text| parse_cidr(text.trim()))?;
    text::refuse_mapped(network).map_err(|error| invalid(key, error))?;
    Ok(network)
}

/// Parses ranges, given as CIDRs or as the range sets of `ipRanges`.
fn ranges(key: &str, value: Option<&Value>) -> Result<Vec<IpNetwork>, PluginError> {
    match value {
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(Value::Array(items)) => {
            let sets = items.iter().map(|item| ranges(key, Some(item)));
            Ok(sets.collect::<Result<Vec<_>, _>>()?.concat())
        }
        Some(Value::String(text)) => Ok(vec![cidr(key, text)?]),
        Some(range @ (Value::Bool(_) | Value::Number(_) | Value::Object(_))) => {
            let range = Range::deserialize(range).map_err(|error| invalid(key, error))?;
            Ok(vec![whole(key, &range)?])
        }
    }
}

/// Converts a range to a CIDR block. The range must be exactly its subnet, or exactly a smaller
/// CIDR block inside that subnet.
fn whole(key: &str, range: &Range) -> Result<IpNetwork, PluginError> {
    let subnet = cidr(key, &range.subnet)?;
    let end = |text: &Option<String>| -> Result<Option<IpAddr>, PluginError> {
        let given = text.as_deref().filter(|text| !text.is_empty());
        given.map(|text| field::parse(key, text, str::parse::<IpAddr>)).transpose()
    };
    let (start, end) = (end(&range.range_start)?, end(&range.range_end)?);
    if start.is_none() && end.is_none() {
        return Ok(subnet);
    }
    let first = start.unwrap_or_else(|| subnet.network());
    let last = end.unwrap_or_else(|| subnet.broadcast());
    let block = (subnet.prefix()..=if first.is_ipv4() { 32 } else { 128 })
        .filter_map(|prefix| IpNetwork::new(first, prefix).ok())
        .find(|block| block.network() == first && block.broadcast() == last);
    block.filter(|block| subnet.contains(block.ip())).ok_or_else(|| {
        unsupported(key, "`rangeStart` and `rangeEnd` must delimit a CIDR block inside `subnet`")
    })
}

fn network(conf: &Configuration) -> Result<NetworkCreate, PluginError> {
    let members = &conf.members;
    let subnets = field::texts(members, "subnet")?;
    let subnets: Vec<IpNetwork> =
        subnets.iter().map(|text| cidr("subnet", text)).collect::<Result<_, _>>()?;
    let mut network = NetworkCreate {
        subnets: subnets.into_iter().map(SubnetRequest::of).collect(),
        ipv6: field::read(members, "ipv6")?.unwrap_or_default(),
        internal: is_internal(members)?,
        mtu: field::read(members, "mtu")?,
        options: encryption(members),
        ..NetworkCreate::named(conf.network()?)
    };
    for switch in [Definition::MULTICAST, Definition::FLOATING] {
        if field::read(members, switch)?.unwrap_or_default() {
            network.options.insert(switch.to_owned(), "true".to_owned());
        }
    }
    network_options::settle_encryption(&mut network)
        .map_err(|error| invalid("encrypted", error))?;
    Ok(network)
}

/// Returns the configuration's fields that concern encryption, such as `encrypted`, as network
/// options.
fn encryption(members: &Map<String, Value>) -> BTreeMap<String, String> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let given = members.iter().filter(|(_, value)| !value.is_null());
    let given = given.map(|(key, value)| (key.clone(), text(value)));
    given
        .filter(|(key, value)| network_options::encryption(key, value) != EncryptionRequest::Unsaid)
        .collect()
}

/// Returns whether the network is internal (`isGateway: false`). Rejects an `ipMasq` value that
/// differs from `isGateway`, because Weft's gateway always masquerades.
fn is_internal(members: &Map<String, Value>) -> Result<bool, PluginError> {
    let is_gateway = field::read(members, "isGateway")?.unwrap_or(true);
    match (is_gateway, field::read(members, "ipMasq")?) {
        (true, None | Some(true)) => Ok(false),
        (false, None | Some(false)) => Ok(true),
        (true, Some(false)) => Err(unsupported(
            "ipMasq",
            "Weft's gateway always masquerades: remove this key, or set `isGateway: false` for \
             a network without egress",
        )),
        (false, Some(true)) => Err(unsupported(
            "ipMasq",
            "masquerading requires a gateway, but `isGateway` is false: remove one of the two \
             keys",
        )),
    }
}

fn bandwidth(runtime: &Map<String, Value>) -> Result<Option<Bandwidth>, PluginError> {
    let limits: Option<Limits> = field::read(runtime, "bandwidth")?;
    let limits = limits.map(|limits| Bandwidth {
        ingress_rate: limits.ingress_rate.unwrap_or_default(),
        ingress_burst: burst(limits.ingress_burst),
        egress_rate: limits.egress_rate.unwrap_or_default(),
        egress_burst: burst(limits.egress_burst),
    });
    Ok(limits.filter(|limits| *limits != Bandwidth::default()))
}

/// Returns the burst size in bits, or 0 to select the default. Kubernetes annotations specify only
/// a rate, so runtimes pass a huge placeholder as the burst. A placeholder is treated as unset,
/// because it would let up to 512 MB pass without a rate limit.
fn burst(bits: Option<u64>) -> u64 {
    const PLACEHOLDERS: [u64; 3] = [i32::MAX as u64, u32::MAX as u64, u32::MAX as u64 * 8 - 1];
    bits.filter(|bits| !PLACEHOLDERS.contains(bits)).unwrap_or_default()
}

/// Returns the DNS names: `web` and `web.shop` for pod `web` in namespace `shop`, plus any aliases.
fn names(arguments: &Arguments, runtime: &Map<String, Value>) -> Result<Vec<String>, PluginError> {
    let (pod, namespace) = (arguments.pod.clone(), arguments.pod_namespace.as_ref());
    let aliases: Vec<String> = field::read(runtime, "aliases")?.unwrap_or_default();
    let whole = pod.as_ref().zip(namespace).map(|(pod, namespace)| format!("{pod}.{namespace}"));
    let names = pod.into_iter().chain(whole).chain(aliases).filter(|name| !name.is_empty());
    Ok(names.chain(arguments.allocation.names()).collect())
}

fn dns(conf: &Configuration, runtime: &Map<String, Value>) -> Result<Dns, PluginError> {
    let given: RuntimeDns = field::read(runtime, "dns")?.unwrap_or_default();
    let given = Dns {
        nameservers: given.servers.unwrap_or_default(),
        domain: String::new(),
        search: given.searches.unwrap_or_default(),
        options: given.options.unwrap_or_default(),
    };
    if given.is_empty() {
        return Ok(conf.standard.dns.clone());
    }
    Ok(Dns { domain: conf.standard.dns.domain.clone(), ..given })
}
