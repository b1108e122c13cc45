//! Predicts what real clients observe, on every path between two selectors (ADR 53).

mod ends;
mod paths;

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_collections::{SortedMap, SortedSet};

use self::ends::{End, Ends};
use self::paths::{Cause, Outcome};
use crate::compile::{Rules, TooLarge};
use crate::decide::{Verdict, decide};
use crate::policy_set::PolicySet;
use crate::ports::Port;
use crate::reason::{self, Judgement, Reason, ReasonCode};
use crate::selector::Selector;
use crate::site::{Site, Via};
use crate::topology::Zone;

const OWN_BACKEND: &str = "a client that is one of the backends can still reach itself";
const BY_ADDRESS: &str = "the result can depend on the outside address, so check an address";

/// The result for some clients and servers. It is `denied` only if every path is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prediction {
    /// The clients' names.
    pub from: Vec<String>,
    /// The servers' names.
    pub to: Vec<String>,
    /// The verdict.
    pub verdict: Verdict,
    /// The deciding rule or isolation, as a clause for messages.
    pub reason: String,
    /// The open path, if the direct one is denied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bypass: Option<String>,
    /// Why a real client may see another result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncertain: Option<String>,
    /// The kind of the reason for the direct path's verdict.
    pub code: ReasonCode,
    /// The rule that decides the direct path, as YAML.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    #[serde(skip)]
    direct: Option<Judgement>,
}

impl Prediction {
    /// The verdict for the path to exactly the given destination. `None` after deserialisation.
    pub const fn direct(&self) -> Option<&Judgement> {
        self.direct.as_ref()
    }

    /// Records why a real client may see another result.
    pub fn add_doubt(&mut self, doubt: &str) {
        self.reason += &format!("; {doubt}");
        let earlier = self.uncertain.take().map(|it| it + "; ").unwrap_or_default();
        self.uncertain = Some(earlier + doubt);
    }
}

/// The verdicts of a prediction, which are cheaper to compute than its reason.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Summary {
    pub(crate) direct: Verdict,
    pub(crate) overall: Verdict,
    pub(crate) bypass: Option<String>,
    pub(crate) doubt: Option<String>,
}

impl Summary {
    /// Whether the direct path is open, or another path without a doubt.
    pub(crate) fn is_certainly_open(&self) -> bool {
        self.direct != Verdict::Denied || (self.bypass.is_some() && self.doubt.is_none())
    }
}

/// Compiled policies, with the containers and addresses that some selectors stand for.
pub struct Predictor<'a> {
    policies: PolicySet<'a>,
    site: Cow<'a, Site>,
    rules: Rules,
    ends: Ends,
}

impl<'a> Predictor<'a> {
    /// Prepares predictions between these selectors.
    ///
    /// # Errors
    /// The tables would be too large.
    pub fn new(
        policies: PolicySet<'a>,
        mut site: Cow<'a, Site>,
        selectors: BTreeSet<&Selector>,
    ) -> Result<Self, TooLarge> {
        for selector in &selectors {
            if let Selector::Cidr(range) = selector
                && range.ip().is_loopback()
            {
                site.to_mut().add_loopback(range.ip());
            }
        }
        let (ends, rules) = Ends::compile(&policies, &site, selectors).map_err(|_| TooLarge)?;
        Ok(Self { policies, site, rules, ends })
    }

    /// Returns the connections from `from` to `to` that have this verdict.
    pub fn with_verdict(
        &self,
        ends: (&Selector, &Selector),
        port: Port,
        verdict: Verdict,
    ) -> impl Iterator<Item = Prediction> {
        self.select(ends, port, move |summary| summary.overall == verdict)
    }

    /// Returns the strictest verdict for connections on the direct path. `via` is the server's
    /// interface, if the connections were seen there.
    pub fn strictest(&self, ends: (&Selector, &Selector), port: Port, via: Option<Via>) -> Verdict {
        let verdict = |(from, to): (&End, &End)| match via {
            Some(via) => self.arrival(from.class, to, port, via).verdict,
            None => self.direct(from, to, port).verdict,
        };
        self.pairs(ends, port).into_iter().map(verdict).max().unwrap_or(Verdict::Allowed)
    }

    /// Whether any connection between the selectors can pass, on any path.
    pub fn has_open_path(&self, ends: (&Selector, &Selector), port: Port) -> bool {
        self.select(ends, port, |summary| summary.overall != Verdict::Denied).next().is_some()
    }

