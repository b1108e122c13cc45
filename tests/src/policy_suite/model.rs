//! A model of `docs/reference/policies.md`. It shares no code or type with the agent.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::scene::{Kind, Path, Role, Scene, Via};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Policy {
    pub(super) name: String,
    pub(super) network: String,
    pub(super) mode: Mode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) interfaces: Option<String>,
    pub(super) isolate: Isolation,
    pub(super) allow: Vec<Rule>,
    pub(super) deny: Vec<Rule>,
}

impl Policy {
    pub(super) fn covers_all(&self) -> bool {
        self.interfaces.as_deref() == Some("all")
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Mode {
    #[default]
    Enforce,
    Audit,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Isolation {
    pub(super) ingress: Vec<String>,
    pub(super) egress: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Rule {
    pub(super) from: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) except_from: Vec<String>,
    pub(super) to: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) except_to: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ports: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) same: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Allowed,
    WouldDeny,
    Denied,
}

/// One end of a connection, as selectors see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Container(usize),
    Host(IpAddr),
    Outside(IpAddr),
}

/// One of the connections that must be allowed for a path to work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Leg {
    from: End,
    to: End,
    port: u16,
    is_tcp: bool,
    pub(super) is_on_gwbridge: bool,
    /// Step 2 of the section "Published ports".
    is_detour: bool,
}

impl Leg {
    /// A container's connection to itself always passes, except through a published port.
    fn is_judged(self) -> bool {
        self.from != self.to || self.is_detour
    }
}

/// A source, a destination and a port, as `weft flows` prints them.
pub(super) type FlowKey = [String; 3];

impl Scene {
    pub(super) fn end(&self, party: usize, address: IpAddr) -> End {
        match &self.parties[party] {
            it if it.is_container() => End::Container(party),
            it if it.kind == Kind::Host => End::Host(address),
            _ => End::Outside(address),
        }
    }

    /// The section "Selectors".
    pub(super) fn matches(&self, selector: &str, end: End) -> bool {
        let contains = |ip| selector.parse::<IpNetwork>().is_ok_and(|range| range.contains(ip));
        match (selector.split_once(':').unwrap_or((selector, "")), end) {
            (("all", _), _)
            | (("containers", _), End::Container(_))
            | (("host", _), End::Host(_))
            | (("outside", _), End::Outside(_)) => true,
            (("name", name), End::Container(it)) => has_name(name, &self.parties[it].name),
            (("service", name), End::Container(it)) => {
                let party = &self.parties[it];
                let names = [Some(&*party.name), party.service, party.identity.swarm_service];
                let unique = unique_compose_name(&party.identity.labels);
                names.into_iter().flatten().chain(unique.as_deref()).any(|it| has_name(name, it))
            }
            (("label", test), _) => self.labels(end).iter().any(|it| has_label(test, it)),
            (("containers" | "host" | "outside" | "name" | "service", _), _) => false,
            (_, End::Container(it)) => self.parties[it].global_addresses().any(contains),
            (_, End::Host(ip) | End::Outside(ip)) => contains(ip),
        }
    }

    /// Lists the labels that count in allow rules, each as `KEY=VALUE`.
    fn labels(&self, end: End) -> Vec<String> {
        let End::Container(it) = end else { return Vec::new() };
        let env = self.parties[it].env.map(|value| format!("env={value}"));
        env.into_iter().chain(self.parties[it].identity.labels.clone()).collect()
    }

    /// The section "Projects".
    fn have_same(&self, label: &str, ends: [End; 2]) -> bool {
        let key = label.strip_prefix("label:").expect("a label");
        let [own, other] = ends.map(|end| self.labels(end));
        own.iter().any(|it| has_label(key, it) && other.contains(it))
    }

    /// The section "Image labels and host names": whether a selector matches where that restricts.
    fn may_match(&self, selector: &str, end: End) -> bool {
        let End::Container(it) = end else { return self.matches(selector, end) };
        let identity = &self.parties[it].identity;
        self.matches(selector, end)
            || match selector.split_once(':') {
                Some(("service", name)) => identity.host_name.is_some_and(|it| has_name(name, it)),
                Some(("label", test)) => identity.image_labels.iter().any(|it| has_label(test, it)),
                _ => false,
            }
    }

