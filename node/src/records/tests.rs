use super::*;
use crate::service::Scope;

const NETWORK: NetworkId = NetworkId::from_bytes([1; 16]);
const NODE: NodeId = NodeId::from_bytes([2; 16]);

/// Asserts that a key has the subject that release 0.6.0 gives it, and that a value under that
/// subject reaches the table.
fn assert_stored<K: Key, V: serde::Serialize + serde::de::DeserializeOwned>(
    table: fn(&Records) -> &Table<K, V>,
    key: &K,
    subject: &[&[u8]],
    json: &str,
) {
    let (mut records, subject) = (Records::default(), subject.concat());
    let change = records.follow_table(&subject, Some(&table::encode(3, Some(json))));
    assert_eq!(change.and_then(|it| it.network_of_table()), Some(key.network()), "{json}");
    let value = table(&records).get(key).unwrap_or_else(|| panic!("{json} is not decoded"));
    let written = RecordWrite::of_table(subject.clone(), Some(json.to_owned()));
    assert_eq!(table(&records).put(key, Some(value)), written);
    assert_eq!(table(&records).version(key), 3);

    records.follow_table(&subject, Some(&table::encode(4, None)));
    assert!(table(&records).get(key).is_none(), "{json} stays after its removal");
}

#[test]
fn the_tables_keep_their_released_keys_and_values() {
    let (network, node, by_name) = (&[1; 16][..], &[2; 16][..], &[0xff; 16][..]);
    let name = || "db".to_owned();
    let exposure = r#"{"kubernetes":true,"local_address":null}"#;
    assert_stored(|it| &it.exposures, &(NETWORK, NODE), &[network, b"h", node], exposure);
    assert_stored(
        |it| &it.named_exposures,
        &(NODE, name()),
        &[by_name, b"w", node, b"db"],
        &format!(r#"{{"exposure":{exposure},"applied_to":null,"is_user":true}}"#),
    );
    assert_stored(|it| &it.removed_by_swarm, &NETWORK, &[network, b"r"], "true");
    assert_stored(|it| &it.added_docker, &NETWORK, &[network, b"d"], "true");
    assert_stored(
        |it| &it.closed_ports,
        &(NETWORK, NODE, name()),
        &[network, b"c", node, b"db"],
        r#"{"labels_of":null,"ports":[]}"#,
    );
    assert_stored(
        |it| &it.port_edits,
        &(NETWORK, NODE, name()),
        &[network, b"e", node, b"db"],
        &format!(r#"{{"clock":{{"{NODE}":1}},"publication":null}}"#),
    );
    let part = (NETWORK, NODE, 258);
    assert_stored(|it| &it.container_ports, &part, &[network, b"p", node, &[1, 2]], "[]");
    assert_stored(|it| &it.host_addresses, &NODE, &[by_name, b"a", node], r#"["192.0.2.1"]"#);
    assert_stored(
        |it| &it.service_settings,
        &(NETWORK, name()),
        &[network, b"ldb"],
        r#"{"port":80,"follows_labels":true}"#,
    );
    assert_stored(|it| &it.local_first, &(NETWORK, name()), &[network, b"ndb"], "false");
    let assignment = r#"{"project":"shop"}"#;
    assert_stored(|it| &it.assignments, &(NETWORK, name()), &[network, b"odb"], assignment);
    let single = SingleId { network: "apps".to_owned(), service: name(), scope: Scope::Network };
    assert_stored(
        |it| &it.single_claims,
        &(BY_NAME, NODE, single),
        &[by_name, b"j", node, b"apps\0db"],
        r#""h1""#,
    );
    assert_stored(|it| &it.swarm_services, &(NETWORK, 9), &[network, b"v", &[9]], "[]");
    assert_stored(|it| &it.swarm_label_hashes, &(NETWORK, 9), &[network, b"V", &[9]], "[]");
    assert_stored(|it| &it.encryption_required, &name(), &[by_name, b"Edb"], "true");
    assert_stored(|it| &it.encryption_unfinished, &String::new(), &[by_name, b"U"], "true");
    assert_stored(|it| &it.plaintext_chosen, &String::new(), &[by_name, b"C"], "true");
}

#[test]
fn a_record_of_a_later_release_changes_nothing() {
    let mut records = Records::default();
    let subject = [&[1; 16][..], b"?key"].concat();
    assert_eq!(records.follow_table(&subject, Some(&table::encode(1, Some("true")))), None);
    assert_eq!(records, Records::default());
}

#[test]
fn only_the_kinds_that_release_0_6_drops_with_a_node_belong_to_nodes() {
    let tags = (0..=u8::MAX).filter(|tag| owner_of(*tag) == Some(Owner::Node));
    assert_eq!(Vec::from_iter(tags), b"acehpw");
}
