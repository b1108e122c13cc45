//! Turns lasting failures into the findings of `weft doctor`, one for each destination.

use std::net::SocketAddr;

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::mute::MUTE_LABEL;
use weft_agent_client::views::{Condition, FailingPath, FailureReason, Finding};
use weft_api::control::CheckStatus;
use weft_api::ranking::BackendState;
use weft_collections::{SharedSort, SortedMap, SortedSet};

use super::Client;
use super::connections::{FailingConnection, Stage};
use super::destination::{Destination, Owner};
use super::excuses::Excuse;
use super::lookups::{FailingLookup, LookupCause};
use super::series::{Counts, Outage};

/// The number of findings with one code that doctor shows.
const SHOWN_MAX: usize = 10;
/// The port of the trace for a name. The trace reports the failed lookup before it connects.
const ANY_PORT: u16 = 80;

/// Returns one finding for each destination and port.
pub fn connections(all: &[FailingConnection]) -> Vec<Finding> {
    let mut groups = SortedMap::<_, Vec<_>>::new();
    for one in all {
        let group = match one.excuse {
            Some(Excuse::Scan) => one.client.workload.clone(),
            Some(_) | None => target(one),
        };
        groups.entry((one.excuse, group)).or_default().push(one);
    }
    let findings = groups.values().map(|group| (&*group[0].client, connection(group)));
    in_turns(findings.collect())
}

/// Describes one client's failure.
pub fn describe(one: &FailingConnection) -> String {
    connection(&[one]).detail
}

/// Returns one finding for each missing name, and one for the name servers.
pub fn lookups(all: &[FailingLookup]) -> Vec<Finding> {
    let mut groups = SortedMap::<_, Vec<_>>::new();
    for one in all {
        let name = (one.cause != LookupCause::NameServer).then_some(&one.name);
        groups.entry(name).or_default().push(one);
    }
    in_turns(groups.values().map(|group| (&*group[0].client, lookup(group))).collect())
}

/// Puts each workload's first finding before any second one, so that [`abridge`] keeps it.
fn in_turns(all: Vec<(&Client, Finding)>) -> Vec<Finding> {
    let mut counts = SortedMap::<_, usize>::new();
    let mut ranked = Vec::from_iter(all.into_iter().map(|(client, finding)| {
        let count = counts.entry((&client.workload, finding.code)).or_default();
        *count += 1;
        (*count, finding)
    }));
    ranked.shared_sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, finding)| finding).collect()
}

/// Keeps the first findings of each code. The last of them counts the omitted ones.
pub fn abridge(all: &[Finding]) -> Vec<Finding> {
    let mut by_code = SortedMap::<_, Vec<_>>::new();
    for finding in all {
        by_code.entry(finding.code).or_default().push(finding);
    }
    let mut shown = Vec::new();
    for group in by_code.values() {
        shown.extend(group.iter().take(SHOWN_MAX).copied().cloned());
        if let Some(last) = shown.last_mut().filter(|_| group.len() > SHOWN_MAX) {
            last.detail += &format!("; {} more destinations fail", group.len() - SHOWN_MAX);
            last.arguments.parts = None;
        }
    }
    shown
}

/// Reports the clients whose failures were not all counted.
pub fn overflow<'a>(clients: impl Iterator<Item = &'a Client>) -> Option<Finding> {
    let names = names(clients);
    let detail = format!("only some failing destinations of {} are counted", abridged(&names));
    (!names.is_empty()).then(|| Finding::ok(Condition::ConnectionsOverflow, detail))
}

/// Returns the destination's name and port, or else its address.
fn target(one: &FailingConnection) -> String {
    let name = one.destination.server().map(|server| &server.workload);
    name.map_or_else(|| one.to.to_string(), |name| format!("{name}:{}", one.to.port()))
}

