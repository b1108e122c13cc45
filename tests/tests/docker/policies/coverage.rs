//! The paths that a topology must have, so that a broken fixture cannot pass by testing nothing.

use std::collections::BTreeSet;

use weft_tests::policy_suite::Role::{Docker0, Gateway, Gwbridge, Primary, Secondary};
use weft_tests::policy_suite::Via::{Address, MappedPort, Name, PublishedPort, VirtualIp};
use weft_tests::policy_suite::{Kind, PathKind, Via};

/// Whether every path of this kind must work without a policy.
pub(super) fn must_work(kind: PathKind) -> bool {
    let is_overlay = kind.client < Kind::Host && matches!(kind.via, Name | VirtualIp);
    is_overlay || (kind.client == Kind::Outside && kind.via == PublishedPort(Primary))
}

/// Checks that each expected kind of path works at least once, by TCP and by UDP.
pub(super) fn check(found: &BTreeSet<PathKind>, containers: &BTreeSet<Kind>) {
    let mut missing = BTreeSet::new();
    let mut expect = |client: Kind, via: Via, server: Option<Kind>, has_ipv6: bool| {
        for (is_ipv6, is_tcp) in
            [(false, false), (false, true), (has_ipv6, false), (has_ipv6, true)]
        {
            let fits = |it: &PathKind| {
                (it.client, it.via, it.is_ipv6, it.is_tcp) == (client, via, is_ipv6, is_tcp)
                    && server.is_none_or(|server| it.server == server)
            };
            if !found.iter().any(fits) {
                missing.insert((client, via, server, is_ipv6, is_tcp));
            }
        }
    };
    for &kind in containers {
        let gateway = if kind == Kind::DockerGateway { Gwbridge } else { Gateway };
        // `docker_gwbridge` has no IPv6.
        let has_ipv6 = gateway != Gwbridge;
        for &server in containers.iter().filter(|server| **server != kind) {
            expect(kind, Address(Primary), Some(server), true);
        }
        for role in [Primary, Secondary] {
            expect(kind, Address(role), Some(Kind::Host), has_ipv6);
            expect(kind, Address(role), Some(Kind::Outside), has_ipv6);
            expect(kind, MappedPort(role), None, false);
            expect(kind, PublishedPort(role), None, has_ipv6);
        }
        expect(kind, Address(Docker0), Some(Kind::Host), false);
        expect(kind, Address(gateway), Some(Kind::Host), false);
        expect(Kind::Host, Address(Primary), Some(kind), true);
    }
    for client in [Kind::Host, Kind::Outside, Kind::Bridge] {
        expect(client, PublishedPort(Primary), None, client != Kind::Bridge);
        for &server in containers.iter().filter(|kind| **kind != Kind::Attach) {
            expect(client, MappedPort(Primary), Some(server), client != Kind::Bridge);
        }
    }
    expect(Kind::Host, VirtualIp, None, true);
    if containers.contains(&Kind::DockerGateway) {
        expect(Kind::Host, Address(Gwbridge), Some(Kind::DockerGateway), false);
    }
    assert!(missing.is_empty(), "no path (client, via, server, IPv6, TCP): {missing:?}");
}
