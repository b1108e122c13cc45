//! Weft's accept rules in the iptables chain `FORWARD`.
//!
//! An accept in one table does not override a drop in another. So if `FORWARD` drops by default, as
//! with Docker or ufw, the egress links need two rules there. They override only that default:
//!
//! ```text
//! -A FORWARD -j DOCKER-USER            # the administrator's rules, and those of other programs
//! -A FORWARD -i weft-+ -j ACCEPT
//! -A FORWARD -o weft-+ -j ACCEPT
//! -A FORWARD -j REJECT                 # a default, if Docker's bridges bypass it too
//! ```
//! The rules use only expressions that `iptables` can read.

use std::collections::BTreeSet;

use weft_collections::SortedMap;

use super::effect::Effect;
use super::expression::{Expressions, Meta, Verdict};
use super::gateway::Gateway;
use super::message::{Change, Family};
use super::rule::{self, Chain, ChainId, Place, Rule};
use super::{DOCKER_USER, EGRESS_GROUP, FORWARD, Firewall, LINK_PREFIX, trace};
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link;

/// The start of each rule's comment, which ends with the link's name, and what the rule matches.
const DIRECTIONS: [(&str, Meta); 2] = [("weft from ", Meta::InName), ("weft to ", Meta::OutName)];

/// Whether this is the chain `FORWARD` of iptables or ip6tables.
pub(super) fn is_iptables_forward(id: &ChainId) -> bool {
    id.table == "filter" && matches!(id.family, Family::Ip | Family::Ip6) && id.chain == FORWARD
}

fn is_ours(rule: &Rule) -> bool {
    let names_link = |comment: &str| {
        let link = DIRECTIONS.iter().find_map(|(start, _)| comment.strip_prefix(start));
        link.is_some_and(|link| Some(link.trim_end_matches('+')) == rule.link.as_deref())
    };
    rule.effect == Effect::Passes && rule.comment.as_deref().is_some_and(names_link)
}

fn jumps_to_docker(rule: &Rule) -> bool {
    matches!(&rule.effect, Effect::Jumps(chain) if chain.starts_with("DOCKER"))
}

impl Firewall {
    /// Adds, moves and removes accept rules, so that they match the masqueraded links.
    pub(crate) async fn reconcile_accept_rules(
        &mut self,
        host: &mut Connection,
    ) -> Result<(), NetlinkError> {
        for chain in self.chains().await?.iter().filter(|chain| is_iptables_forward(&chain.id)) {
            let changes = self.accept_rule_changes(host, chain).await?;
            self.transact("set the accept rules in `FORWARD`", changes).await?;
        }
        Ok(())
    }

    /// Removes Weft's accept rules from `DOCKER-USER`, where they would override the
    /// administrator's rules.
    pub(crate) async fn remove_docker_user_rules(&mut self) -> Result<(), NetlinkError> {
        for chain in self.chains().await?.iter().filter(|chain| is_iptables_forward(&chain.id)) {
            let user = ChainId { chain: DOCKER_USER.to_owned(), ..chain.id.clone() };
            let rules = self.rules(&user).await?;
            let ours = rules.iter().filter(|rule| is_ours(rule));
            let deletions = Vec::from_iter(ours.map(|rule| rule::delete_rule(&user, rule.handle)));
            self.transact("remove the accept rules from `DOCKER-USER`", deletions).await?;
        }
        Ok(())
    }

    /// The links to accept, in the notation of `iptables`. One wildcard stands for several links,
    /// unless it would also match another program's link.
    async fn accepted_links(
        &mut self,
        host: &mut Connection,
    ) -> Result<BTreeSet<String>, NetlinkError> {
        let masquerades = Gateway::masquerades(self).await?;
        let links = BTreeSet::from_iter(masquerades.into_iter().map(|(link, _)| link));
        let is_foreign = |link: &link::Link| {
            let is_wefts = link.group == EGRESS_GROUP || link.name == trace::LINK;
            link.name.starts_with(LINK_PREFIX) && !is_wefts
        };
        let is_exact = links.len() > 1
            && links.iter().all(|link| link.starts_with(LINK_PREFIX))
            && !link::list(host).await?.iter().any(is_foreign);
        Ok(if is_exact { [format!("{LINK_PREFIX}+")].into() } else { links })
    }

