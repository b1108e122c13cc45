//! Parses a container's `weft.*` labels.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_agent_client::mute::{MUTE_LABEL, Mute};
use weft_api::access::{PortRange, Publication};
use weft_node::services::ServiceName;

use super::reports::{Cause, Problem};

pub(super) const SERVICE: &str = "weft.service";
pub(super) const ADDRESS: &str = "weft.service.ip";
pub(super) const LOCAL_VIP: &str = "weft.service.prefer-local";
pub(super) const SINGLE: &str = "weft.service.single";
/// Marks a container that has its own volumes on purpose.
const REPLICA: &str = "weft.replica";
pub(super) const PUBLISH: &str = "weft.publish";
const FROM: &str = "weft.publish.from";
const STICKY: &str = "weft.publish.sticky";
const PREFER_LOCAL: &str = "weft.publish.prefer-local";
const KEYS: [&str; 10] =
    [SERVICE, ADDRESS, LOCAL_VIP, SINGLE, PUBLISH, FROM, STICKY, PREFER_LOCAL, REPLICA, MUTE_LABEL];
/// Marks the service of `weft swarm install`.
const INSTALLER: &str = "weft.installer";

pub(super) type Labels = BTreeMap<String, String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Container,
    Task,
}

/// The valid labels of a container.
#[derive(Debug, Default)]
pub(super) struct Request {
    pub(super) service: Option<ServiceName>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) publication: Option<Publication>,
    pub(super) prefer_local: bool,
    pub(super) is_single: bool,
}

impl Request {
    /// Returns the label that declares the service in every suitable network, if there is one.
    pub(super) const fn label_for_all_networks(&self, is_task: bool) -> Option<&'static str> {
        if is_task && self.prefer_local {
            Some(LOCAL_VIP)
        } else if self.service.is_some() {
            Some(SERVICE)
        } else if self.is_single && self.publication.is_some() {
            Some(SINGLE)
        } else {
            None
        }
    }
}

/// Whether a container's labels mark it as a replica that has its own volumes on purpose.
pub fn is_replica(labels: &BTreeMap<String, String>) -> bool {
    labels.get(REPLICA).is_some_and(|value| flag(value) == Ok(true))
}

/// Parses the labels. No port is published if a label that starts with `weft.publish` is invalid,
/// because that label may be a mistyped restriction.
pub(super) fn parse(labels: &Labels, kind: Kind) -> (Request, Vec<Problem>) {
    let (mut request, mut problems) = (Request::default(), Vec::new());
    let (mut publication, mut publishes) = (Publication::default(), labels.contains_key(PUBLISH));
    for (key, value) in labels {
        let parsed = match key.as_str() {
            INSTALLER => Ok(()),
            MUTE_LABEL => list(value, str::parse::<Mute>).map(|_| ()),
            SERVICE | ADDRESS if kind == Kind::Task => {
                Err("the Swarm defines a task's service and its virtual IP".to_owned())
            }
            SERVICE => service(value).map(|service| request.service = Some(service)),
            SINGLE if kind == Kind::Task => match flag(value) {
                Ok(false) => Ok(()),
                Ok(true) | Err(_) => {
                    Err("a Swarm moves its tasks itself; use `replicas: 1` and a \
                                          placement constraint instead"
                        .to_owned())
                }
            },
            ADDRESS | LOCAL_VIP | SINGLE
                if kind == Kind::Container
                    && !labels.contains_key(SERVICE)
                    && !labels.contains_key(PUBLISH) =>
            {
                Err(format!("it needs the label `{SERVICE}` or `{PUBLISH}`"))
            }
            ADDRESS => list(value, |item| item.parse().or(Err(is_not(item, "an IP address"))))
                .map(|addresses| request.addresses = addresses),
            LOCAL_VIP => flag(value).map(|prefers| request.prefer_local = prefers),
            SINGLE => {
                // A mistyped value must not leave a database unprotected.
                request.is_single = flag(value) != Ok(false);
                flag(value).map(|_| ()).map_err(|reason| reason + "; the service counts as single")
            }
            REPLICA => flag(value).map(|_| ()),
            PUBLISH => {
                list(value, str::parse).map(|all| publication.ports = PortRange::expand(&all))
            }
            FROM | STICKY | PREFER_LOCAL if !labels.contains_key(PUBLISH) => {
                Err(format!("it needs the label `{PUBLISH}`"))
            }
            FROM => list(value, |item| item.parse().or(Err(is_not(item, "a CIDR prefix"))))
                .map(|from| publication.from = from),
            STICKY => flag(value).map(|sticky| publication.sticky = sticky),
            PREFER_LOCAL => flag(value).map(|prefers| publication.prefer_local = prefers),
            _ => Err(format!("`{key}` is unknown; use one of `{}`", KEYS.join("`, `"))),
        };
        let Err(mut reason) = parsed else { continue };
        let is_essential = key.trim().to_ascii_lowercase().starts_with(PUBLISH)
            || (key == SERVICE && kind == Kind::Container);
        if is_essential && std::mem::take(&mut publishes) {
            reason.push_str("; no port is published");
        }
        problems.push(Problem::new(key, Cause::Syntax, reason));
    }
    match publication.check() {
        Ok(()) => request.publication = publishes.then_some(publication),
        Err(error) if publishes => {
            problems.push(Problem::new(PUBLISH, Cause::Syntax, error.message))
        }
        Err(_) => {}
    }
    (request, problems)
}

