//! Published ports in the JSON format of libnetwork's `types.PortBinding`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_api::cidr::unspecified;
use weft_api::driver::Options;
use weft_api::error::Error;
use weft_api::plugin::nullable;
use weft_planner::PlanError;
use weft_planner::publish::{HostPort, PUBLISHED_MAX, PortRequest, Protocol, PublishedPort};

/// Option with the ports to publish. In endpoint info, it lists the published ports.
pub const PORT_MAP: &str = "com.docker.network.portmap";

/// One port to publish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortBinding {
    /// The IP protocol number.
    pub proto: u8,
    /// The endpoint's address. Ignored in requests.
    #[serde(rename = "IP", deserialize_with = "nullable")]
    pub ip: String,
    /// The endpoint's port.
    pub port: u16,
    /// The host address. Empty means all addresses, and `0.0.0.0` or `::` all of one family.
    #[serde(rename = "HostIP", deserialize_with = "nullable")]
    pub host_ip: String,
    /// The host port; 0 for any.
    pub host_port: u16,
    /// The end of a port range whose first free port is used; 0 or `host_port` for a single port.
    pub host_port_end: u16,
}

impl Default for PortBinding {
    fn default() -> Self {
        Self {
            proto: Protocol::Tcp as u8,
            ip: String::new(),
            port: 0,
            host_ip: String::new(),
            host_port: 0,
            host_port_end: 0,
        }
    }
}

/// Reads the ports to publish; none where the option is absent or null.
///
/// # Errors
/// Invalid parameter if the value is malformed or has more than [`PUBLISHED_MAX`] ports.
pub fn bindings_from(options: &Options) -> Result<Vec<PortBinding>, Error> {
    options.get(PORT_MAP).map_or_else(|| Ok(Vec::new()), bindings_of)
}

/// Reads the ports to publish from the option's value.
///
/// # Errors
/// Invalid parameter if the value is malformed or has more than [`PUBLISHED_MAX`] ports.
pub fn bindings_of(value: &Value) -> Result<Vec<PortBinding>, Error> {
    let bindings: Option<Vec<PortBinding>> = serde_json::from_value(value.clone())
        .map_err(|error| Error::invalid_parameter(format!("{PORT_MAP}: {error}")))?;
    let bindings = bindings.unwrap_or_default();
    if bindings.len() > PUBLISHED_MAX {
        return Err(Error::invalid_parameter(format!(
            "{PORT_MAP} lists {} ports, but at most {PUBLISHED_MAX} can be published",
            bindings.len()
        )));
    }
    Ok(bindings)
}

/// Encodes published ports as a value that is also a valid request.
pub fn to_value(published: &[PublishedPort]) -> Value {
    let binding = |port: &PublishedPort| PortBinding {
        proto: port.protocol as u8,
        ip: port.to.to_string(),
        port: port.port,
        host_ip: port.host.to_string(),
        host_port: port.host_port,
        host_port_end: port.host_port,
    };
    let bindings: Vec<PortBinding> = published.iter().map(binding).collect();
    serde_json::to_value(bindings).expect("port bindings serialize to JSON")
}

