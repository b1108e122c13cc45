//! Ranges of published ports, such as `50000-50100:50000-50100/udp`.

use std::fmt;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{PORTS_MAX, PortMapping, Publication};

/// The maximum number of ports that one service publishes, counting each port of a range.
pub const RANGE_PORTS_MAX: usize = 1024;
/// Bounds the memory for a peer's data. A listing can combine several records of a service.
const DECODED_PORTS_MAX: usize = 64 * RANGE_PORTS_MAX;
/// The number of ports that a text lists one by one.
const LISTED_MAX: usize = 8;

/// Consecutive host ports that are forwarded to consecutive ports of the backends. A range of one
/// port has the same text as its [`PortMapping`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PortRange {
    first: PortMapping,
    /// The number of ports after the first. Neither the host's nor the target's ports overflow.
    more: u16,
}

impl PortRange {
    /// Joins consecutive ports, and keeps their order.
    pub fn merge(ports: &[PortMapping]) -> Vec<Self> {
        let mut ranges = Vec::<Self>::new();
        for port in ports {
            match ranges.last_mut() {
                Some(range) if range.nth(range.more + 1) == Some(*port) => range.more += 1,
                Some(_) | None => ranges.push(Self { first: *port, more: 0 }),
            }
        }
        ranges
    }

    /// Joins only more than [`PORTS_MAX`] ports, which is the form of replicated records.
    pub fn for_records(ports: &[PortMapping]) -> Vec<Self> {
        Self::merge_above(PORTS_MAX, ports)
    }

    /// Joins the ports if they are too many to read one by one.
    pub fn for_text(ports: &[PortMapping]) -> Vec<Self> {
        Self::merge_above(LISTED_MAX, ports)
    }

    fn merge_above(count: usize, ports: &[PortMapping]) -> Vec<Self> {
        if ports.len() > count {
            return Self::merge(ports);
        }
        ports.iter().map(|port| Self { first: *port, more: 0 }).collect()
    }

    /// Lists the ports of all ranges. Cuts off a list that is far above every limit.
    pub fn expand(ranges: &[Self]) -> Vec<PortMapping> {
        let ports = ranges.iter().flat_map(|range| (0..=range.more).filter_map(|n| range.nth(n)));
        ports.take(DECODED_PORTS_MAX).collect()
    }

    fn nth(&self, offset: u16) -> Option<PortMapping> {
        let (port, target) =
            (self.first.port.checked_add(offset)?, self.first.target.checked_add(offset)?);
        Some(PortMapping { port, target, ..self.first })
    }

    /// Returns a mapping of each range if the two mappings use the same host port.
    pub(super) fn overlap(&self, other: &Self) -> Option<(PortMapping, PortMapping)> {
        let port = self.first.port.max(other.first.port);
        let at_port = |range: &Self| {
            range.nth(port - range.first.port).filter(|_| port - range.first.port <= range.more)
        };
        at_port(self).zip(at_port(other)).filter(|(one, other)| one.overlaps(other))
    }
}

/// Splits `FIRST-LAST` or `PORT` into the first port's text and the number of further ports.
fn split(text: &str) -> Result<(&str, u16), String> {
    let Some((first, last)) = text.split_once('-') else { return Ok((text, 0)) };
    let bounds = first.parse::<u16>().ok().zip(last.parse::<u16>().ok());
    let more = bounds.and_then(|(first, last)| last.checked_sub(first));
    Ok((first, more.ok_or_else(|| format!("`{text}` is not a range of ports from 1 to 65535"))?))
}

impl FromStr for PortRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let mut parts = ports.rsplitn(3, ':');
        let (Some(targets), Some(hosts)) = (parts.next(), parts.next()) else {
            return text.parse().map(|first| Self { first, more: 0 });
        };
        let ((port, more), (target, more_targets)) = (split(hosts)?, split(targets)?);
        if more != more_targets {
            return Err(format!("`{hosts}` and `{targets}` must have the same number of ports"));
        }
        let address = parts.next().map(|address| format!("{address}:")).unwrap_or_default();
        Ok(Self { first: format!("{address}{port}:{target}/{protocol}").parse()?, more })
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(last) = self.nth(self.more).filter(|_| self.more > 0) else {
            return self.first.fmt(f);
        };
        let PortMapping { port, target, .. } = self.first;
        self.first.write(f, format_args!("{port}-{}:{target}-{}", last.port, last.target))
    }
}

