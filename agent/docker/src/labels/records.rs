//! Assigns a service's declarations to records of published ports, so that Compose projects with
//! the same service name can publish different ports (ADR 73).

use weft_api::access::Publication;
use weft_collections::SortedMap;
use weft_node::State;
use weft_node::access::declarations::Declarer;
use weft_node::access::requesters::Origin;
use weft_node::access::{Published, record_key, service_of};

use super::plan::ServiceKey;

/// The origins whose first declarations request the same ports, and therefore share a record.
struct Claim<'a> {
    wanted: &'a Publication,
    origins: Vec<Origin>,
    key: Option<ServiceKey>,
}

fn includes(origins: &[Origin], origin: &Origin) -> bool {
    origins.iter().any(|it| it.matches(origin))
}

/// Returns whether a claim should get a record.
type Preference<'a> = &'a dyn Fn(&Claim<'_>, &Published) -> bool;

/// Returns the key of each existing or needed record of a service, with its declarations. Both
/// lists of declarations are in their order of precedence.
pub(super) fn assign(
    state: &State,
    service @ (network, name): &ServiceKey,
    published: &SortedMap<ServiceKey, Published>,
    declarers: &[Declarer],
) -> SortedMap<ServiceKey, Vec<Declarer>> {
    let records = published.range(service..);
    let records = records.take_while(|(key, _)| key.0 == *network && key.1.starts_with(name));
    let records = Vec::from_iter(records.filter(|(key, _)| service_of(&key.1) == name));
    let mut all: SortedMap<_, _> = records.iter().map(|it| (it.0.clone(), Vec::new())).collect();
    if published.get(service).is_some_and(|record| record.labels_of.is_none()) {
        all.insert(service.clone(), declarers.to_vec());
        return all;
    }
    let origins = records.iter().filter_map(|(_, record)| {
        let holder = record.labels_of?;
        Some((holder, Origin::of(state.catalog().container(*network, holder)?, name)))
    });
    let origins: SortedMap<_, _> = origins.collect();
    let holder = |record: &Published| origins.get(&record.labels_of?).copied();
    let overlaps = |one: &Publication, other: &Publication| {
        one.ports.iter().any(|port| other.ports.iter().any(|it| it.overlaps(port)))
    };
    let preferences: [Preference<'_>; 3] = [
        &|claim, record| record.publication == *claim.wanted,
        &|claim, record| holder(record).is_some_and(|origin| includes(&claim.origins, &origin)),
        &|claim, record| holder(record).is_none() && overlaps(&record.publication, claim.wanted),
    ];
    let (mut claims, mut taken) = (claims(declarers), Vec::new());
    for fits in preferences {
        for claim in claims.iter_mut().filter(|claim| claim.key.is_none()) {
            let found = records.iter().find(|(key, it)| !taken.contains(*key) && fits(claim, it));
            claim.key = found.map(|it| it.0.clone());
            taken.extend(claim.key.clone());
        }
    }
    for Claim { origins, key, .. } in claims {
        let mut keys =
            (1..=records.len() + taken.len() + 1).map(|n| (*network, record_key(name, n)));
        let is_free =
            |key: &_| !taken.contains(key) && published.get(key).and_then(holder).is_none();
        let Some(key) = key.or_else(|| keys.find(is_free)) else { continue };
        taken.push(key.clone());
        let own = declarers.iter().filter(|one| includes(&origins, &one.origin));
        all.insert(key, own.cloned().collect());
    }
    all
}

fn claims(declarers: &[Declarer]) -> Vec<Claim<'_>> {
    let mut claims = Vec::<Claim<'_>>::new();
    for Declarer { origin, declaration, .. } in declarers {
        let is_first = claims.iter().all(|claim| !includes(&claim.origins, origin));
        let Some(wanted) = declaration.publication.as_ref().filter(|_| is_first) else { continue };
        match claims.iter_mut().find(|claim| claim.wanted == wanted) {
            Some(claim) => claim.origins.push(*origin),
            None => claims.push(Claim { wanted, origins: vec![*origin], key: None }),
        }
    }
    claims
}