fn connection(group: &[&FailingConnection]) -> Finding {
    let mut group = group.to_vec();
    group.shared_sort_by_key(|it| it.stage);
    let first = group[0];
    let (clients, target) = (abridged(&names(group.iter().map(|it| &*it.client))), target(first));
    if first.excuse == Some(Excuse::Scan) {
        let detail = format!("{clients} fails at many destinations that it never reached");
        return Finding::ok(Condition::ConnectionsNote(&target), detail);
    }
    let same_stage = || group.iter().filter(|it| it.stage == first.stage).map(|it| &it.outage);
    let (verb, noun) = match first.stage {
        Stage::Connect if same_stage().all(|it| it.is_partial) => {
            ("cannot always connect to", "attempts")
        }
        Stage::Connect => ("cannot connect to", "attempts"),
        Stage::Transfer => ("cannot exchange data with", "connections"),
    };
    let counts = sum(same_stage());
    let mut specifics = match (counts.reason(), first.stage) {
        (Some(reason), _) => failures(&counts, noun, reason),
        (None, Stage::Connect) => "an attempt has had no reply for over 30 s".to_owned(),
        (None, Stage::Transfer) => "sent data has not been acknowledged for over 30 s".to_owned(),
    };
    let denial = first.is_denied.then(|| "a policy denies the connection".to_owned());
    let lost = first.lost_server.as_ref();
    let lost = lost.map(|server| format!("the client used {server}"));
    let notes = [facts(&first.destination, first.to), denial, lost, first.excuse.and_then(excuse)];
    notes.into_iter().flatten().for_each(|note| specifics += &format!("; {note}"));
    let summary = format!("{clients} {verb} {target}");
    if first.excuse.is_some() {
        return Finding::ok(Condition::ConnectionsNote(&target), summary)
            .with_specifics(&specifics);
    }
    let server = first.destination.server();
    let traced =
        server.map_or_else(|| target.clone(), |it| format!("{}:{}", it.name, first.to.port()));
    let hint = format!("weft trace {} {}", quoted(&first.client.name), quoted(&traced));
    let mut finding = Finding::warn(Condition::ConnectionsFailing(&target), summary, hint);
    let nodes = group.iter().flat_map(|it| match &it.destination.owner {
        Owner::Server(server) => server.nodes.as_slice(),
        Owner::Host(name) => std::slice::from_ref(name),
        Owner::Nobody
        | Owner::OtherNetwork
        | Owner::GatewayBridge
        | Owner::Gateway
        | Owner::Outside => &[],
    });
    // No other finding explains a denial, or a client without free ports.
    let is_explained = first.is_denied || counts.reason() == Some(FailureReason::NoLocalPort);
    finding.arguments.path = (!is_explained).then(|| FailingPath {
        nodes: nodes.cloned().collect::<SortedSet<_>>().into_iter().collect(),
        network: first.destination.network.as_ref().map(|(_, name)| name.clone()),
        names: first.destination.names(),
        is_egress: matches!(first.destination.owner, Owner::Outside | Owner::Host(_)),
    });
    finding.with_specifics(&specifics)
}

/// Describes what is known about an address, beyond its owner's name.
fn facts(destination: &Destination, to: SocketAddr) -> Option<String> {
    let network = destination.network.as_ref().map_or("", |(_, name)| name);
    Some(match (&destination.owner, &destination.former) {
        (Owner::Server(server), former) => match (server.state, former) {
            (None, _) => "the service has no running container".to_owned(),
            (Some(BackendState::Healthy), Some(former))
                if server.started.is_some() && former.workload != server.workload =>
            {
                format!("{} belonged to {} before", to.ip(), former.workload)
            }
            (Some(BackendState::Healthy), _) => return None,
            (Some(state), _) => format!("its state is `{state}`"),
        },
        (Owner::Nobody, Some(former)) => match former.moved_to {
            Some(new) => format!("{} had this address, and now has {new}", former.workload),
            None => format!("{} had this address, and has stopped", former.workload),
        },
        (Owner::Nobody, None) => {
            format!("the address is in network `{network}`, but no container has it")
        }
        (Owner::OtherNetwork, _) => {
            format!("the address is in network `{network}`, which the client is not attached to")
        }
        (Owner::GatewayBridge, _) => {
            "this is a `docker_gwbridge` address, which other containers cannot reach".to_owned()
        }
        (Owner::Gateway, _) => format!(
            "this is the gateway of network `{network}` and not the host, which Docker's \
             `--add-host NAME:host-gateway` reaches"
        ),
        (Owner::Host(name), _) => format!("this is the address of node `{name}`"),
        (Owner::Outside, _) => return None,
    })
}