impl TryFrom<String> for PortRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<PortRange> for String {
    fn from(range: PortRange) -> Self {
        range.to_string()
    }
}

/// The JSON of a [`Publication`]. More than [`PORTS_MAX`] ports are in `port_ranges`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Encoded {
    ports: Vec<PortMapping>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    port_ranges: Vec<PortRange>,
    from: Vec<IpNetwork>,
    sticky: bool,
    prefer_local: bool,
}

impl From<Publication> for Encoded {
    fn from(Publication { mut ports, from, sticky, prefer_local }: Publication) -> Self {
        let mut port_ranges = Vec::new();
        if ports.len() > PORTS_MAX && PortRange::merge(&ports).len() < ports.len() {
            port_ranges = PortRange::merge(&std::mem::take(&mut ports));
        }
        Self { ports, port_ranges, from, sticky, prefer_local }
    }
}

impl From<Encoded> for Publication {
    fn from(Encoded { mut ports, port_ranges, from, sticky, prefer_local }: Encoded) -> Self {
        ports.extend(PortRange::expand(&port_ranges));
        Self { ports, from, sticky, prefer_local }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publication(ranges: &str) -> Publication {
        let ranges: Vec<PortRange> = ranges.split(' ').map(|text| text.parse().unwrap()).collect();
        Publication { ports: PortRange::expand(&ranges), ..Publication::default() }
    }

    #[test]
    fn ranges_are_parsed_as_in_a_compose_file() {
        for (text, canonical, count) in [
            ("8080:80", "8080:80/tcp", 1),
            ("80-80:90", "80:90/tcp", 1),
            ("50000-50100:40000-40100/udp", "50000-50100:40000-40100/udp", 101),
            ("[fd00::1]:65534-65535:1-2", "[fd00::1]:65534-65535:1-2/tcp", 2),
            ("1-65535:1-65535", "1-65535:1-65535/tcp", 65535),
        ] {
            let ports = publication(text).ports;
            assert_eq!(ports.len(), count);
            assert_eq!(
                Vec::from_iter(PortRange::merge(&ports).into_iter().map(String::from)),
                [canonical]
            );
        }
        for text in
            ["80-90", "80-90:80", "90-80:90-80", "0-1:0-1", "65535-65536:1-2", "1-:1-", "-:-"]
        {
            assert!(text.parse::<PortRange>().is_err(), "{text}");
        }
    }

    #[test]
    fn ranges_are_limited_and_must_not_overlap() {
        for (ranges, is_valid) in [
            ("1001-2024:1-1024", true),
            ("1001-2025:1-1025", false),
            ("100-199:1-100 200-299:1-100 100-199:1-100/udp", true),
            ("100-199:1-100 199-200:1-2", false),
            ("150:1 100-199:1-100", false),
        ] {
            assert_eq!(publication(ranges).check().is_ok(), is_valid, "{ranges}");
        }
        let scattered: Vec<_> = (1..=65).map(|port| format!("{port}:80")).collect();
        assert!(publication(&scattered.join(" ")).check().is_err());
    }

    #[test]
    fn only_a_publication_above_the_limit_of_release_0_5_is_encoded_with_ranges() {
        for (ranges, start) in [
            ("1-64:1-64", r#"{"ports":["1:1/tcp","2:2/tcp","#),
            ("99:1 1-64:1-64", r#"{"ports":[],"port_ranges":["99:1/tcp","1-64:1-64/tcp"],"#),
        ] {
            let json = serde_json::to_string(&publication(ranges)).unwrap();
            assert!(json.starts_with(start), "{json}");
            assert_eq!(serde_json::from_str::<Publication>(&json).unwrap(), publication(ranges));
        }
    }
}
