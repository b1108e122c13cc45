//! Groups parties into classes, and finds the classes that selectors match.

use ipnetwork::IpNetwork;
use sha2::{Digest, Sha256};
use weft_collections::{SortedMap, SortedSet};
use xxhash_rust::xxh3::Xxh3;

use super::{Class, restriction};
use crate::labels::{self, LabelValue};
use crate::perimeter::Perimeter;
use crate::policy::{Policy, Rule};
use crate::policy_set::PolicySet;
use crate::selector::Selector;
use crate::topology::{Identity, Match, Party, Zone};

/// The selectors by number, with indexes that spare comparing each party with each selector.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// Sorted. A selector's number is its position.
    selectors: Vec<Selector>,
    by_label: SortedMap<u64, Vec<usize>>,
    /// The prefix lengths of the CIDRs.
    lengths: SortedSet<u8>,
    /// The lengths of the name prefixes.
    name_lengths: SortedSet<usize>,
    /// The keys of the labels that rules compare with `same`.
    compared: SortedSet<String>,
}

impl Index {
    pub(crate) fn new(all: &SortedSet<&Selector>) -> Self {
        let mut index = Self::default();
        for (number, selector) in all.iter().copied().enumerate() {
            index.selectors.push(selector.clone());
            index.name_lengths.extend(selector.prefix().map(str::len));
            if let Selector::Cidr(range) = selector {
                index.lengths.insert(range.prefix());
            } else if let Selector::Label { key, values } = selector {
                let any_value = values.is_empty().then(|| labels::key_digest(key));
                for digest in values.iter().map(|one| labels::digest(key, one)).chain(any_value) {
                    index.by_label.entry(digest).or_default().push(number);
                }
            }
        }
        index
    }

    fn number(&self, selector: &Selector) -> Option<usize> {
        self.selectors.binary_search(selector).ok()
    }

    /// Lists the selectors that certainly match a party.
    pub(crate) fn matching<'a>(&'a self, party: &Party) -> impl Iterator<Item = &'a Selector> {
        let known = self.known(party).into_iter().map(|number| &self.selectors[number]);
        known.filter(|selector| party.matches(selector) == Match::Yes)
    }

    /// Returns the numbers of the selectors that match what is known about a party.
    fn known(&self, party: &Party) -> SortedSet<usize> {
        let zone = match party.zone {
            Zone::Container => Selector::Containers,
            Zone::Host => Selector::Host,
            Zone::Outside => Selector::Outside,
        };
        let names = party.identity.iter().flat_map(|identity| identity.names.iter().cloned());
        let services = party.identity.iter().flat_map(Identity::service_names);
        let names = names.take(1).map(Selector::Name).chain(services.map(Selector::Service));
        let ranges = party.ranges.iter().filter(|_| party.is_exact).flat_map(|own| {
            self.lengths.range(..=own.prefix()).filter_map(|length| {
                let first = IpNetwork::new(own.ip(), *length).ok()?.network();
                IpNetwork::new(first, *length).ok().map(Selector::Cidr)
            })
        });
        let prefixes = party.identity.iter().flat_map(|identity| {
            let starts = self
                .name_lengths
                .iter()
                .flat_map(|length| identity.names.iter().filter_map(|name| name.get(..*length)));
            let starts = starts.map(|start| format!("{start}*"));
            let all = starts.flat_map(|it| [Selector::Name(it.clone()), Selector::Service(it)]);
            all.filter(|selector| identity.matches(selector) != Match::No)
        });
        let names = names.chain(prefixes);
        let candidates = [Selector::All, zone].into_iter().chain(names).chain(ranges);
        let found = candidates.filter_map(|selector| self.number(&selector));
        let digests = party.identity.iter().flat_map(|identity| identity.labels.index_keys());
        let labelled = digests.filter_map(|key| self.by_label.get(&key)).flatten().copied();
        // Different labels can have the same digest.
        let is_confirmed = |number: &usize| {
            party.identity.iter().any(|it| it.matches(&self.selectors[*number]) != Match::No)
        };
        found.chain(labelled.filter(is_confirmed)).collect()
    }
}

/// The classes of a list of parties.
#[derive(Debug)]
pub(crate) struct Classes {
    index: Index,
    classes: SortedMap<u64, Class>,
    /// By selector number, the classes that the selector certainly matches.
    certain: Vec<Vec<u64>>,
    /// By the digest of a compared label, the classes that certainly have that label, each with the
    /// label's value.
    by_value: SortedMap<u64, Vec<(u64, LabelValue)>>,
    /// The classes that some selectors match with `Maybe`, each with one of its parties.
    uncertain: Vec<(u64, Party)>,
    /// The classes of secondary host addresses, each with its party as `host` and as `outside`.
    secondary: Vec<(u64, Party, Party)>,
}