    pub(crate) fn select(
        &self,
        ends: (&Selector, &Selector),
        port: Port,
        is_wanted: impl Fn(&Summary) -> bool,
    ) -> impl Iterator<Item = Prediction> {
        let mut rows = SortedMap::<_, [SortedSet<&String>; 2]>::new();
        let backends = self.balanced_backends(ends.1);
        for (from, to) in self.pairs(ends, port) {
            let outcome = self.direct(from, to, port);
            let mut summary = self.summary(from, to, port, &outcome);
            if summary.doubt.is_none() && self.depends_on_address((from, to), port, &summary) {
                summary.doubt = Some(BY_ADDRESS.to_owned());
            }
            if summary.overall == Verdict::Denied
                && from.names.iter().any(|it| backends.contains(it))
            {
                summary.doubt.get_or_insert_with(|| OWN_BACKEND.to_owned());
            }
            if is_wanted(&summary) {
                let [clients, servers] = rows.entry((outcome, summary)).or_default();
                clients.extend(&from.names);
                servers.extend(&to.names);
            }
        }
        // Hosts have several classes under one name.
        let mut seen = SortedSet::new();
        rows.into_iter().filter_map(move |((outcome, summary), names)| {
            let row = self.describe(&outcome, summary, &names);
            seen.insert((names, row.reason.clone())).then_some(row)
        })
    }

    /// Returns the backends' names, if a selector names a load-balanced service.
    fn balanced_backends(&self, selector: &Selector) -> SortedSet<&String> {
        let Site { topology, virtual_ips, .. } = &*self.site;
        let services = &topology.services;
        let is_balanced = matches!(selector, Selector::Service(it) if services.contains(it))
            || matches!(selector, Selector::Cidr(it) if virtual_ips.contains_key(&it.ip()));
        self.ends.of(selector).iter().filter(|_| is_balanced).flat_map(|end| &end.names).collect()
    }

    /// Whether an end is `outside`, and some outside addresses may get another verdict.
    fn depends_on_address(&self, (from, to): (&End, &End), port: Port, usual: &Summary) -> bool {
        let is_outside = |end: &End| end.class.zone == Zone::Outside && end.address.is_none();
        if usual.bypass.is_some() || is_outside(from) == is_outside(to) {
            return false;
        }
        let Some(variants) = &self.ends.outside_variants else { return true };
        variants.iter().any(|variant| {
            let (from, to) = if is_outside(from) { (variant, to) } else { (from, variant) };
            self.summary(from, to, port, &self.direct(from, to, port)).overall != usual.overall
        })
    }

    /// Pairs the ends. Omits the pairs that no policy can affect, unless there are no others.
    fn pairs(&self, (from, to): (&Selector, &Selector), port: Port) -> Vec<(&End, &End)> {
        let (clients, servers) = (self.ends.of(from), self.ends.of(to));
        let all = clients.iter().flat_map(|client| servers.iter().map(move |it| (client, it)));
        let (exempt, judged): (Vec<_>, Vec<_>) =
            all.partition(|(from, to)| self.exemption(from, to, port).is_some());
        if judged.is_empty() { exempt } else { judged }
    }

    fn describe(
        &self,
        outcome: &Outcome,
        Summary { overall, bypass, doubt, .. }: Summary,
        names: &[SortedSet<&String>; 2],
    ) -> Prediction {
        let mut reason = match outcome.cause {
            Cause::Fixed(cause) => Reason::new(reason::Cause::Path(cause)),
            Cause::Rules { from, to, port, scope } => {
                let ends = (&self.ends.samples[&from], &self.ends.samples[&to]);
                decide((&self.policies, scope), &self.site.perimeter, ends, port).reason
            }
        };
        reason.translation = outcome.note;
        let text = match &bypass {
            Some(path) => format!("{reason}; but {path}"),
            None => reason.to_string(),
        };
        let [from, to] = names.each_ref().map(|all| all.iter().copied().cloned().collect());
        let mut row = Prediction {
            from,
            to,
            verdict: overall,
            reason: text,
            bypass,
            uncertain: None,
            code: reason.code(),
            rule: reason.rule().map(str::to_owned),
            direct: Some(Judgement { verdict: outcome.verdict, reason }),
        };
        if let Some(doubt) = doubt {
            row.add_doubt(&doubt);
        }
        row
    }
}
