//! The bytes of a replicated policy. Peers hash them, so every release must write the same bytes.
//!
//! A record is the policy's JSON, with two exceptions:
//!
//! - In audit mode, a final newline replaces `"interfaces":"all"`.
//! - A policy with `same` or a name prefix is the first value of the repeated key `name`, inside a
//!   substitute that denies everything (ADR 83).

use serde::Deserialize;

use crate::policy::{Interfaces, Mode, Policy, Rule};
use crate::selector::Selector;

/// Precedes a policy inside a substitute. In other records, a text follows this key.
const BEFORE_POLICY: &[u8] = br#"{"name":"#;
/// A name in the substitute's rule.
const SUBSTITUTE_MARKER: &str = "this-policy-needs-weft-0.5.0";

impl Policy {
    /// Returns the replicated form.
    pub fn to_record(&self) -> Vec<u8> {
        if self.selects_projects() {
            let substitute = self.substitute().to_record();
            return [BEFORE_POLICY, &self.to_json(), b",", &substitute[1..]].concat();
        }
        if self.covers_all() && self.mode == Mode::Audit {
            return [&self.json_without_interfaces()[..], b"\n"].concat();
        }
        self.to_json()
    }

    /// Decodes the replicated form.
    ///
    /// # Errors
    /// The record is malformed, or has a key of a later release.
    pub fn from_record(record: &[u8]) -> serde_json::Result<Self> {
        if let Some(rest) = record.strip_prefix(BEFORE_POLICY).filter(|it| it.starts_with(b"{")) {
            return Self::deserialize(&mut serde_json::Deserializer::from_slice(rest));
        }
        let mut policy: Self = serde_json::from_slice(record)?;
        if record.ends_with(b"\n") {
            policy.interfaces = Interfaces::All;
        }
        Ok(policy)
    }

    /// Returns the policy's part in the hash that is a table's version. The kernel keeps that
    /// version across an upgrade, and replaces the whole table if the version differs.
    pub(crate) fn version_input(&self) -> Vec<u8> {
        let mut bytes = self.json_without_interfaces();
        if self.covers_all() {
            bytes.extend(b"all");
        }
        if self.allow.iter().any(|rule| rule.same.is_some()) {
            bytes.extend(b"sha-256");
        }
        bytes
    }

    fn json_without_interfaces(&self) -> Vec<u8> {
        match self.interfaces {
            Interfaces::Network => self.to_json(),
            Interfaces::All => Self { interfaces: Interfaces::Network, ..self.clone() }.to_json(),
        }
    }

    fn substitute(&self) -> Self {
        let from = vec![Selector::All, Selector::Name(SUBSTITUTE_MARKER.to_owned())];
        Self {
            name: self.name.clone(),
            network: self.network.clone(),
            mode: self.mode,
            deny: vec![Rule { from, to: vec![Selector::All], ..Rule::default() }],
            interfaces: self.interfaces,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::{Perimeter, PolicySet, Table, Topology};

    /// The keys from `isolate` to `tests` of three policies, and of the substitute.
    const PLAIN: &str = concat!(
        r#""isolate":{"ingress":["all"],"egress":[]},"#,
        r#""allow":[{"from":["containers"],"except_from":["name:x"],"to":["service:db"],"#,
        r#""except_to":["label:env=test"],"ports":["5432/tcp"]}],"#,
        r#""deny":[{"from":["host"],"to":["192.0.2.0/24"]}],"#,
        r#""tests":[{"from":"outside","to":"service:db","port":"80/tcp","is":"denied"}]"#,
    );
    const SAME: &str = concat!(
        r#""isolate":{"ingress":["all"],"egress":[]},"#,
        r#""allow":[{"from":["all"],"except_from":["name:x"],"to":["all"],"ports":["80/tcp"],"#,
        r#""same":"label:env"}],"deny":[],"tests":[]"#,
    );
    const PREFIX: &str =
        r#""isolate":{"ingress":["service:web*"],"egress":[]},"allow":[],"deny":[],"tests":[]"#;
    const SUBSTITUTE: &str = concat!(
        r#""isolate":{"ingress":[],"egress":[]},"allow":[],"#,
        r#""deny":[{"from":["all","name:this-policy-needs-weft-0.5.0"],"to":["all"]}],"tests":[]"#,
    );
    const ALL: &str = r#","interfaces":"all""#;

    /// The mode, the key `interfaces`, and how a record with both ends.
    const VARIANTS: [(&str, &str, &str); 4] = [
        ("enforce", "", "}"),
        ("audit", "", "}"),
        ("enforce", ALL, r#","interfaces":"all"}"#),
        ("audit", ALL, "}\n"),
    ];

    fn head(mode: &str) -> String {
        format!(r#""name":"p","network":"blue","mode":"{mode}""#)
    }

    fn assert_record(json: &str, record: &str) {
        let policy: Policy = serde_json::from_str(json).unwrap();
        assert_eq!(String::from_utf8(policy.to_record()).unwrap(), record);
        assert_eq!(Policy::from_record(record.as_bytes()).unwrap(), policy);
    }

    #[test]
    fn a_plain_policy_has_its_golden_bytes() {
        for (mode, interfaces, end) in VARIANTS {
            let head = head(mode);
            let json = format!("{{{head},{PLAIN}{interfaces}}}");
            assert_record(&json, &format!("{{{head},{PLAIN}{end}"));
        }
    }

    #[test]
    fn a_policy_that_selects_projects_has_its_golden_bytes() {
        for rules in [SAME, PREFIX] {
            for (mode, interfaces, end) in VARIANTS {
                let head = head(mode);
                let json = format!("{{{head},{rules}{interfaces}}}");
                assert_record(&json, &format!(r#"{{"name":{json},{head},{SUBSTITUTE}{end}"#));
            }
        }
    }

    #[test]
    fn a_tables_version_is_the_hash_of_golden_bytes() {
        for (rules, interfaces, suffix) in
            [(PLAIN, "", ""), (PLAIN, ALL, "all"), (SAME, "", "sha-256"), (SAME, ALL, "allsha-256")]
        {
            let head = head("enforce");
            let policy = serde_json::from_str(&format!("{{{head},{rules}{interfaces}}}")).unwrap();
            let policies = PolicySet::from_iter([&policy]);
            let table = Table::build(&policies, &Topology::default(), &Perimeter::default());
            let hash = xxh3_64(format!("{{{head},{rules}}}{suffix}").as_bytes());
            assert_eq!(u64::from(table.unwrap().version), hash >> 32);
        }
    }

    #[test]
    fn a_record_with_a_key_of_a_later_release_is_refused() {
        let head = head("enforce");
        let json = format!(r#"{{{head},{SAME},"rate":1}}"#);
        for record in [format!(r#"{{"name":{json},{head},{SUBSTITUTE}}}"#), json] {
            let error = Policy::from_record(record.as_bytes()).unwrap_err();
            assert!(error.to_string().contains("unknown field `rate`"), "{error}");
        }
    }
}
