//! A network's address pools as passed to a driver, in libnetwork's JSON format.

use std::collections::BTreeMap;
use std::fmt;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::cidr::parse_cidr;
use crate::error::Error;

/// One pool of a network, with its reserved addresses.
///
/// ```
/// use weft_api::driver::IpamData;
///
/// let json = r#"{"AddressSpace":"weft-global","Pool":"10.0.0.0/24","Gateway":"10.0.0.1/24"}"#;
/// let data: IpamData = serde_json::from_str(json).unwrap();
/// data.validate().unwrap();
/// assert_eq!(serde_json::to_string(&data).unwrap(), json);
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamData {
    /// The pool's address space; empty if the caller did not specify one.
    #[serde(deserialize_with = "crate::plugin::nullable")]
    pub address_space: String,
    /// The pool.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "read_cidr")]
    pub pool: Option<IpNetwork>,
    /// The gateway, with the pool's prefix length.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "read_cidr")]
    pub gateway: Option<IpNetwork>,
    /// Reserved addresses, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "read_cidrs")]
    pub aux_addresses: BTreeMap<String, IpNetwork>,
}

impl IpamData {
    /// Returns whether the pool is IPv6; `false` if there is no pool.
    pub fn is_v6(&self) -> bool {
        self.pool.is_some_and(|pool| pool.is_ipv6())
    }

    /// Checks that the gateway and the reserved addresses belong to the pool.
    ///
    /// # Errors
    /// Invalid parameter, with libnetwork's message.
    pub fn validate(&self) -> Result<(), Error> {
        let pool = self.pool.ok_or_else(|| Error::invalid_parameter("invalid pool"))?;
        let gateway =
            self.gateway.ok_or_else(|| Error::invalid_parameter("invalid gateway address"))?;
        if gateway.is_ipv6() != pool.is_ipv6() {
            return Err(Error::invalid_parameter("incongruent ip versions for pool and gateway"));
        }
        for (name, address) in &self.aux_addresses {
            if address.is_ipv6() != pool.is_ipv6() {
                return Err(Error::invalid_parameter(format!(
                    "incongruent ip versions for pool and secondary ip address {name}"
                )));
            }
        }
        // The error messages print addresses with their host bits, as Go prints a `net.IPNet`. For
        // a secondary address outside the pool, libnetwork's message contains the gateway. The
        // message here contains the secondary address instead, which is more useful.
        if !pool.contains(gateway.ip()) {
            return Err(Error::invalid_parameter(format!(
                "invalid gateway address ({gateway}) does not belong to the pool ({pool})"
            )));
        }
        for (name, address) in &self.aux_addresses {
            if !pool.contains(address.ip()) {
                return Err(Error::invalid_parameter(format!(
                    "invalid secondary address {name} ({address}) does not belong to the pool \
                     ({pool})"
                )));
            }
        }
        Ok(())
    }
}

impl fmt::Display for IpamData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |cidr: Option<IpNetwork>| cidr.map_or("<nil>".to_owned(), |c| c.to_string());
        writeln!(f, "AddressSpace: {}", self.address_space)?;
        writeln!(f, "Pool: {}", text(self.pool))?;
        writeln!(f, "Gateway: {}", text(self.gateway))?;
        write!(f, "Addresses: map[")?;
        for (index, (name, address)) in self.aux_addresses.iter().enumerate() {
            write!(f, "{}{name}:{address}", if index == 0 { "" } else { " " })?;
        }
        write!(f, "]")
    }
}

fn read_cidr<'de, D: Deserializer<'de>>(from: D) -> Result<Option<IpNetwork>, D::Error> {
    let text: Option<String> = Option::deserialize(from)?;
    text.map(|text| parse_cidr(&text).map_err(de::Error::custom)).transpose()
}

fn read_cidrs<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, IpNetwork>, D::Error> {
    let texts: Option<BTreeMap<String, String>> = Option::deserialize(from)?;
    texts
        .unwrap_or_default()
        .into_iter()
        .map(|(name, text)| Ok((name, parse_cidr(&text).map_err(de::Error::custom)?)))
        .collect()
}

#[cfg(test)]
mod tests;
