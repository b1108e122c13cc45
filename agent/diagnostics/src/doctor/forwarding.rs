//! Reports traffic between the host's own interfaces that passes only because Weft enabled
//! forwarding.

use weft_api::control::Check;
use weft_collections::SortedSet;
use weft_datapath::routing::host_paths::{Outcome, Probe, Subject};

/// Warns if the host forwarded a probe between two of its own interfaces.
pub fn check(probes: &[Probe]) -> Option<Check> {
    let (mut pairs, mut keys) = (SortedSet::new(), SortedSet::new());
    for probe in probes.iter().filter(|probe| probe.outcome == Outcome::Forwarded) {
        let Subject::Between(input, output) = &probe.subject else { continue };
        pairs.insert((input, output));
        keys.insert(if probe.from.is_ipv4() {
            "ipv4.ip_forward"
        } else {
            "ipv6.conf.all.forwarding"
        });
    }
    if pairs.is_empty() {
        return None;
    }
    let (mut paths, mut elements) = (Vec::new(), Vec::new());
    for (input, output) in pairs {
        paths.push(format!("from `{input}` to `{output}`"));
        elements.push(format!("\"{}\" . \"{}\"", in_command(input), in_command(output)));
    }
    let settings: String = keys.iter().map(|key| format!(" net.{key}=1")).collect();
    Some(Check::warn(
        "forwarding",
        format!(
            "Weft enabled IP forwarding, so this host also routes other machines' traffic: {}",
            paths.join(", ")
        ),
        format!(
            "to block it, run `nft 'table inet no-routing {{ chain forward {{ type filter hook \
             forward priority 0; iifname . oifname {{ {} }} drop; }}; }}'`, and add that table to \
             /etc/nftables.conf; if this host is a router, accept it with `sysctl -w{settings}`, \
             and add that setting to /etc/sysctl.d",
            elements.join(", ")
        ),
    ))
}

/// Replaces a name that the shell or `nft` would interpret with a placeholder.
fn in_command(name: &str) -> &str {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain { name } else { "INTERFACE" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_interface_names_appear_in_the_command() {
        let names = ["enp1s0.10", "a';reboot;'", "a\"b", "eth*"].map(in_command);
        assert_eq!(names, ["enp1s0.10", "INTERFACE", "INTERFACE", "INTERFACE"]);
    }
}
