//! Compares a cluster network with an engine's description of a network.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;
use weft_agent_client::docker_networks::{GATEWAY_OPTION, is_provisioned};
use weft_agent_client::network_options::{self, bridge};
use weft_agent_diagnostics::doctor::overlap;
pub(super) use weft_agent_docker::provisioning::{DOCKER, is_created_by_docker};
use weft_api::Definition;
use weft_api::control::{AgentError, NetworkCreate, SubnetRequest};
use weft_api::driver::IpamData;
use weft_node::endpoints::EgressProvider;
use weft_node::swarm::SWARM_IPAM_OPTION;

use super::settings::Settings;
use crate::drivers::overlay_driver::options::VXLAN_IDS;

/// Marks a network created for an engine. It is deleted when the last engine removes it.
pub(super) const MADE_BY: &str = weft_networkdb::MADE_BY_OPTION;

/// A network as an engine describes it.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct NetworkSpec {
    /// The network's pools, each with its gateway and auxiliary addresses. IPv4 pools come first.
    pub(super) data: Vec<IpamData>,
    pub(super) settings: Settings,
}

impl NetworkSpec {
    /// Returns the description to compare with an existing network. It ignores encryption: a
    /// network from a release without encryption is unencrypted regardless of its options, and must
    /// keep working.
    pub(super) fn for_existing(&self) -> Self {
        let settings = Settings { encrypted: None, ..self.settings.clone() };
        Self { data: self.data.clone(), settings }
    }

    /// Lists the differences from `definition`. Address families and settings that the engine omits
    /// are ignored.
    pub(super) fn contradictions(&self, definition: &Definition) -> Vec<String> {
        let mut found = Vec::new();
        for data in &self.data {
            let Some(pool) = data.pool else { continue };
            let Some(subnet) = definition.subnets.iter().find(|subnet| subnet.pool == pool) else {
                let pools: Vec<_> = definition.subnets.iter().map(|s| s.pool.to_string()).collect();
                found.push(format!(
                    "subnet {pool} is not one of the existing subnets {}",
                    pools.join(", ")
                ));
                continue;
            };
            if let (Some(gateway), Some(theirs)) = (data.gateway, subnet.gateway)
                && gateway.ip() != theirs
            {
                found.push(format!(
                    "gateway {} differs from the existing gateway {theirs}",
                    gateway.ip()
                ));
            }
        }
        let settings = &self.settings;
        if settings.internal != definition.internal {
            found.push(match settings.internal {
                true => "it is not internal".to_owned(),
                false => "it is internal".to_owned(),
            });
        }
        if let Some(encrypted) = settings.encrypted
            && encrypted != definition.is_encrypted()
        {
            found.push(match encrypted {
                true => "it is not encrypted".to_owned(),
                false => "it is encrypted".to_owned(),
            });
        }
        if network_options::wants(&settings.others, Definition::MULTICAST)
            && !definition.is_multicast()
        {
            found.push("multicast is disabled".to_owned());
        }
        if network_options::wants(&settings.others, Definition::FLOATING)
            && !definition.is_floating()
        {
            found.push("floating addresses are disabled".to_owned());
        }
        if bridge::disables_icc(&settings.others) && !bridge::disables_icc(&definition.options) {
            found.push("its containers can reach each other".to_owned());
        }
        if let Some(mtu) = settings.mtu
            && definition.mtu != Some(mtu)
        {
            let theirs =
                definition.mtu.map_or_else(|| "the per-host default".to_owned(), |m| m.to_string());
            found.push(format!("MTU {mtu} differs from the existing MTU ({theirs})"));
        }
        if let Some(vnis) = &settings.vnis {
            let theirs = vnis_of(definition);
            if vnis.replace(' ', "") != theirs {
                found.push(format!("VNI {vnis} differs from the existing VNI {theirs}"));
            }
        }
        found
    }

    /// Builds the request that creates the network, including its auxiliary addresses.
    pub(super) fn request(&self, name: &str, more: BTreeMap<String, String>) -> NetworkCreate {
        let has_swarm_ipam = more.contains_key(SWARM_IPAM_OPTION);
        let subnets = self.data.iter().filter_map(|data| {
            let gateway = data.gateway.map(|gateway| gateway.ip());
            let auxiliary =
                data.aux_addresses.iter().map(|(name, one)| (name.clone(), one.ip())).collect();
            Some(SubnetRequest {
                pool: data.pool?,
                gateway,
                // If the Swarm's own IPAM driver allocates the addresses, Weft must allocate none.
                // A network option states this. Stored definitions also have a range of only the
                // gateway's address, and a request must have it too in order to match them.
                range: gateway.filter(|_| has_swarm_ipam).map(Into::into),
                auxiliary,
            })
        });
        let mut options = self.settings.others.clone();
        options.insert(MADE_BY.to_owned(), DOCKER.to_owned());
        options.extend(more);
        if is_provisioned(&options) && self.settings.way_out == EgressProvider::Weft {
            options.insert(GATEWAY_OPTION.to_owned(), "weft".to_owned());
        }
        if let Some(vnis) = &self.settings.vnis {
            options.insert(VXLAN_IDS.to_owned(), vnis.clone());
        }
        let driver = match self.settings.encrypted {
            Some(true) => Definition::ENCRYPTED_OVERLAY,
            Some(false) | None => Definition::OVERLAY,
        };
        NetworkCreate {
            driver: driver.to_owned(),
            subnets: subnets.collect(),
            internal: self.settings.internal,
            mtu: self.settings.mtu,
            options,
            ..NetworkCreate::named(name)
        }
    }
}