impl PortBinding {
    /// Converts the binding to a request for an endpoint that is reachable at the `own` addresses.
    ///
    /// # Errors
    /// Invalid parameter for a protocol without ports, port 0, a malformed host address, or a host
    /// address of a family that the endpoint lacks.
    pub(super) fn request(
        &self,
        endpoint: weft_api::EndpointId,
        own: &[IpAddr],
    ) -> Result<PortRequest, Error> {
        let Self { proto, port, host_ip, host_port, host_port_end, .. } = self;
        let invalid = |why: String| Err(Error::invalid_parameter(why));
        let Some(protocol) = Protocol::from_number(*proto) else {
            return invalid(format!("cannot publish ports for protocol {proto}"));
        };
        if *port == 0 {
            return invalid("port 0 cannot be published".to_owned());
        }
        let host_port = match (*host_port, *host_port_end) {
            (0, _) => HostPort::Any,
            (first, 0) => HostPort::FirstOf(first..=first),
            (first, last) if last >= first => HostPort::FirstOf(first..=last),
            (first, last) => {
                return invalid(format!("`{first}-{last}` is not a valid port range"));
            }
        };
        let addresses: Vec<_> = if host_ip.is_empty() {
            own.iter().map(|ip| (unspecified(*ip), *ip)).collect()
        } else {
            let Ok(host) = host_ip.parse::<IpAddr>() else {
                return invalid(format!("`{host_ip}` is not a valid host address"));
            };
            let of_family = own.iter().filter(|ip| ip.is_ipv4() == host.is_ipv4());
            of_family.map(|ip| (host, *ip)).collect()
        };
        if addresses.is_empty() {
            let address = host_ip.parse().unwrap_or(IpAddr::from([0; 4]));
            let error = PlanError::CannotPublish { endpoint, address };
            return Err(Error::invalid_parameter(error));
        }
        Ok(PortRequest { protocol, addresses, host_port, port: *port })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(json: &str, own: &[&str]) -> Result<PortRequest, Error> {
        let options = Options::from([(PORT_MAP.to_owned(), serde_json::from_str(json).unwrap())]);
        let own: Vec<IpAddr> = own.iter().map(|ip| ip.parse().unwrap()).collect();
        bindings_from(&options)?[0].request(weft_api::EndpointId::default(), &own)
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn engine_port_bindings_are_parsed() {
        let asked =
            r#"[{"Proto":6,"IP":"","Port":80,"HostIP":"","HostPort":8080,"HostPortEnd":8080}]"#;
        assert_eq!(
            request(asked, &["10.1.0.2", "fd01::2"]).unwrap(),
            PortRequest {
                protocol: Protocol::Tcp,
                addresses: vec![(ip("0.0.0.0"), ip("10.1.0.2")), (ip("::"), ip("fd01::2"))],
                host_port: HostPort::FirstOf(8080..=8080),
                port: 80,
            }
        );
        let any = r#"[{"Proto":17,"IP":null,"Port":53,"HostIP":"192.0.2.1","HostPort":0}]"#;
        let any = request(any, &["10.1.0.2", "fd01::2"]).unwrap();
        assert_eq!((any.protocol, any.host_port), (Protocol::Udp, HostPort::Any));
        assert_eq!(any.addresses, [(ip("192.0.2.1"), ip("10.1.0.2"))]);
    }

    #[test]
    fn invalid_bindings_are_rejected() {
        for json in [
            r#"[{"Proto":1,"Port":80}]"#,
            r#"[{"Proto":6,"Port":0}]"#,
            r#"[{"Proto":6,"Port":80,"HostIP":"::"}]"#,
            r#"[{"Proto":6,"Port":80,"HostIP":"localhost"}]"#,
            r#"[{"Proto":6,"Port":80,"HostPort":90,"HostPortEnd":80}]"#,
            r#"[{"Proto":6,"Port":70000}]"#,
            r#"{"Proto":6}"#,
        ] {
            assert!(request(json, &["10.1.0.2"]).is_err(), "{json}");
        }
        assert!(request(r#"[{"Proto":6,"Port":80}]"#, &[]).is_err(), "endpoint has no address");
    }

    #[test]
    fn published_ports_round_trip() {
        let published = PublishedPort {
            protocol: Protocol::Sctp,
            host: ip("::"),
            host_port: 9000,
            to: ip("fd01::2"),
            port: 90,
        };
        let options = Options::from([(PORT_MAP.to_owned(), to_value(&[published]))]);
        let again = bindings_from(&options).unwrap();
        let again = again[0].request(weft_api::EndpointId::default(), &[ip("fd01::2")]).unwrap();
        assert_eq!(again.host_port, HostPort::FirstOf(9000..=9000));
        assert_eq!(again.addresses, [(ip("::"), ip("fd01::2"))]);
    }
}
