//! Encodes and decodes the overlay driver's settings as the option maps of libnetwork's `Driver`
//! interface. The keys are libnetwork's labels where those exist.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_api::driver::{IpamData, Options};
use weft_api::error::Error;
use weft_api::{Definition, NetworkId, Stamp, Subnet, Vni};
use weft_planner::op::{Limit, Limits};
use weft_planner::{ContainerEnd, DefaultRoute, HandOver, Sandbox};

pub use weft_agent_client::network_options::{INTERNAL, MTU, VXLAN_IDS};

/// Name of the interface in the sandbox.
pub const IFNAME: &str = "com.docker.network.endpoint.ifname";
/// False when another endpoint carries the sandbox's default routes.
pub const DEFAULT_ROUTE: &str = "weft.endpoint.default_route";
/// True if the caller moves the interface from the host's namespace into the sandbox itself, as
/// container engines do. [`IFNAME`] and [`DEFAULT_ROUTE`] are then ignored.
pub const HANDOVER: &str = "weft.endpoint.handover";
/// Used together with [`HANDOVER`]. True if the caller already moved the interface into the sandbox
/// in an earlier join. If that interface no longer exists, the join fails as not found instead of
/// creating a new interface.
pub const ADOPT: &str = "weft.endpoint.adopt";
/// The option that records when, in Lamport time, and by which node the endpoint's addresses were
/// allocated: `{"lamport": 7, "node": ".."}`.
pub const STAMP: &str = "weft.endpoint.stamp";

/// Rate limit towards an endpoint, in bits per second; 0 is unlimited.
pub const INGRESS_RATE: &str = "weft.endpoint.ingress_rate";
/// Burst size towards an endpoint, in bits; 0 selects the driver's default.
pub const INGRESS_BURST: &str = "weft.endpoint.ingress_burst";
/// Rate limit from an endpoint, in bits per second; 0 is unlimited.
pub const EGRESS_RATE: &str = "weft.endpoint.egress_rate";
/// Burst size from an endpoint, in bits; 0 selects the driver's default.
pub const EGRESS_BURST: &str = "weft.endpoint.egress_burst";

/// Converts a network's definition to the options and IPAM data of libnetwork's `Driver` interface.
pub fn options_of(definition: &Definition) -> (Options, Vec<IpamData>, Vec<IpamData>) {
    let mut options: Options = definition
        .options
        .iter()
        .map(|(key, value)| (key.clone(), Value::String(value.clone())))
        .collect();
    let (v4, v6): (Vec<_>, Vec<_>) =
        definition.subnets.iter().partition(|subnet| subnet.pool.is_ipv4());
    let vnis: Vec<_> = v4.iter().chain(&v6).map(|subnet| subnet.vni.to_string()).collect();
    options.insert(VXLAN_IDS.to_owned(), Value::String(vnis.join(",")));
    if let Some(mtu) = definition.mtu {
        options.insert(MTU.to_owned(), Value::String(mtu.to_string()));
    }
    options.insert(INTERNAL.to_owned(), Value::Bool(definition.internal));
    (options, v4.into_iter().map(ipam_data).collect(), v6.into_iter().map(ipam_data).collect())
}

fn ipam_data(subnet: &Subnet) -> IpamData {
    let with_prefix = |address: IpAddr| {
        IpNetwork::new(address, subnet.pool.prefix()).expect("the prefix is the pool's own")
    };
    IpamData {
        address_space: crate::drivers::ipam_driver::GLOBAL_SPACE.to_owned(),
        pool: Some(subnet.pool),
        gateway: subnet.gateway.map(with_prefix),
        aux_addresses: subnet
            .auxiliary
            .iter()
            .map(|(name, address)| (name.clone(), with_prefix(*address)))
            .collect(),
    }
}

