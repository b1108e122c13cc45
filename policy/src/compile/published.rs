//! Derives rules for host ports from the rules for the containers behind them (ADR 53). The data
//! path then judges a connection through a published port without knowing about NAT.

use weft_api::{EndpointId, Mac};
use weft_collections::{SortedMap, SortedSet};

use super::{Class, Draft, Exceeded, Flags, MESH_CLASS, Rules, restriction, shifted};
use crate::decide::Verdict;
use crate::perimeter::{Perimeter, Publisher};
use crate::policy::{Interfaces, Mode};
use crate::policy_set::{PolicySet, Scope};
use crate::ports::{Port, Ports, Protocol};
use crate::topology::{Party, Zone};

/// The compiled policies from which the rules are derived.
pub(crate) struct Derivation<'a> {
    pub(crate) policies: &'a PolicySet<'a>,
    pub(crate) perimeter: &'a Perimeter,
    pub(crate) rules: &'a Rules,
    /// One party of each class.
    pub(crate) samples: SortedMap<Class, &'a Party>,
    pub(crate) members: &'a SortedMap<EndpointId, (Class, Mac)>,
    /// The class by whose rules the clients of the routing mesh are judged.
    pub(crate) outside: Class,
}

/// Returns the ports at which a verdict can change.
pub(crate) fn boundaries(policies: &PolicySet<'_>) -> SortedSet<Port> {
    let rules = policies.all().flat_map(|policy| policy.allow.iter().chain(&policy.deny));
    let ends = rules.flat_map(|rule| &rule.ports).flat_map(|range| {
        let numbers = [range.first, range.last.saturating_add(1)];
        numbers.map(|number| Port { protocol: range.protocol, number })
    });
    ends.collect()
}

const fn deny_flag(verdict: Verdict) -> u8 {
    match verdict {
        Verdict::Allowed => 0,
        Verdict::WouldDeny => shifted(Flags::DENY, Mode::Audit),
        Verdict::Denied => Flags::DENY,
    }
}