/// Formats a network's VNIs as a comma-separated list, for the driver option. Subnets that share a
/// VNI contribute it only once.
pub(super) fn vnis_of(definition: &Definition) -> String {
    let mut vnis: Vec<String> = Vec::new();
    for subnet in &definition.subnets {
        let vni = subnet.vni.to_string();
        if !vnis.contains(&vni) {
            vnis.push(vni);
        }
    }
    vnis.join(",")
}

/// Returns whether a network has this name, or overlaps this subnet.
pub(super) fn has_name_or_subnet(
    definition: &Definition,
    name: Option<&str>,
    pool: Option<IpNetwork>,
) -> bool {
    Some(definition.name.as_str()) == name
        || pool.is_some_and(|pool| definition.subnets.iter().any(|one| overlap(one.pool, pool)))
}

/// Builds the error for an existing Weft network whose settings differ from those that Docker
/// requested.
pub(super) fn mismatch_error(definition: &Definition, contradictions: &[String]) -> AgentError {
    let name = &definition.name;
    AgentError::conflict(format!(
        "network `{name}` exists with different settings: {}",
        contradictions.join("; ")
    ))
    .with_hint(format!(
        "match the settings in `weft network inspect {name}`, or choose another name"
    ))
}

#[cfg(test)]
mod tests {
    use weft_api::{NetworkId, Stamp, Subnet, Vni};

    use super::*;

    fn definition() -> Definition {
        Definition {
            id: NetworkId::from_bytes([1; 16]),
            name: "blue".into(),
            driver: "overlay".into(),
            ipam: "weft".into(),
            subnets: vec![Subnet {
                pool: "10.1.0.0/24".parse().unwrap(),
                gateway: Some("10.1.0.1".parse().unwrap()),
                range: None,
                auxiliary: BTreeMap::new(),
                vni: Vni::new(5000).unwrap(),
            }],
            options: BTreeMap::new(),
            mtu: None,
            internal: false,
            stamp: Stamp::default(),
        }
    }

    fn spec(pool: &str, gateway: Option<&str>, settings: Settings) -> NetworkSpec {
        let data = IpamData {
            pool: Some(pool.parse().unwrap()),
            gateway: gateway.map(|gateway| gateway.parse().unwrap()),
            ..IpamData::default()
        };
        NetworkSpec { data: vec![data], settings }
    }

    #[test]
    fn omitted_settings_are_ignored() {
        let plain = spec("10.1.0.0/24", None, Settings::default());
        assert!(plain.contradictions(&definition()).is_empty());
        let full = Settings { vnis: Some("5000".into()), ..Settings::default() };
        let full = spec("10.1.0.0/24", Some("10.1.0.1/24"), full);
        assert!(full.contradictions(&definition()).is_empty());
    }

    #[test]
    fn each_contradiction_is_named() {
        let settings = Settings {
            internal: true,
            mtu: Some(1400),
            vnis: Some("5001".into()),
            ..Settings::default()
        };
        let other = spec("10.1.0.0/24", Some("10.1.0.9/24"), settings);
        let found = other.contradictions(&definition()).join("; ");
        for word in ["gateway 10.1.0.9", "not internal", "MTU 1400", "VNI 5001"] {
            assert!(found.contains(word), "{word} in {found}");
        }
        let elsewhere = spec("10.2.0.0/24", None, Settings::default());
        assert!(elsewhere.contradictions(&definition())[0].contains("10.1.0.0/24"));
    }

    #[test]
    fn create_request_matches_the_spec() {
        let settings = Settings { mtu: Some(1400), ..Settings::default() };
        let request =
            spec("10.1.0.0/24", Some("10.1.0.1/24"), settings).request("blue", BTreeMap::new());
        assert_eq!(request.subnets[0].gateway, Some("10.1.0.1".parse().unwrap()));
        assert_eq!(request.mtu, Some(1400));
        assert_eq!(request.options.get(MADE_BY).map(String::as_str), Some(DOCKER));
    }
}