    /// Returns what release 0.3.0 took this end for. Hosts advertise their first address.
    fn released_end(&self, end: End) -> End {
        let End::Host(ip) = end else { return end };
        let mut hosts = self.parties.iter().filter(|party| party.kind == Kind::Host);
        let was_host =
            hosts.any(|it| it.addresses[0].0 == ip || it.addresses.contains(&(ip, Role::Gateway)));
        if was_host { end } else { End::Outside(ip) }
    }

    /// The section "Published ports". The last leg is the one that reaches the server.
    pub(super) fn legs(&self, path: &Path, server: usize) -> Vec<Leg> {
        let (client, seen) = (&self.parties[path.client], path.seen[&server]);
        let leaves_by_gwbridge =
            client.is_container() && client.addresses.contains(&(path.source, Role::Gwbridge));
        let enters_by_gwbridge = self.parties[server].kind == Kind::DockerGateway
            && matches!(path.via, Via::MappedPort(_) | Via::Address(Role::Gwbridge));
        let direct = Leg {
            from: self.end(path.client, seen),
            to: self.end(server, path.to.ip()),
            port: path.port,
            is_tcp: path.is_tcp,
            is_on_gwbridge: leaves_by_gwbridge || enters_by_gwbridge,
            is_detour: false,
        };
        if !path.is_forwarded() {
            return vec![direct];
        }
        let is_outside = client.kind == Kind::Outside && !(enters_by_gwbridge && path.to.is_ipv6());
        let from = if is_outside { End::Outside(path.source) } else { End::Host(seen) };
        let last = Leg { from, is_on_gwbridge: enters_by_gwbridge, ..direct };
        if !client.is_container() {
            return vec![last];
        }
        let outgoing = Leg { is_on_gwbridge: leaves_by_gwbridge, ..direct };
        let first = Leg { to: End::Host(path.to.ip()), port: path.to.port(), ..outgoing };
        let detour = |it: &usize| Leg { to: End::Container(*it), is_detour: true, ..outgoing };
        [first].into_iter().chain(path.servers.iter().map(detour)).chain([last]).collect()
    }

    pub(super) fn flow_key(&self, path: &Path, leg: Leg) -> FlowKey {
        let name = |end| match end {
            End::Container(it) => {
                match self.parties[it].service.or(self.parties[it].identity.swarm_service) {
                    Some(service) => format!("service:{service}"),
                    None => format!("name:{}", self.parties[it].name),
                }
            }
            End::Host(_) => "host".to_owned(),
            End::Outside(ip) => ip.to_string(),
        };
        [name(leg.from), name(leg.to), path.port_text(leg.port)]
    }

    /// The keys of all legs to all of a path's servers.
    pub(super) fn flow_keys(&self, path: &Path) -> Vec<FlowKey> {
        let legs = path.servers.iter().flat_map(|server| self.legs(path, *server));
        legs.map(|leg| self.flow_key(path, leg)).collect()
    }
}

/// The name `PROJECT_SERVICE` of a container with these labels, if Compose started it.
fn unique_compose_name(labels: &[String]) -> Option<String> {
    let value = |key| labels.iter().find_map(|it| it.strip_prefix(key));
    let project = value("com.docker.compose.project=")?;
    Some(format!("{project}_{}", value("com.docker.compose.service=")?))
}

/// Whether the text after `name:` or `service:` matches a name.
fn has_name(test: &str, name: &str) -> bool {
    test.strip_suffix('*').map_or(name == test, |prefix| name.starts_with(prefix))
}

/// Whether the text after `label:` matches a label of the form `KEY=VALUE`.
fn has_label(test: &str, label: &str) -> bool {
    let (key, value) = label.split_once('=').expect("a label");
    let mut words = test.split(['=', ' ', '(', ',', ')']);
    test == key || (words.next() == Some(key) && words.any(|word| word == value))
}

/// The section "Ports".
fn has_port(range: &str, leg: Leg) -> bool {
    let (numbers, protocol) = match range.split_once('/') {
        Some(parts) => parts,
        None if range.starts_with(char::is_numeric) => (range, "tcp"),
        None => ("1-65535", range),
    };
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    let [first, last] = [first, last].map(|number| number.parse::<u16>().expect("a port"));
    (first..=last).contains(&leg.port) && protocol == if leg.is_tcp { "tcp" } else { "udp" }
}

/// A flow that a connection can cause.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    pub(super) key: FlowKey,
    pub(super) verdict: Verdict,
    /// False if the connection ends earlier, or if no filter has to see this leg.
    pub(super) is_required: bool,
}