/// Rebuilds a network's definition from libnetwork's options and IPAM data. Fields that the driver
/// does not need (name, creator) are left empty.
///
/// # Errors
/// Invalid parameter if the VNI list does not match the subnets, or the MTU is not a number.
pub fn definition_from(
    id: NetworkId,
    options: &Options,
    ipv4_data: &[IpamData],
    ipv6_data: &[IpamData],
) -> Result<Definition, Error> {
    let vnis = text(options, VXLAN_IDS)
        .unwrap_or_default()
        .split(',')
        .filter(|part| !part.is_empty())
        .map(|part| {
            let number = part.trim().parse::<u32>().map_err(Error::invalid_parameter)?;
            Vni::new(number).map_err(Error::invalid_parameter)
        })
        .collect::<Result<Vec<_>, Error>>()?;
    let data: Vec<_> = ipv4_data.iter().chain(ipv6_data).collect();
    if vnis.len() != data.len() {
        return Err(Error::invalid_parameter(format!(
            "{VXLAN_IDS} names {} VNIs for {} subnets",
            vnis.len(),
            data.len()
        )));
    }
    let subnets = data
        .into_iter()
        .zip(vnis)
        .map(|(data, vni)| {
            let pool = data
                .pool
                .ok_or_else(|| Error::invalid_parameter("a subnet has no address range (CIDR)"))?;
            Ok(Subnet {
                pool,
                gateway: data.gateway.map(|gateway| gateway.ip()),
                range: None,
                auxiliary: data
                    .aux_addresses
                    .iter()
                    .map(|(name, address)| (name.clone(), address.ip()))
                    .collect(),
                vni,
            })
        })
        .collect::<Result<Vec<_>, Error>>()?;
    let mtu = text(options, MTU)
        .map(|text| {
            text.parse()
                .map_err(|_| Error::invalid_parameter(format!("{MTU} `{text}` is not a number")))
        })
        .transpose()?;
    Ok(Definition {
        id,
        name: String::new(),
        driver: super::NETWORK_TYPE.to_owned(),
        ipam: String::new(),
        subnets,
        options: BTreeMap::new(),
        mtu,
        internal: flag(options, INTERNAL).unwrap_or(false),
        stamp: Stamp::default(),
    })
}

/// Reads from a join's options how the endpoint's interface gets into the sandbox: either the
/// caller moves the interface, or this driver does.
///
/// # Errors
/// Invalid parameter when the interface is not handed over and has no name.
pub fn far_end_from(sandbox_key: &str, options: &Options) -> Result<ContainerEnd, Error> {
    if flag(options, HANDOVER) == Some(true) {
        let adopts = flag(options, ADOPT) == Some(true);
        return Ok(ContainerEnd::Handed(if adopts { HandOver::Adopted } else { HandOver::First }));
    }
    let ifname = text(options, IFNAME)
        .ok_or_else(|| Error::invalid_parameter(format!("{IFNAME} is missing")))?;
    let default_route = match flag(options, DEFAULT_ROUTE) {
        Some(false) => DefaultRoute::Elsewhere,
        Some(true) | None => DefaultRoute::Gateway,
    };
    let path = PathBuf::from(sandbox_key);
    Ok(ContainerEnd::Placed(Sandbox { path, ifname, default_route, routes: Vec::new() }))
}

/// Reads an endpoint's bandwidth limits.
///
/// # Errors
/// Invalid parameter if a limit is not a number.
pub fn limits_from(options: &Options) -> Result<Limits, Error> {
    limits(|label| text(options, label))
}

/// Reads bandwidth limits from an endpoint's stored options.
///
/// # Errors
/// Invalid parameter if a limit is not a number.
pub fn limits_of(options: &BTreeMap<String, String>) -> Result<Limits, Error> {
    limits(|label| options.get(label).cloned())
}

fn limits(option: impl Fn(&str) -> Option<String>) -> Result<Limits, Error> {
    let number = |label: &str| match option(label) {
        Some(text) => text.parse().map_err(|_| {
            Error::invalid_parameter(format!("{label} `{text}` is not a number of bits"))
        }),
        None => Ok(0),
    };
    Ok(Limits {
        ingress: Limit::of_bits(number(INGRESS_RATE)?, number(INGRESS_BURST)?),
        egress: Limit::of_bits(number(EGRESS_RATE)?, number(EGRESS_BURST)?),
    })
}