impl Classes {
    pub(crate) fn new(policies: &PolicySet<'_>) -> Self {
        let mut index = Index::new(&policies.all().flat_map(Policy::selectors).collect());
        let compared = policies.all().flat_map(|it| &it.allow).filter_map(Rule::same_key);
        index.compared.extend(compared.map(str::to_owned));
        let certain = vec![Vec::new(); index.selectors.len()];
        let (classes, by_value, uncertain, secondary) = Default::default();
        Self { index, classes, certain, by_value, uncertain, secondary }
    }

    /// Returns the class of each party, and the ids of the classes that are new.
    pub(crate) fn add_all(
        &mut self,
        policies: &PolicySet<'_>,
        perimeter: &Perimeter,
        parties: &[Party],
    ) -> (Vec<Class>, SortedSet<u64>) {
        let mut new = SortedSet::new();
        let ids = Vec::from_iter(parties.iter().map(|it| self.add(it, perimeter, &mut new)));
        for policy in policies.all().filter(|_| !new.is_empty()) {
            let bits = |bit| restriction(bit, policy.mode, policy.interfaces);
            self.isolate(&policy.isolate.ingress, bits(Class::INGRESS));
            self.isolate(&policy.isolate.egress, bits(Class::EGRESS));
        }
        (ids.iter().map(|id| self.classes[id]).collect(), new)
    }

    /// Removes a class of containers.
    pub(crate) fn remove(&mut self, id: u64) {
        self.classes.remove(&id);
        self.uncertain.retain(|(other, _)| *other != id);
        for ids in &mut self.certain {
            ids.retain(|other| *other != id);
        }
        self.by_value.values_mut().for_each(|ids| ids.retain(|(other, _)| *other != id));
        self.by_value.retain(|_, ids| !ids.is_empty());
    }

    /// Returns a filter that accepts at least the rules that name one of these classes. A rule for
    /// a whole zone names none.
    pub(crate) fn rules_naming(&self, ids: &SortedSet<u64>) -> impl Fn(&Rule) -> bool + use<> {
        let is_uncertain = self.uncertain.iter().any(|(id, _)| ids.contains(id));
        let all = self.index.selectors.iter().zip(&self.certain);
        let matching = all.filter(|(_, classes)| classes.iter().any(|id| ids.contains(id)));
        let matching: SortedSet<_> = matching.map(|(selector, _)| selector.clone()).collect();
        move |rule| {
            let splits_zones =
                rule.same.is_some() || !rule.except_from.is_empty() || !rule.except_to.is_empty();
            let names =
                |it: &Selector| (splits_zones || zones(it).is_none()) && matching.contains(it);
            is_uncertain || rule.from.iter().chain(&rule.to).any(names)
        }
    }

    fn add(&mut self, party: &Party, perimeter: &Perimeter, new: &mut SortedSet<u64>) -> u64 {
        let (untrusted, numbers): (Vec<_>, Vec<_>) =
            self.index.known(party).into_iter().partition(|number| {
                let selector = &self.index.selectors[*number];
                party.identity.as_ref().is_some_and(|it| it.matches(selector) == Match::Maybe)
            });
        let has_unknown_labels = party.has_unknown_labels();
        let mut hash = Xxh3::new();
        hash.update(&[party.zone as u8, party.is_unidentified().into(), party.is_exact.into()]);
        numbers.iter().for_each(|number| hash.update(&(*number as u64).to_le_bytes()));
        untrusted.iter().for_each(|number| hash.update(&(!*number as u64).to_le_bytes()));
        if has_unknown_labels {
            hash.update(b"unknown labels");
        }
        let has_unknown_names = party.has_unknown_names();
        if has_unknown_names {
            hash.update(b"unknown names");
        }
        hash.update(&perimeter.distinction(party));
        let compared = self.index.compared.iter();
        let values = Vec::from_iter(compared.flat_map(|key| party.shared_values(key)));
        let id = class_id(hash.digest(), &values);
        if !self.classes.contains_key(&id) {
            new.insert(id);
            self.classes.insert(id, Class { id, zone: party.zone, isolation: 0 });
            numbers.iter().for_each(|number| self.certain[*number].push(id));
            for value in values {
                self.by_value.entry(value.digest()).or_default().push((id, value));
            }
            let is_uncertain = party.is_unidentified()
                || has_unknown_labels
                || has_unknown_names
                || !untrusted.is_empty();
            if is_uncertain {
                self.uncertain.push((id, party.clone()));
            }
            self.secondary.extend(perimeter.former(party).map(|old| (id, party.clone(), old)));
        }
        id
    }

