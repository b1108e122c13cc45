use super::*;

#[test]
fn values_serialise_as_text_or_hex() {
    for bytes in [&b"10.0.0.1"[..], b"", &[0xff, 0x00, 0x7f]] {
        let value = TableValue::from_bytes(bytes);
        let json = serde_json::to_string(&value).unwrap();
        let back: TableValue = serde_json::from_str(&json).unwrap();
        assert_eq!(back.to_bytes().unwrap(), bytes, "{json}");
    }
    assert_eq!(TableValue::from_bytes(&[0xff, 1]), TableValue::Hex("ff01".to_owned()));
}

#[test]
fn invalid_hex_is_rejected() {
    for hex in ["f", "fg", "+1", "éé", "0x00"] {
        assert!(TableValue::Hex(hex.to_owned()).to_bytes().is_err(), "{hex}");
    }
}

#[test]
fn secret_is_serialised_but_redacted_in_debug() {
    let request = JoinRequest::new(
        Secret::new("weft1-abc".to_owned()),
        vec!["192.0.2.1:7950".parse().unwrap()],
    );
    assert!(!format!("{request:?}").contains("abc"));
    assert!(serde_json::to_string(&request).unwrap().contains("weft1-abc"));
}

#[test]
fn an_unknown_field_of_a_request_is_refused() {
    assert!(serde_json::from_str::<NetworkCreate>(r#"{"name":"a","subnet":[]}"#).is_err());
    assert!(serde_json::from_str::<DetachRequest>(r#"{"endpoint":"a","force":true}"#).is_err());
}

#[test]
fn a_network_needs_no_more_than_a_name() {
    let request: NetworkCreate = serde_json::from_str(r#"{"name":"blue"}"#).unwrap();
    assert_eq!(request, NetworkCreate::named("blue"));
}

#[test]
fn error_kinds_have_distinct_statuses() {
    let mut codes: Vec<u16> = ErrorKind::ALL.iter().map(|kind| kind.status()).collect();
    codes.sort_unstable();
    codes.dedup();
    assert_eq!(codes.len(), ErrorKind::ALL.len());
    assert!(codes.iter().all(|code| (400..600).contains(code)));
}

#[test]
fn filter_requires_both_name_and_prefix() {
    let both = ListFilter { name: Some("web".to_owned()), partial_id: Some("ab".to_owned()) };
    assert!(both.matches("abcd", "web"));
    assert!(!both.matches("abcd", "db"));
    assert!(!both.matches("cdef", "web"));
    assert!(ListFilter::default().matches("abcd", "web"));
}

#[test]
fn watch_line_distinguishes_events_from_errors() {
    let error = WatchLine::Error(AgentError::unavailable("the watcher fell behind"));
    let json = serde_json::to_string(&error).unwrap();
    assert_eq!(serde_json::from_str::<WatchLine>(&json).unwrap(), error);
}
