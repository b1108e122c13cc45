//! The codes and the sentences of verdicts.

use std::borrow::Cow;

use super::*;

fn predict(policy: &Policy, from: &str, to: &str) -> Prediction {
    let [from, to] = [from, to].map(|text| text.parse::<Selector>().unwrap());
    let (policies, site) = (PolicySet::from_iter([policy]), Cow::Owned(topology().into()));
    let predictor = Predictor::new(policies, site, [&from, &to].into()).unwrap();
    predictor.select((&from, &to), "80".parse().unwrap(), |_| true).next().unwrap()
}

#[test]
fn a_prediction_has_the_code_and_the_policy_of_its_sentence() {
    let rule = json!({"from": ["name:web-1"], "to": ["name:db"]});
    for (fields, to, code, name, sentence) in [
        (
            json!({"deny": [rule]}),
            "name:db",
            ReasonCode::DenyRule,
            Some("p"),
            "deny rule 1 of policy `p` matches: {from: name:web-1, to: name:db}",
        ),
        (
            json!({"allow": [rule]}),
            "name:db",
            ReasonCode::AllowRule,
            Some("p"),
            "allow rule 1 of policy `p` matches: {from: name:web-1, to: name:db}",
        ),
        (
            json!({"isolate": {"egress": ["all"]}}),
            "name:db",
            ReasonCode::EgressIsolated,
            Some("p"),
            "policy `p` isolates the client's egress, and no allow rule matches",
        ),
        (
            json!({"isolate": {"ingress": ["all"]}}),
            "name:db",
            ReasonCode::IngressIsolated,
            Some("p"),
            "policy `p` isolates the server's ingress, and no allow rule matches",
        ),
        (
            json!({}),
            "name:db",
            ReasonCode::NotIsolated,
            None,
            "no policy isolates either end, and no deny rule matches",
        ),
        (
            json!({}),
            "name:web-1",
            ReasonCode::SameContainer,
            None,
            "a container can always connect to itself",
        ),
    ] {
        let row = predict(&policy(fields), "name:web-1", to);
        assert_eq!((row.code, &*row.reason), (code, sentence));
        assert_eq!(row.direct().unwrap().reason.policy(), name);
        assert_eq!(row.rule.as_deref(), sentence.split_once("matches: ").map(|(_, rule)| rule));
    }
}

#[test]
fn a_prediction_is_flat_json() {
    let expected = json!({
        "from": ["web-1"],
        "to": ["db"],
        "verdict": "allowed",
        "reason": "no policy isolates either end, and no deny rule matches",
        "code": "not_isolated",
    });
    assert_eq!(json!(predict(&policy(json!({})), "name:web-1", "name:db")), expected);
}