/// Reads the option [`STAMP`]: when and by which node the endpoint's addresses were allocated.
///
/// # Errors
/// Invalid parameter if the option is malformed.
pub fn stamp_from(options: &Options) -> Result<Stamp, Error> {
    options.get(STAMP).map_or_else(
        || Ok(Stamp::default()),
        |value| serde_json::from_value(value.clone()).map_err(Error::invalid_parameter),
    )
}

fn text(options: &Options, label: &str) -> Option<String> {
    match options.get(label)? {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => None,
    }
}

fn flag(options: &Options, label: &str) -> Option<bool> {
    match options.get(label)? {
        Value::Bool(flag) => Some(*flag),
        Value::String(text) => text.parse().ok(),
        Value::Null | Value::Number(_) | Value::Array(_) | Value::Object(_) => None,
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn definition_round_trips_through_options() {
        let subnet = |pool: &str, gateway: &str, vni| Subnet {
            pool: pool.parse().unwrap(),
            gateway: Some(gateway.parse().unwrap()),
            range: None,
            auxiliary: BTreeMap::from([("printer".to_owned(), gateway.parse().unwrap())]),
            vni: Vni::new(vni).unwrap(),
        };
        let definition = Definition {
            id: NetworkId::from_bytes([3; 16]),
            name: String::new(),
            driver: "overlay".to_owned(),
            ipam: String::new(),
            subnets: vec![
                subnet("10.1.0.0/20", "10.1.0.1", 9),
                subnet("10.2.0.0/20", "10.2.0.1", 8),
                subnet("fd00::/64", "fd00::1", 9),
            ],
            options: BTreeMap::new(),
            mtu: Some(1400),
            internal: true,
            stamp: Stamp::default(),
        };
        let (options, v4, v6) = options_of(&definition);
        assert_eq!(definition_from(definition.id, &options, &v4, &v6), Ok(definition));
    }

    #[test]
    fn a_vni_list_must_fit_the_subnets() {
        let options = Options::from([(VXLAN_IDS.to_owned(), Value::from("7,8"))]);
        assert!(definition_from(NetworkId::default(), &options, &[], &[]).is_err());
    }

    #[test]
    fn limits_are_numbers_of_bits() {
        let of = |rate: &str| {
            let labels = [(INGRESS_RATE, rate), (INGRESS_BURST, "1600000"), (EGRESS_RATE, "0")];
            let labels = labels.map(|(label, value)| (label.to_owned(), Value::from(value)));
            limits_from(&labels.into_iter().collect())
        };
        let ingress = Limit { rate_bytes_s: 1_000_000, burst_bytes: 200_000 };
        assert_eq!(of("8000000"), Ok(Limits { ingress: Some(ingress), egress: None }));
        assert_eq!(of("0"), Ok(Limits::default()));
        for wrong in ["fast", "-1", "8M"] {
            assert!(of(wrong).is_err_and(|error| error.to_string().contains(wrong)));
        }
    }

    #[test]
    fn an_interface_without_a_name_is_refused() {
        assert!(far_end_from("/run/netns/a", &Options::new()).is_err());
    }

    #[test]
    fn an_interface_that_is_handed_over_needs_no_name() {
        let far = |labels: &[&str]| {
            let labels = labels.iter().map(|label| ((*label).to_owned(), Value::Bool(true)));
            far_end_from("/var/run/docker/netns/1a2b", &labels.collect()).unwrap()
        };
        assert_eq!(far(&[HANDOVER]), ContainerEnd::Handed(HandOver::First));
        assert_eq!(far(&[HANDOVER, ADOPT]), ContainerEnd::Handed(HandOver::Adopted));
    }
}
