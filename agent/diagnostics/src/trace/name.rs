//! Evaluates how a container resolves the destination's name.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_agent_client::failed_nodes::abridged_to;
use weft_agent_client::views::{SubjectKind, TraceCode, TraceFinding};

use super::{Hops, listed};
use crate::probe::resolver::{FilesOrigin, Resolution, WEFT_SERVER};

/// The maximum number of addresses in a message.
const SHOWN_MAX: usize = 4;

/// The addresses that a DNS name should resolve to, according to the cluster's records for the
/// client's networks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Expected {
    /// The name.
    pub name: String,
    /// The addresses of the containers and services that have the name. Empty for an outside name.
    pub addresses: Vec<IpAddr>,
}

impl Expected {
    /// Returns whether Weft's DNS server returned none of the expected addresses. The cause may be
    /// harmless: the DNS record may not have reached that server yet.
    pub fn may_be_pending(&self, found: &Resolution) -> bool {
        found.server == Some(WEFT_SERVER.into())
            && !self.addresses.is_empty()
            && !found.addresses.iter().any(|address| self.addresses.contains(address))
    }
}

fn short_list(addresses: &[IpAddr]) -> String {
    abridged_to(addresses, SHOWN_MAX)
}

/// Returns whether the DNS result leads the client to the right destination, even if the lookup was
/// slow.
pub fn is_usable(expected: &Expected, found: &Resolution) -> bool {
    // Accept unexpected addresses from Weft's DNS server, because it also returns addresses in the
    // container's other networks, such as a Docker bridge.
    let is_trusted = expected.addresses.is_empty() || found.server == Some(WEFT_SERVER.into());
    !found.addresses.is_empty()
        && (is_trusted || found.addresses.iter().all(|one| expected.addresses.contains(one)))
}

/// Returns the trace hop for a destination that is a node's name, if the client container on `host`
/// cannot resolve that name.
pub fn of_node(host: &str, name: &str) -> TraceFinding {
    let detail =
        format!("`{name}` does not resolve in the client, so the node's address was tested");
    let hops = Hops::on(host).named(SubjectKind::Name, name);
    hops.unknown(
        TraceCode::NodeNameUnresolved,
        detail,
        "the application must use the node's address",
    )
}

/// Adds the rule that has selected among several projects to the hop of a name.
pub fn add_rule(hop: &mut TraceFinding, rule: Option<&str>) {
    hop.detail.extend(rule.map(|rule| format!(" (rule: {rule})")));
}

/// The hint for a name outside the cluster, for which no DNS server gave an answer.
fn upstream_hint(name: &str, asks_weft: bool) -> String {
    let servers = if asks_weft {
        "check that the upstream DNS servers respond: those of `--dns` or `name_servers`, or else \
         the host's; a Docker container keeps the servers from its start, so restart it if the \
         host's have changed"
    } else {
        "check the servers in the client's /etc/resolv.conf, and the firewalls on the way to them"
    };
    let typo = "; if you meant a container, `weft ps` lists the names";
    format!("{servers}{}", if name.contains('.') { "" } else { typo })
}