impl Derivation<'_> {
    pub(crate) fn add_to(&self, draft: &mut Draft<'_>) -> Result<(), Exceeded> {
        if !self.policies.restricts_host_ports() {
            return Ok(());
        }
        let boundaries = boundaries(self.policies);
        self.deny_detours(draft, &boundaries)?;
        let Some(mode) = self.policies.engine_mode() else { return Ok(()) };
        // A neighbour on Docker's interfaces would see a container as `outside`.
        let bridges = self.samples.iter().filter(|(_, it)| self.perimeter.is_on_bridge(it));
        for server in bridges.map(|(class, _)| class.id).chain([MESH_CLASS]) {
            let flags = restriction(Flags::DENY, mode, Interfaces::All);
            draft.add((Zone::Container as u64, server), None, flags)?;
        }
        self.translate_mesh_ports(draft, &boundaries)
    }

    fn classes_of(&self, backends: &[EndpointId]) -> SortedSet<Class> {
        backends.iter().filter_map(|id| Some(self.members.get(id)?.0)).collect()
    }

    fn containers(&self) -> impl Iterator<Item = Class> {
        self.samples.keys().copied().filter(|class| class.zone == Zone::Container)
    }

    /// Denies a container each host port that leads to a backend that it may not reach.
    fn deny_detours(&self, draft: &mut Draft<'_>, at: &SortedSet<Port>) -> Result<(), Exceeded> {
        let mut hosts = SortedMap::<usize, Vec<u64>>::new();
        for (class, party) in &self.samples {
            let ports = party.host_address().into_iter().flat_map(|it| self.perimeter.ports_at(it));
            ports.for_each(|(index, _)| hosts.entry(index).or_default().push(class.id));
        }
        let scope = self.policies.detour_scope();
        for (index, mut hosts) in hosts {
            let port = &self.perimeter.ports[index];
            if port.binding.publisher == Publisher::Mesh {
                hosts = vec![Zone::Host as u64];
            }
            let backends = self.classes_of(&port.backends);
            for (ports, target) in port.binding.split(at) {
                for client in self.containers() {
                    draft.count(backends.len())?;
                    let flags = backends.iter().fold(0, |all, server| {
                        let of = |it| deny_flag(self.rules.verdict(client, *server, target, it));
                        all | of(scope) | of(Scope::Engine) << Flags::ENGINE_SHIFT
                    });
                    for host in &hosts {
                        draft.add((client.id, *host), Some(ports), flags)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// A packet from the mesh still has the published port: the task's own rules translate it. A
    /// port is unique in a Swarm, so it identifies its target also for an unidentified task.
    fn translate_mesh_ports(
        &self,
        draft: &mut Draft<'_>,
        at: &SortedSet<Port>,
    ) -> Result<(), Exceeded> {
        let unidentified = self.samples.iter().filter(|(_, it)| it.is_unidentified());
        let unidentified: Vec<_> = unidentified.map(|(class, _)| *class).collect();
        let mut known = SortedMap::<Class, SortedSet<Ports>>::new();
        let all = self.perimeter.ports.iter();
        for port in all.filter(|port| port.binding.publisher == Publisher::Mesh) {
            for server in self.classes_of(&port.backends).iter().chain(&unidentified) {
                known.entry(*server).or_default().insert(port.binding.ports());
                for (ports, target) in port.binding.split(at) {
                    let flags = self.rules.flags(self.outside, *server, Some(target));
                    draft.add((MESH_CLASS, server.id), Some(ports), flags | Flags::NAMED)?;
                }
            }
        }
        for server in self.containers() {
            let (ends, known) =
                ((MESH_CLASS, server.id), known.remove(&server).unwrap_or_default());
            draft.add(ends, None, self.rules.flags(self.outside, server, None))?;
            // A port that no manager has reported may lead to any port that a rule denies.
            for protocol in [Protocol::TCP, Protocol::UDP, Protocol::SCTP] {
                let flags = self.rules.port_denials(self.outside, server, protocol);
                for ports in complement(&known, protocol) {
                    draft.add(ends, Some(ports), flags)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns a protocol's ports that are in none of these ranges.
fn complement(ranges: &SortedSet<Ports>, protocol: Protocol) -> Vec<Ports> {
    let (mut gaps, mut first) = (Vec::new(), 0);
    for range in ranges.iter().filter(|range| range.protocol == protocol) {
        gaps.extend((first < range.first).then(|| Ports {
            protocol,
            first,
            last: range.first - 1,
        }));
        let Some(next) = range.last.checked_add(1) else { return gaps };
        first = first.max(next);
    }
    gaps.push(Ports { protocol, first, last: u16::MAX });
    gaps
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use weft_api::NodeId;

    use super::*;
    use crate::{Binding, Identity, Member, Policy, PublishedPort, Table, Topology};

    #[test]
    fn mesh_ports_get_the_rules_of_their_targets_and_unknown_ones_fail_closed() {
        let deny = json!([{"from": ["outside"], "to": ["containers"], "ports": ["81"]}]);
        let policy = json!({"name": "p", "network": "blue", "interfaces": "all", "deny": deny});
        let policy: Policy = from_value(policy).unwrap();
        let (endpoint, mac) = (EndpointId::from_bytes([1; 16]), Mac::from_bytes([2; 6]));
        let (node, identity) = (NodeId::from_bytes([1; 16]), Some(Identity::default()));
        let task = Member { endpoint, node, name: "db".into(), mac, addresses: vec![], identity };
        let topology = Topology { members: vec![task], ..Topology::default() };
        let tcp = |number| Port { protocol: Protocol::TCP, number };
        let ports =
            (80..83).filter_map(|it| Binding::new(Publisher::Mesh, None, tcp(8000 + it), it));
        let [binding] = Binding::merged(ports)[..] else { panic!("the ports form one range") };
        let ports = vec![PublishedPort { node: None, binding, backends: vec![endpoint] }];
        let perimeter = Perimeter { ports, ..Perimeter::default() };
        let table = Table::build(&PolicySet::from_iter([&policy]), &topology, &perimeter).unwrap();

        let rules = Rules { pairs: table.pairs().clone(), ports: table.ports().clone() };
        let pair = &rules.pairs[&(MESH_CLASS, table.macs[&mac].id)];
        let is_open = |port: &u16| rules.port_flags(pair, tcp(*port)) & Flags::DENY == 0;
        assert_eq!(Vec::from_iter((0..=u16::MAX).filter(is_open)), [8080, 8082]);
    }
}
