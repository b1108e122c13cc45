//! Checks that every installation method gives the agent the capabilities of the systemd unit.

use std::collections::BTreeSet;

use super::read;

/// What a plugin does not request. Docker grants the first two by default, and the third is useless
/// without the host's PID namespace.
const NOT_IN_PLUGINS: [&str; 3] = ["DAC_OVERRIDE", "NET_BIND_SERVICE", "SYS_PTRACE"];

/// Returns the words that follow `prefix` in the part of a file from `start` to `end`.
fn capabilities(file: &str, [start, end]: [&str; 2], prefix: &str) -> BTreeSet<String> {
    let text = read(file);
    let (list, _) = text.split_once(start).unwrap().1.split_once(end).unwrap();
    let word = |rest: &str| {
        rest.trim_start_matches('[').split([' ', '"', ',']).next().unwrap().to_uppercase()
    };
    list.split(prefix).skip(1).map(word).collect()
}

#[test]
fn all_installation_methods_grant_the_same_capabilities() {
    let unit = capabilities("dist/weft.service", ["CapabilityBoundingSet=", "\n"], "CAP_");
    for (file, part, prefix, implied) in [
        ("docs/reference/installation.md", ["docker run", "```"], "--cap-add ", &[][..]),
        ("compose/docker-compose.yml", ["cap_add:", "]"], " ", &[]),
        ("scripts/guest-init", ["capabilities=", "\n"], "+", &[]),
        ("dist/plugin/config.json", ["\"capabilities\"", "]"], "CAP_", &NOT_IN_PLUGINS),
        ("agent/swarm/src/agent_plugin.rs", ["capabilities = ", "]"], "CAP_", &NOT_IN_PLUGINS),
    ] {
        let mut granted = capabilities(file, part, prefix);
        granted.extend(implied.iter().map(ToString::to_string));
        assert_eq!(granted, unit, "{file}");
    }
}