/// Compares what a DNS name resolved to with the expected addresses, and returns the result as a
/// trace hop. `host` is the client's host.
pub fn judge(host: &str, expected: &Expected, found: &Resolution) -> TraceFinding {
    let name = &expected.name;
    let hops = Hops::on(host).named(SubjectKind::Name, name);
    let is_ours = |server: &IpAddr| *server == IpAddr::from(WEFT_SERVER);
    let use_weft = format!("set `nameserver {WEFT_SERVER}` in the container's /etc/resolv.conf");
    let failed = listed(&found.failed_servers);
    let source = found.server.map_or("/etc/hosts".to_owned(), |one| format!("DNS server {one}"));
    if found.addresses.is_empty() && found.server.is_none() && found.failed_servers.is_empty() {
        let detail = format!("`{name}` does not resolve: /etc/nsswitch.conf turns DNS off");
        return hops.fault(
            TraceCode::DnsDisabled,
            detail,
            "add `dns` to the `hosts` line of that file",
        );
    }
    if let Some(denial) = found.denial.as_ref().filter(|_| found.addresses.is_empty()) {
        let detail = format!("`{name}` does not resolve, and its DNS query to {}", denial.detail);
        return TraceFinding { detail, code: TraceCode::DnsQueryDenied, ..denial.clone() };
    }
    if found.addresses.is_empty() {
        let (code, detail) = match found.server {
            Some(_) => (
                TraceCode::NameNotFound,
                format!("`{name}` does not resolve: {source} has no record for it"),
            ),
            None => (
                TraceCode::DnsServerFailed,
                format!("`{name}` does not resolve: DNS server {failed} fails or is silent"),
            ),
        };
        let asks_weft = found.server.iter().chain(&found.failed_servers).any(is_ours);
        let hint = match (expected.addresses.is_empty(), asks_weft) {
            (false, false) => use_weft,
            (false, true) => format!(
                "check that the container's firewall admits {WEFT_SERVER}, and look for errors of \
                 the DNS resolver in the agent's log on `{host}`"
            ),
            (true, _) if found.server.is_none() => upstream_hint(name, asks_weft),
            (true, _) => "no running container or service in the client's networks has this name; \
                          `weft ps` lists the containers"
                .to_owned(),
        };
        return hops.fault(code, detail, hint);
    }
    let detail = format!("{source} resolves `{name}` to {}", short_list(&found.addresses));
    if !is_usable(expected, found) {
        let detail = format!("{detail}, but `{name}` has {}", short_list(&expected.addresses));
        let remove = "remove the entry from the container's /etc/hosts, or its `--add-host`";
        return hops.fault(
            TraceCode::NameWrongAddress,
            detail,
            found.server.map_or(remove, |_| &use_weft),
        );
    }
    if !found.failed_servers.is_empty() {
        let detail = format!("{detail}, but only after DNS server {failed} has failed");
        return hops.fault(
            TraceCode::DnsServerSkipped,
            detail,
            "remove that server from the container's /etc/resolv.conf",
        );
    }
    if expected.may_be_pending(found) {
        let detail = format!(
            "{detail}, but in Weft's networks `{name}` has {}",
            short_list(&expected.addresses)
        );
        return hops.unknown(
            TraceCode::NameOutsideNetwork,
            detail,
            "check the container's other networks and search domains",
        );
    }
    match found.origin {
        FilesOrigin::Container => hops.ok(TraceCode::NameResolved, detail),
        FilesOrigin::NoProcess => {
            hops.ok(TraceCode::NameResolved, format!("{detail}; no process runs in the client"))
        }
        FilesOrigin::Hidden => hops.unknown(
            TraceCode::ResolverFilesUnread,
            format!("{detail}, but the client's /etc/hosts and /etc/resolv.conf were not read"),
            "an agent in a container or plugin can read them only with the host's PID namespace",
        ),
    }
}

#[cfg(test)]
mod tests {
    use weft_api::control::HopState::{Fault, Ok, Unknown};

    use super::*;

    #[test]
    fn a_name_must_resolve_to_its_own_addresses() {
        let [own, wrong, other] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let weft = IpAddr::from(WEFT_SERVER);
        for (addresses, server, failed_servers, state, words) in [
            (vec![own], Some(weft), vec![], Ok, "resolves `db` to 10.0.0.1"),
            (vec![wrong], Some(weft), vec![], Unknown, "10.0.0.2"),
            (vec![wrong], None, vec![], Fault, "/etc/hosts resolves `db` to 10.0.0.2, but"),
            (vec![own, wrong], None, vec![], Fault, "but `db` has 10.0.0.1"),
            (vec![wrong], Some(other), vec![], Fault, "DNS server 10.0.0.3 resolves"),
            (vec![], Some(other), vec![], Fault, "has no record"),
            (vec![], None, vec![weft], Fault, "fails or is silent"),
            (vec![own], Some(weft), vec![other], Fault, "only after DNS server 10.0.0.3"),
        ] {
            let origin = FilesOrigin::Container;
            let found = Resolution { origin, addresses, server, failed_servers, denial: None };
            let hop =
                judge("h1", &Expected { name: "db".to_owned(), addresses: vec![own] }, &found);
            assert!(hop.state == state && hop.detail.contains(words), "{hop:?}");
        }
    }
}