    /// Returns the classes whose match with a selector is at least `needed`.
    fn matching(&self, selector: &Selector, needed: Match) -> impl Iterator<Item = u64> {
        let uncertain = if needed == Match::Maybe { &self.uncertain[..] } else { &[] };
        let possible = uncertain.iter().filter(|(_, it)| it.matches(selector) == Match::Maybe);
        let number = self.index.number(selector).expect("the index has the policies' selectors");
        self.certain[number].iter().copied().chain(possible.map(|(id, _)| *id))
    }

    /// Returns the ids of the classes and zones at one end of a rule.
    pub(super) fn select(
        &self,
        selected: &[Selector],
        excepted: &[Selector],
        needed: Match,
    ) -> SortedSet<u64> {
        let mut ids = SortedSet::new();
        for selector in selected {
            match zones(selector).filter(|_| excepted.is_empty()) {
                Some(zones) => ids.extend(zones.iter().map(|zone| *zone as u64)),
                None => ids.extend(self.matching(selector, needed)),
            }
        }
        let exempts = if needed == Match::Yes { Match::Maybe } else { Match::Yes };
        for id in excepted.iter().flat_map(|selector| self.matching(selector, exempts)) {
            ids.remove(&id);
        }
        ids
    }

    /// Splits a rule's clients and servers into one group for each value of a label.
    pub(super) fn split_by_value(
        &self,
        key: &str,
        ends: [&SortedSet<u64>; 2],
    ) -> Vec<[SortedSet<u64>; 2]> {
        let among = |ids: SortedSet<u64>, end: &SortedSet<u64>| {
            if end.contains(&(Zone::Container as u64)) {
                ids
            } else {
                ids.into_iter().filter(|id| end.contains(id)).collect()
            }
        };
        let mut groups = Vec::new();
        for (_, all) in self.by_value.range(labels::digests_of(key)) {
            for own in all.iter().map(|it| it.1).collect::<SortedSet<_>>() {
                let clients = all.iter().filter(|it| it.1 == own).map(|it| it.0);
                let servers = all.iter().filter(|it| it.1.matches(&own));
                let servers = servers.map(|it| it.0).collect();
                groups.push([among(clients.collect(), ends[0]), among(servers, ends[1])]);
            }
        }
        groups
    }

    /// Returns the secondary host addresses' classes that one end of a rule matches as `outside`.
    pub(super) fn formerly_selected(
        &self,
        selected: &[Selector],
        excepted: &[Selector],
    ) -> impl Iterator<Item = u64> {
        let matches = |party: &Party| party.matches_end(selected, excepted);
        let lost = self.secondary.iter().filter(move |(_, now, then)| matches(then) > matches(now));
        lost.map(|(id, ..)| *id)
    }

    /// Sets an isolation bit in the container classes that may match.
    fn isolate(&mut self, selectors: &[Selector], bit: u8) {
        let ids: Vec<_> = selectors.iter().flat_map(|it| self.matching(it, Match::Maybe)).collect();
        for id in ids {
            let class = self.classes.get_mut(&id).filter(|class| class.zone == Zone::Container);
            class.into_iter().for_each(|class| class.isolation |= bit);
        }
    }
}

/// Combines the hash of a party's matches with its values for `same`. Tenants choose those values,
/// so they need a cryptographic hash.
fn class_id(matches: u64, values: &[LabelValue]) -> u64 {
    let mut id = matches.to_le_bytes();
    for value in values {
        let hash = Sha256::new().chain_update(id).chain_update(value.to_bytes()).finalize();
        id.copy_from_slice(&hash[..size_of::<u64>()]);
    }
    u64::from_le_bytes(id) | 1 << 63
}

const fn zones(selector: &Selector) -> Option<&'static [Zone]> {
    match selector {
        Selector::All => Some(&[Zone::Container, Zone::Host, Zone::Outside]),
        Selector::Containers => Some(&[Zone::Container]),
        Selector::Host => Some(&[Zone::Host]),
        Selector::Outside => Some(&[Zone::Outside]),
        Selector::Name(_) | Selector::Service(_) | Selector::Label { .. } | Selector::Cidr(_) => {
            None
        }
    }
}
