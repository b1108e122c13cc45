//! Explains a policy's verdict for a traced connection or ping.

use std::net::IpAddr;

use weft_agent_client::policy::verdict_subject;
use weft_agent_client::views::{TraceCode, TraceFinding};
use weft_policy::{Port, Protocol, Reason, Selector, Verdict};

use super::{Hops, listed};

/// A connection that the policies of a network may deny.
#[derive(Debug, Clone)]
pub struct Denial<'a> {
    /// The network's name.
    pub network: &'a str,
    /// The names of the network's policies.
    pub policies: Vec<&'a str>,
    /// The client's address.
    pub from: IpAddr,
    /// The selector that the client's address matches.
    pub client: Selector,
    /// The server's port.
    pub port: Port,
    /// The recorded or predicted verdict.
    pub verdict: Verdict,
    /// `None` if a filter recorded a verdict that no prediction has.
    pub reason: Option<&'a Reason>,
}

impl Denial<'_> {
    /// Returns the finding on `host`, or `None` if the connection is allowed.
    pub fn judge(&self, host: &str) -> Option<TraceFinding> {
        let hops = Hops::on(host).about(verdict_subject(self.network, self.reason));
        let detail = |verb| format!("{} {verb} denied: {}", self.port, self.explanation());
        match self.verdict {
            Verdict::Allowed => None,
            Verdict::WouldDeny => Some(hops.ok(TraceCode::PolicyWouldDeny, detail("would be"))),
            Verdict::Denied => Some(hops.fault(TraceCode::PolicyDenied, detail("is"), self.hint())),
        }
    }

    /// Returns the reason, and adds the policies and the client's selector if it lacks them.
    fn explanation(&self) -> String {
        let mut text = match self.reason {
            Some(reason) => reason.to_string(),
            None => "the policy filter reports this verdict".to_owned(),
        };
        if self.reason.and_then(Reason::policy).is_none() {
            let names = self.policies.iter().map(|name| format!("policy `{name}`"));
            text += &format!(" (`{}` has {})", self.network, listed(names));
        }
        if !self.reason.is_some_and(Reason::is_client_translated) {
            text += &format!("; the client {} matches `{}`", self.from, self.client);
        }
        text
    }

    fn hint(&self) -> String {
        if self.port.protocol == Protocol::ICMP {
            "to test an allowed port instead of pings, add `:PORT` to the destination".to_owned()
        } else if self.client == Selector::Host {
            "allow `host`, or give an outside client's address as the trace's source".to_owned()
        } else {
            format!(
                "`weft flows --denied --network {}` lists the denied real traffic",
                self.network
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use serde_json::json;
    use weft_agent_client::views::{Subject, SubjectKind};
    use weft_policy::{PolicySet, Predictor, Site, Topology};

    use super::*;

    fn denied(reason: Option<&Reason>) -> TraceFinding {
        let denial = Denial {
            network: "blue",
            policies: vec!["p", "q"],
            from: [192, 0, 2, 7].into(),
            client: Selector::Outside,
            port: "80".parse().unwrap(),
            verdict: Verdict::Denied,
            reason,
        };
        denial.judge("h1").unwrap()
    }

    #[test]
    fn a_verdict_without_a_reason_lists_the_policies() {
        let hop = denied(None);
        assert_eq!(hop.subject, Subject::new(SubjectKind::Network, "blue"));
        let detail = "80/tcp is denied: the policy filter reports this verdict (`blue` has policy \
                      `p`, policy `q`); the client 192.0.2.7 matches `outside`";
        assert_eq!(hop.detail, detail);
    }

    #[test]
    fn the_text_of_a_rule_does_not_hide_the_client() {
        let rule = json!({"from": ["outside", "label:note=client matches `x`"], "to": ["all"]});
        let policy = json!({"name": "p", "network": "blue", "deny": [rule]});
        let policy = serde_json::from_value(policy).unwrap();
        let topology =
            Topology { pools: vec!["10.1.0.0/24".parse().unwrap()], ..Topology::default() };
        let ends = (&Selector::Outside, &Selector::Cidr("10.1.0.2/32".parse().unwrap()));
        let (policies, site) = (PolicySet::from_iter([&policy]), Cow::Owned(Site::from(topology)));
        let predictor = Predictor::new(policies, site, [ends.0, ends.1].into()).unwrap();
        let mut rows = predictor.with_verdict(ends, "80".parse().unwrap(), Verdict::Denied);

        let hop = denied(Some(&rows.next().unwrap().direct().unwrap().reason));

        assert_eq!(hop.subject, Subject::new(SubjectKind::Policy, "p").in_network("blue"));
        assert!(hop.detail.ends_with("; the client 192.0.2.7 matches `outside`"), "{hop:?}");
    }
}