/// If `weft.publish` has no suitable network, adds the same problem for each of its options.
pub(super) fn report_unused_options(labels: &Labels, problems: &mut Vec<Problem>) {
    let cause = problems.iter().find(|one| one.key == PUBLISH && one.cause == Cause::Placement);
    let Some(mut problem) = cause.cloned() else { return };
    for key in [FROM, STICKY, PREFER_LOCAL].into_iter().filter(|key| labels.contains_key(*key)) {
        key.clone_into(&mut problem.key);
        problems.push(problem.clone());
    }
}

fn is_not(item: &str, expected: &str) -> String {
    format!("`{item}` is not {expected}")
}

fn service(value: &str) -> Result<ServiceName, String> {
    let (name, port) = value.split_once(':').map_or((value, None), |(n, p)| (n, Some(p)));
    let port = port.map(|port| port.trim().parse().unwrap_or(0));
    let service = ServiceName { name: name.trim().to_ascii_lowercase(), port };
    if port == Some(0) {
        Err("write `NAME` or `NAME:PORT`, with a port from 1 to 65535".to_owned())
    } else if service.is_valid() {
        Ok(service)
    } else {
        Err(is_not(name, "a name of 1 to 63 letters, digits, `-` and `_`"))
    }
}

fn list<T>(value: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    let items = value.split(',').flat_map(str::split_whitespace);
    let items: Vec<T> = items.map(parse).collect::<Result<_, _>>()?;
    if items.is_empty() { Err("the value is empty".to_owned()) } else { Ok(items) }
}

fn flag(value: &str) -> Result<bool, String> {
    match value.trim().to_ascii_lowercase().as_str() {
        "" | "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err("the value must be `true` or `false`".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(labels: &[(&str, &str)], kind: Kind) -> (Option<Publication>, Vec<String>) {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let (request, problems) = parse(&labels.collect(), kind);
        (request.publication, problems.into_iter().map(|problem| problem.key).collect())
    }

    #[test]
    fn a_mistyped_restriction_does_not_open_the_port() {
        let all = [(PUBLISH, "8080:80, 53:53/udp"), (FROM, "192.0.2.0/24"), (STICKY, "True")];
        let publication = parsed(&all, Kind::Container).0.unwrap();
        assert_eq!((publication.ports.len(), publication.from.len()), (2, 1));
        assert!(publication.sticky && !publication.prefer_local);
        let mistyped = [("weft.publish.form", "::/0"), ("Weft.Publish.From", "::/0")];
        for bad in mistyped.into_iter().chain([(FROM, ""), (FROM, "lan"), (STICKY, "on")]) {
            let outcome = parsed(&[(PUBLISH, "8080:80"), bad], Kind::Container);
            assert_eq!(outcome, (None, vec![bad.0.to_owned()]));
        }
    }

    #[test]
    fn only_a_task_prefers_local_backends_without_another_label() {
        assert!(parsed(&[(LOCAL_VIP, "true")], Kind::Task).1.is_empty());
        assert_eq!(parsed(&[(LOCAL_VIP, "true")], Kind::Container).1, [LOCAL_VIP]);
        assert_eq!(parsed(&[(LOCAL_VIP, "near")], Kind::Task).1, [LOCAL_VIP]);
    }

    #[test]
    fn a_service_is_single_unless_the_label_says_false_or_it_is_a_task() {
        let outcome = |value: &str, kind| {
            let labels = [(PUBLISH, "80:80"), (SINGLE, value)];
            let (request, problems) =
                parse(&labels.map(|(k, v)| (k.into(), v.into())).into(), kind);
            (request.is_single, problems.len())
        };
        let of_container = ["true", "yes", "false"].map(|value| outcome(value, Kind::Container));
        assert_eq!(of_container, [(true, 0), (true, 1), (false, 0)]);
        assert_eq!(outcome("true", Kind::Task), (false, 1));
        assert_eq!(parsed(&[(SINGLE, "true")], Kind::Container).1, [SINGLE]);
    }

    #[test]
    fn a_published_single_service_is_declared_in_all_networks() {
        let label = |value: &str| {
            let labels = [(PUBLISH, "80:80"), (SINGLE, value)].map(|(k, v)| (k.into(), v.into()));
            parse(&labels.into(), Kind::Container).0.label_for_all_networks(false)
        };
        assert_eq!(["true", "false"].map(label), [Some(SINGLE), None]);
    }

    #[test]
    fn a_task_is_published_despite_a_service_label() {
        let (publication, keys) = parsed(&[(PUBLISH, "8080:80"), (SERVICE, "web")], Kind::Task);
        assert!(publication.is_some());
        assert_eq!(keys, [SERVICE]);
    }
}