/// The policies of a scene's network.
pub(super) struct Model<'a> {
    scene: &'a Scene,
    policies: &'a [Policy],
    cache: RefCell<BTreeMap<Leg, Verdict>>,
}

impl<'a> Model<'a> {
    pub(super) fn new(scene: &'a Scene, policies: &'a [Policy]) -> Self {
        Self { scene, policies, cache: RefCell::default() }
    }

    /// The sections "Verdicts" and "Interfaces".
    fn denies(&self, policies: &[&Policy], leg: Leg) -> bool {
        let sure = |list: &[String], end| list.iter().any(|it| self.scene.matches(it, end));
        let any = |list: &[String], end| list.iter().any(|it| self.scene.may_match(it, end));
        let matches = |rules: &[Rule], [from, to]: [End; 2], is_allow: bool| {
            let selects = |selected: &[String], excepted: &[String], end| {
                if is_allow {
                    sure(selected, end) && !any(excepted, end)
                } else {
                    any(selected, end) && !sure(excepted, end)
                }
            };
            rules.iter().any(|rule| {
                selects(&rule.from, &rule.except_from, from)
                    && selects(&rule.to, &rule.except_to, to)
                    && rule.same.as_ref().is_none_or(|it| self.scene.have_same(it, [from, to]))
                    && (rule.ports.is_empty() || rule.ports.iter().any(|it| has_port(it, leg)))
            })
        };
        let is_container = |end| matches!(end, End::Container(_));
        let ends = [leg.from, leg.to];
        let is_allowed = || policies.iter().any(|policy| matches(&policy.allow, ends, true));
        policies.iter().filter(|policy| policy.covers_all() || !leg.is_on_gwbridge).any(|policy| {
            let is_isolated = (is_container(leg.from) && any(&policy.isolate.egress, leg.from))
                || (is_container(leg.to) && any(&policy.isolate.ingress, leg.to));
            let released = || ends.map(|end| self.scene.released_end(end));
            matches(&policy.deny, ends, false)
                || (!policy.covers_all() && matches(&policy.deny, released(), false))
                || (leg.is_on_gwbridge && !leg.is_detour && ends.into_iter().all(is_container))
                || (is_isolated && (policy.covers_all() || !leg.is_detour) && !is_allowed())
        })
    }

    /// Returns the strictest verdict of some legs.
    fn judge(&self, legs: &[Leg]) -> Verdict {
        let judge = |leg: Leg| {
            let enforced = self.policies.iter().filter(|policy| policy.mode == Mode::Enforce);
            if self.denies(&Vec::from_iter(enforced), leg) {
                Verdict::Denied
            } else if self.denies(&Vec::from_iter(self.policies), leg) {
                Verdict::WouldDeny
            } else {
                Verdict::Allowed
            }
        };
        let cached =
            |leg: &Leg| *self.cache.borrow_mut().entry(*leg).or_insert_with(|| judge(*leg));
        legs.iter().filter(|leg| leg.is_judged()).map(cached).max().unwrap_or(Verdict::Allowed)
    }

    pub(super) fn verdict(&self, path: &Path, server: usize) -> Verdict {
        self.judge(&self.scene.legs(path, server))
    }

    pub(super) fn passes(&self, path: &Path, server: usize) -> bool {
        self.verdict(path, server) != Verdict::Denied
    }

    pub(super) fn always_passes(&self, path: &Path) -> bool {
        path.servers.iter().all(|server| self.passes(path, *server))
    }

    /// The section "Flows". The legs on the client's interface share one verdict.
    pub(super) fn flows(&self, path: &Path, server: usize) -> Vec<Flow> {
        let legs = self.scene.legs(path, server);
        let (outgoing, last) = legs.split_at(legs.len() - 1);
        let covers_all = self.policies.iter().any(Policy::covers_all);
        let flow = |leg: Leg, verdict, is_reached: bool| Flow {
            key: self.scene.flow_key(path, leg),
            verdict,
            is_required: is_reached && leg.is_judged() && (covers_all || !leg.is_on_gwbridge),
        };
        let first = self.judge(outgoing);
        let last = flow(last[0], self.judge(last), first != Verdict::Denied);
        outgoing.iter().map(|leg| flow(*leg, first, true)).chain([last]).collect()
    }
}
