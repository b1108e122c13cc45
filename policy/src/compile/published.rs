//! Derives rules for host ports from the rules for the containers behind them (ADR 53). The data
//! path then judges a connection through a published port without knowing about NAT.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::EndpointId;

use super::{Class, Draft, Exceeded, Flags, MESH_CLASS, Rules, restriction, shifted};
use crate::decide::Verdict;
use crate::perimeter::{Perimeter, Publisher};
use crate::policy::Mode;
use crate::ports::Port;
use crate::scoped::{Interfaces, PolicySet, Scope};
use crate::topology::{Party, Zone};

/// The compiled policies from which the rules are derived.
pub(crate) struct Derivation<'a> {
    pub(crate) policies: &'a PolicySet<'a>,
    pub(crate) perimeter: &'a Perimeter,
    pub(crate) rules: &'a Rules,
    /// One party of each class.
    pub(crate) samples: BTreeMap<Class, &'a Party>,
    pub(crate) members: BTreeMap<EndpointId, Class>,
    /// The class by whose rules the clients of the routing mesh are judged.
    pub(crate) outside: Class,
}

/// Returns the ports at which a verdict can change.
pub(crate) fn boundaries(policies: &PolicySet<'_>) -> BTreeSet<Port> {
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
        let boundaries = boundaries(self.policies);
        let mode = self.policies.engine_mode();
        if mode.is_some() || self.policies.all().any(|policy| !policy.deny.is_empty()) {
            self.deny_detours(draft, &boundaries)?;
        }
        let Some(mode) = mode else { return Ok(()) };
        // A neighbour on Docker's interfaces would see a container as `outside`.
        let bridges = self.samples.iter().filter(|(_, it)| self.perimeter.is_on_bridge(it));
        for server in bridges.map(|(class, _)| class.id).chain([MESH_CLASS]) {
            let flags = restriction(Flags::DENY, mode, Interfaces::All);
            draft.add((Zone::Container as u64, server), None, flags)?;
        }
        self.translate_mesh_ports(draft, &boundaries)
    }

    fn classes_of(&self, backends: &[EndpointId]) -> BTreeSet<Class> {
        backends.iter().filter_map(|id| self.members.get(id)).copied().collect()
    }

    fn containers(&self) -> impl Iterator<Item = Class> {
        self.samples.keys().copied().filter(|class| class.zone == Zone::Container)
    }

    /// Denies a container each host port that leads to a backend that it may not reach.
    fn deny_detours(&self, draft: &mut Draft<'_>, at: &BTreeSet<Port>) -> Result<(), Exceeded> {
        let mut hosts = BTreeMap::<usize, Vec<u64>>::new();
        for (class, party) in &self.samples {
            let ports = party.host_address().into_iter().flat_map(|it| self.perimeter.ports_at(it));
            ports.for_each(|(index, _)| hosts.entry(index).or_default().push(class.id));
        }
        let scope = self.policies.detour_scope();
        for (index, hosts) in hosts {
            let port = &self.perimeter.ports[index];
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
        at: &BTreeSet<Port>,
    ) -> Result<(), Exceeded> {
        let unidentified = self.samples.iter().filter(|(_, it)| it.is_unidentified());
        let unidentified: Vec<_> = unidentified.map(|(class, _)| *class).collect();
        for server in self.containers() {
            let flags = self.rules.flags(self.outside, server, None);
            draft.add((MESH_CLASS, server.id), None, flags)?;
        }
        let all = self.perimeter.ports.iter();
        for port in all.filter(|port| port.binding.publisher == Publisher::Mesh) {
            for server in self.classes_of(&port.backends).iter().chain(&unidentified) {
                for (ports, target) in port.binding.split(at) {
                    let flags = self.rules.flags(self.outside, *server, Some(target));
                    draft.add((MESH_CLASS, server.id), Some(ports), flags | Flags::NAMED)?;
                }
            }
        }
        Ok(())
    }
}
