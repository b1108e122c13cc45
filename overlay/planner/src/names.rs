//! Names of kernel objects. They derive from ids, so leftovers of a crash can be found again.
//!
//! An interface name has at most 15 bytes. VXLAN devices, the host ends of egress links and the
//! interfaces for container engines are created in the host's namespace, so their names must differ
//! between networks. The names are unique because ids are random and a cluster never reuses a VNI
//! for another network.

use weft_api::{EndpointId, NetworkId, Vni};

const NAMESPACE: &str = "weft-";
const DIGITS: usize = 10;
/// The name of the probe device's namespace.
pub const PROBE_NAMESPACE: &str = "weft-00000088b5";

/// The name of a network's namespace in the run directory: `weft-` and the first ten hex digits of
/// the network's id.
pub fn namespace(network: NetworkId) -> String {
    let digits = network.to_string();
    format!("{NAMESPACE}{}", &digits[..DIGITS])
}

/// The name of the host end of a network's egress veth pair. It equals the namespace's name.
pub fn host_link(network: NetworkId) -> String {
    namespace(network)
}

/// The name of the egress veth pair's end inside the network's namespace.
pub fn network_link(network: NetworkId) -> String {
    network_link_beside(&namespace(network))
}

/// Derives the name of an egress veth pair's network end from the name of its host end.
pub fn network_link_beside(host_link: &str) -> String {
    format!("wo{}", host_link.strip_prefix(NAMESPACE).unwrap_or(host_link))
}

/// Whether a run directory entry or host link has a name in the format of [`namespace`].
pub fn is_ours(name: &str) -> bool {
    name != PROBE_NAMESPACE && has_digits(name.strip_prefix(NAMESPACE), DIGITS)
}

fn has_digits(digits: Option<&str>, count: usize) -> bool {
    let is_digit = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
    digits.is_some_and(|digits| digits.len() == count && digits.bytes().all(is_digit))
}

/// The name of the bridge for a VNI.
pub fn bridge(vni: Vni) -> String {
    format!("wb{vni}")
}

/// The name of the VXLAN device for a VNI.
pub fn vxlan(vni: Vni) -> String {
    format!("wx{vni}")
}

/// The bridge end of an endpoint's veth pair.
pub fn port(endpoint: EndpointId) -> String {
    format!("{PORT}{}", &endpoint.to_string()[..PORT_DIGITS])
}

const PORT_DIGITS: usize = 12;
const PORT: &str = "wp";

/// The name of the `ifb` device that limits the bandwidth of traffic from an endpoint.
pub fn shaper(endpoint: EndpointId) -> String {
    shaper_beside(&port(endpoint))
}

/// Derives the name of an endpoint's bandwidth-limiting `ifb` device from its port's name.
pub fn shaper_beside(port: &str) -> String {
    format!("wi{}", port.strip_prefix(PORT).unwrap_or(port))
}

/// The name of a veth pair's container end while it is in the host's namespace, before a container
/// engine moves it into the container.
pub fn handed(endpoint: EndpointId) -> String {
    format!("{HANDED}{}", &endpoint.to_string()[..PORT_DIGITS])
}

const HANDED: &str = "wh";

/// Whether a host link has a name in the format of [`handed`].
pub fn is_handed(name: &str) -> bool {
    has_digits(name.strip_prefix(HANDED), PORT_DIGITS)
}

/// Whether two networks would get the same namespace name.
pub(crate) fn networks_collide(a: NetworkId, b: NetworkId) -> bool {
    a.as_bytes()[..DIGITS / 2] == b.as_bytes()[..DIGITS / 2]
}

/// Whether two endpoints would get the same port name.
pub(crate) fn endpoints_collide(a: EndpointId, b: EndpointId) -> bool {
    a.as_bytes()[..PORT_DIGITS / 2] == b.as_bytes()[..PORT_DIGITS / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_fits_an_interface() {
        let network = NetworkId::from_bytes([0xff; 16]);
        let endpoint = EndpointId::from_bytes([0xff; 16]);
        let vni = Vni::new(Vni::MAX).unwrap();
        for name in [
            namespace(network),
            host_link(network),
            network_link(network),
            bridge(vni),
            vxlan(vni),
            port(endpoint),
            shaper(endpoint),
            handed(endpoint),
        ] {
            assert!(name.len() <= 15, "{name}");
        }
    }

    #[test]
    fn only_generated_names_are_recognised() {
        assert!(is_ours(&namespace(NetworkId::from_bytes([0xab; 16]))));
        for name in ["weft-lab", "weft-ABABABABAB", "weft-ababababab0", "eth0", "weft-"] {
            assert!(!is_ours(name), "{name}");
        }
        let endpoint = EndpointId::from_bytes([0xab; 16]);
        assert!(is_handed(&handed(endpoint)));
        for name in ["wh0", "whABABABABABAB", "whabababababab0", &port(endpoint), "wh"] {
            assert!(!is_handed(name), "{name}");
        }
    }

    #[test]
    fn ids_collide_exactly_when_their_names_do() {
        let mut near = [7; 16];
        near[5] = 8;
        let (a, b) = (NetworkId::from_bytes([7; 16]), NetworkId::from_bytes(near));
        assert!(networks_collide(a, b));
        assert_eq!(namespace(a), namespace(b));
        let (a, b) = (EndpointId::from_bytes([7; 16]), EndpointId::from_bytes(near));
        assert!(!endpoints_collide(a, b));
        assert_ne!(port(a), port(b));
    }
}