    async fn accept_rule_changes(
        &mut self,
        host: &mut Connection,
        forward: &Chain,
    ) -> Result<Vec<Change>, NetlinkError> {
        let rules = self.rules(&forward.id).await?;
        let default = self.start_of_default(forward, &rules).await?;
        let mut missing = SortedMap::new();
        // Existing rules stay under an accept policy, which a firewall reload sets briefly.
        if default.is_some() || rules.iter().any(is_ours) {
            for link in self.accepted_links(host).await? {
                missing.extend(DIRECTIONS.map(|(start, meta)| {
                    let matching = match link.strip_suffix('+') {
                        Some(prefix) => Expressions::default().link_prefix(meta, prefix),
                        None => Expressions::default().link(meta, &link),
                    };
                    (format!("{start}{link}"), matching.counter().verdict(Verdict::Accept))
                }));
            }
        }
        // Rules that drop nothing may follow Weft's. Some programs keep such a rule last.
        let end = default.unwrap_or(rules.len());
        let start = rules[..end].iter().rposition(|rule| rule.effect.may_drop()).unwrap_or(0);
        let mut deletions = Vec::new();
        for (index, rule) in rules.iter().enumerate().filter(|(_, rule)| is_ours(rule)) {
            let comment = rule.comment.as_deref().unwrap_or_default();
            // `nft` saves a restored rule without its comment, so it would stop being Weft's.
            if rule.is_restored
                || !(start..end).contains(&index)
                || missing.remove(comment).is_none()
            {
                deletions.push(rule::delete_rule(&forward.id, rule.handle));
            }
        }
        let place = rules.get(end).map_or(Place::Tail, |rule| Place::Before(rule.handle));
        let additions = missing.into_iter().map(|(comment, accept)| {
            rule::add_rule(&forward.id, place, (&comment, None), accept.encoded)
        });
        Ok(additions.chain(deletions).collect())
    }

    /// Returns the index of the final rules that log and refuse all remaining packets, or the
    /// number of rules if only the policy drops them. `None` if the chain accepts by default.
    async fn start_of_default(
        &mut self,
        forward: &Chain,
        rules: &[Rule],
    ) -> Result<Option<usize>, NetlinkError> {
        // A refusal is a default only if Docker's bridges bypass it. Otherwise it may be the kill
        // switch of a VPN.
        let after_docker = rules.iter().rposition(jumps_to_docker).map(|index| index + 1);
        let refusal = after_docker.and_then(|first| {
            (first..rules.len()).find(|index| rules[*index].effect == Effect::Refuses)
        });
        let mut start = refusal.or(forward.drops.then_some(rules.len()));
        for index in (after_docker.unwrap_or(0)..refusal.unwrap_or(rules.len())).rev() {
            let effects = match &rules[index].effect {
                _ if is_ours(&rules[index]) => continue,
                // ufw logs and rejects in chains of their own.
                Effect::Jumps(chain) if after_docker.is_some() || chain.starts_with("ufw") => {
                    let target = ChainId { chain: chain.clone(), ..forward.id.clone() };
                    self.rules(&target).await?.into_iter().map(|rule| rule.effect).collect()
                }
                Effect::Logs => vec![Effect::Logs],
                _ => break,
            };
            if !effects.iter().all(|effect| matches!(effect, Effect::Logs | Effect::Refuses)) {
                break;
            }
            if effects.contains(&Effect::Refuses) || start.is_some() && !effects.is_empty() {
                start = Some(index);
            }
        }
        Ok(start)
    }
}
