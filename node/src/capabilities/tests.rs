use std::time::{Duration, Instant};

use weft_api::{Boot, ClusterId, NodeId};
use weft_networkdb::{Key, KeyRing, MemberState, RecordKind};

use super::*;
use crate::voting::EngineStatus;
use crate::{NodeConfig, codec};

const BOOT: Boot = Boot { counter: 3, nonce: 5 };

#[expect(clippy::disallowed_methods, reason = "the start of virtual time has no other source")]
fn start(id: u8) -> (Node, Instant) {
    let config = NodeConfig {
        cluster: ClusterId::from_bytes([1; 16]),
        node: NodeId::from_bytes([id; 16]),
        boot: BOOT,
        name: format!("node-{id}"),
        advertise: ([192, 0, 2, id], 7950).into(),
        keys: KeyRing::new(1, Key::from_bytes([3; 32])),
        seed: [id; 32],
        rest: Duration::ZERO,
    };
    let now = Instant::now();
    (Node::new(config, Vec::new(), now).unwrap(), now)
}

/// Returns the capabilities of a failed peer that has this record and last ran in `boot`.
fn capabilities(record: Option<&[u8]>, boot: Boot) -> Vec<Capability> {
    let (mut node, now) = start(1);
    let peer = Member {
        id: NodeId::from_bytes([2; 16]),
        boot,
        name: "peer".to_owned(),
        addr: ([192, 0, 2, 2], 7950).into(),
        state: MemberState::Failed,
    };
    if let Some(record) = record {
        let subject = peer.id.as_bytes();
        node.with_db(now, |db| db.put_record(RecordKind::TUNNEL_END, subject, record, now))
            .unwrap();
    }
    Capability::ALL.into_iter().filter(|one| supports(&node, &peer, *one)).collect()
}

fn record_of_0_4() -> Vec<u8> {
    codec::encode(&((1_u64, 4789_u16), ([7_u8; 32], 51820_u16, 1_u64), None::<u32>, None::<&str>))
}

fn record_of_0_5() -> Vec<u8> {
    [record_of_0_4(), codec::encode(&(BOOT, EngineStatus::default()))].concat()
}

fn published_record() -> Vec<u8> {
    let (mut node, now) = start(2);
    tunnel_ends::publish(&mut node, 4789, ([7; 32], 51820), now).unwrap();
    node.db().record(RecordKind::TUNNEL_END, node.id().as_bytes()).unwrap().to_vec()
}

#[test]
fn the_announcement_follows_the_fields_that_release_0_5_reads() {
    let announcement = concat!(
        r#"{"capabilities":["archive","added_docker_flag","encryption_default","engine_status","#,
        r#""kernel_probe_replies","live_encryption","mesh","port_ranges","project_names","#,
        r#""project_policies","single_services","vote_ranks"]}"#,
    );
    assert_eq!(published_record(), [&record_of_0_5(), announcement.as_bytes()].concat());
    assert_eq!(capabilities(Some(&published_record()), BOOT), Capability::ALL);
}

#[test]
fn a_later_boot_withdraws_the_capabilities() {
    let later = Boot { counter: BOOT.counter + 1, ..BOOT };
    assert_eq!(capabilities(Some(&published_record()), later), []);
    assert_eq!(capabilities(Some(&record_of_0_5()), later), []);
}

#[test]
fn records_without_an_announcement_imply_the_capabilities_of_their_release() {
    assert_eq!(capabilities(None, BOOT), []);
    assert_eq!(capabilities(Some(&record_of_0_4()), BOOT), []);
    assert_eq!(capabilities(Some(&record_of_0_5()), BOOT), release::CAPABILITIES_OF_0_5);
}

#[test]
fn unknown_capabilities_and_keys_are_ignored() {
    let later = br#"{"future":[{"key":1}],"capabilities":["future","vote_ranks"]}"#;
    let record = [&record_of_0_5(), &later[..]].concat();
    assert_eq!(capabilities(Some(&record), BOOT), [Capability::VoteRanks]);
}

#[test]
fn a_malformed_announcement_grants_nothing() {
    for malformed in [&b"{"[..], b"\xff", br#"{"capabilities":"archive"}"#] {
        let record = [&record_of_0_5(), malformed].concat();
        assert_eq!(capabilities(Some(&record), BOOT), []);
    }
}

#[test]
fn the_longest_declaration_leaves_room_for_the_announcement() {
    let (mut node, now) = start(2);
    let engine = EngineStatus { role: None, previous_swarm: Some("p".repeat(64)) };
    let (forget_after_seconds, swarm) = (Some(u32::MAX), Some("s".repeat(512)));
    node.declare(crate::voting::Declaration { forget_after_seconds, swarm, engine }, now);
    tunnel_ends::publish(&mut node, 4789, ([7; 32], 51820), now).unwrap();
    assert!(tunnel_ends::extension(node.db(), node.db().member(node.id()).unwrap()).is_some());
}