fn excuse(excuse: Excuse) -> Option<String> {
    Some(match excuse {
        Excuse::Muted => format!("the label `{MUTE_LABEL}` lists this destination"),
        Excuse::OtherAddressWorks => "another address works".to_owned(),
        Excuse::Starting => "the destination is starting".to_owned(),
        Excuse::NeverWorked => "no connection to this public address has worked".to_owned(),
        Excuse::NeverAnswered => "the protocol may have no responses".to_owned(),
        Excuse::Scan | Excuse::Denied => return None,
    })
}

fn lookup(group: &[&FailingLookup]) -> Finding {
    let FailingLookup { client, name, cause, .. } = group[0];
    let clients = abridged(&names(group.iter().map(|it| &*it.client)));
    let counts = sum(group.iter().map(|it| &it.outage));
    let reason = counts.reason().unwrap_or(FailureReason::ServerFailure);
    let hint =
        format!("weft trace {} {}", quoted(&client.name), quoted(&format!("{name}:{ANY_PORT}")));
    let mut path = FailingPath::default();
    let (condition, summary, specifics) = match cause {
        LookupCause::NameServer => {
            let all: SortedSet<_> = group.iter().map(|it| format!("`{}`", it.name)).collect();
            let (all, failed) =
                (abridged(&Vec::from_iter(all)), failures(&counts, "queries", reason));
            path.is_egress = true;
            let summary = format!("the upstream name servers of {clients} fail");
            (Condition::NameServerFailing, summary, format!("{failed}, for {all}"))
        }
        LookupCause::Stopped(_) | LookupCause::OtherNetwork(_) | LookupCause::Removed => {
            let (failed, total) =
                (counts.failures(), counts.failures().saturating_add(counts.successes));
            let fact = match cause {
                LookupCause::Stopped(owner) => format!("{} has stopped", owner.workload),
                LookupCause::OtherNetwork(owner) => {
                    format!("{owner} has this name, but shares no network with the client")
                }
                LookupCause::Removed | LookupCause::NameServer => "it resolved before".to_owned(),
            };
            path.names.push(name.clone());
            let specifics =
                format!("{failed} of {total} queries failed in the last minute; {fact}");
            (
                Condition::LookupsFailing(name),
                format!("{clients} cannot resolve `{name}`"),
                specifics,
            )
        }
    };
    let mut finding = Finding::new(condition, CheckStatus::Warn, summary, Some(hint));
    finding.arguments.path = Some(path);
    finding.with_specifics(&specifics)
}

fn failures(counts: &Counts, noun: &str, reason: FailureReason) -> String {
    let outcome = match reason {
        FailureReason::Refused => "were refused",
        FailureReason::Unreachable => "found no route to the host",
        FailureReason::TimedOut => "timed out",
        FailureReason::NoLocalPort => "found no free local port",
        FailureReason::Abandoned => "were rejected or abandoned within a second",
        FailureReason::Stalled => "stalled with unacknowledged data",
        FailureReason::Unanswered => "sent a request and received nothing",
        FailureReason::Reset => "were reset when they sent data",
        FailureReason::NotFound => "found no such name",
        FailureReason::ServerFailure => "returned an error",
        FailureReason::ServerTimeout => "got no answer",
        FailureReason::Slow => "took over a second",
    };
    let total = counts.failures().saturating_add(counts.successes);
    let others = match counts.failures() - counts.of(reason) {
        0 => String::new(),
        others => format!(", and {others} failed otherwise"),
    };
    format!("{} of {total} {noun} {outcome} in the last minute{others}", counts.of(reason))
}

fn sum<'a>(outages: impl Iterator<Item = &'a Outage>) -> Counts {
    let mut sum = Counts::default();
    outages.for_each(|outage| sum.add(&outage.counts));
    sum
}

fn names<'a>(clients: impl Iterator<Item = &'a Client>) -> Vec<String> {
    clients.map(|it| it.workload.clone()).collect::<SortedSet<_>>().into_iter().collect()
}

/// Quotes an argument of a suggested command, if a shell would otherwise interpret it.
fn quoted(text: &str) -> String {
    if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte)) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
