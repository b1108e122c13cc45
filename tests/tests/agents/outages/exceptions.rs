//! The outages in which doctor does not behave as in all others. An unseen outage that doctor
//! reports fails the test too.
//!
//! Two kinds of diagnostic tests have no case here:
//!
//! - Faults that fail no client, such as a stopped agent, blocked gossip or a full disk.
//! - Faults of Docker, firewalld and ufw. The suite `docker` checks that doctor names their causes.

use super::case::{Case, Expected};

pub(super) struct Row {
    pub(super) cases: &'static [&'static str],
    expected: Expected,
    reason: &'static str,
}

const fn unseen(cases: &'static [&'static str], reason: &'static str) -> Row {
    Row { cases, expected: Expected::Unseen, reason }
}

pub(super) const TABLE: &[Row] = &[
    unseen(&["muted", "observation-off"], "the administrator has turned the warning off"),
    unseen(&["udp"], "only TCP is observed"),
    unseen(&["application-error"], "Weft reads no payload"),
    unseen(&["host-client", "not-exposed"], "only containers' sockets are observed"),
    unseen(&["banned-outside-client"], "the client's socket is on another machine"),
    unseen(
        &["no-route", "blackhole-route", "internal-network"],
        "`connect` fails before the socket changes its state",
    ),
    unseen(&["never-listens"], "a new container may refuse connections for two minutes"),
    unseen(&["hosts-file"], "connections to loopback are ignored"),
    unseen(&["resolver-blocked"], "the queries do not reach the resolver"),
    Row {
        cases: &["open-connections-stall"],
        expected: Expected::Lingering,
        reason: "TCP retransmits late, and an open connection shows no success",
    },
    Row {
        cases: &[
            "port-and-bridge",
            "interface-down",
            "tunnel-down",
            "tunnel-deleted",
            "fdb-entry-deleted",
            "tunnel-neighbour-wrong",
            "link-deleted",
            "forwarding-off",
            "ruleset-flushed",
        ],
        expected: Expected::Repaired,
        reason: "doctor reports a repair for an hour",
    },
];

/// Returns what doctor must do, and the reason if that is an exception.
pub(super) fn expected(case: &Case) -> (Expected, Option<&'static str>) {
    let row = TABLE.iter().find(|row| row.cases.contains(&case.name));
    row.map_or((case.expected, None), |row| (row.expected, Some(row.reason)))
}
