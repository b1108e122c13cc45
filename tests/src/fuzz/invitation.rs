//! Fuzzes the exchange of an invitation for the cluster key, against a model of the issuer.

use std::collections::{BTreeMap, BTreeSet};

use weft_agent_client::invitations::InviteRequest;
use weft_agent_client::token::{Invitation, InvitationId};
use weft_agent_daemon::core::gossip::redemption::{
    AwaitingReply, Responder, Verdict, invitation_id,
};
use weft_agent_daemon::core::invitations::{Conditions, Ledger};
use weft_api::ClusterId;
use weft_networkdb::Key;

const REQUEST: InviteRequest = InviteRequest { ttl_seconds: 600, uses: 2 };
const STEPS_MAX: usize = 32;
/// The position of the issuer's response among the four messages.
const RESPONSE: u8 = 3;

/// The path between the hosts, which damages or replays at most one message of each exchange.
#[derive(Default)]
struct Wire {
    /// The message's position, an offset and a mask. The mask 0 replays an earlier message.
    fault: [u8; 3],
    recorded: BTreeMap<u8, Vec<u8>>,
    altered: Option<u8>,
}

impl Wire {
    fn carry<const N: usize>(&mut self, position: u8, sent: [u8; N]) -> [u8; N] {
        let earlier = self.recorded.insert(position, sent.to_vec());
        let [target, offset, mask] = self.fault;
        let mut received = sent;
        match earlier {
            _ if target != position => {}
            Some(earlier) if mask == 0 => received.copy_from_slice(&earlier),
            _ => received[usize::from(offset) % N] ^= mask,
        }
        if received != sent {
            self.altered = Some(position);
        }
        received
    }
}

struct Issuer {
    ledger: Ledger,
    key: Key,
    now_s: u64,
}

impl Issuer {
    fn conditions(&self) -> Conditions {
        Conditions { key: self.key.fingerprint(), now_s: self.now_s }
    }

    fn exchange(&mut self, invitation: &Invitation, host: u8, wire: &mut Wire) -> Option<Verdict> {
        let (invitee, hello) = AwaitingReply::start(invitation).ok()?;
        let hello = wire.carry(0, hello);
        let id = invitation_id(&hello)?;
        let (mut responder, reply) = Responder::accept(&hello, &self.ledger.secret(id)?).ok()?;
        let (invitee, request) = invitee.request(&wire.carry(1, reply), &[host; 16]).ok()?;
        let nonce = responder.nonce(&wire.carry(2, request)).ok()?;
        let verdict = self.ledger.redeem(id, nonce, self.conditions()).map(|_| self.key.clone());
        invitee.finish(&wire.carry(RESPONSE, responder.respond(&verdict).ok()?)).ok()
    }
}

/// Reads the input as a raw hello, and as steps of four bytes: exchanges with faults, restarts,
/// waits, rotations and revocations. Exactly the hosts that the model admits must receive the key.
pub fn invitation(bytes: &[u8]) {
    let invitation = Invitation {
        cluster: ClusterId::from_bytes([1; 16]),
        id: InvitationId([2; 8]),
        secret: [3; 32],
        issuer: ([192, 0, 2, 1], 7950).into(),
        endpoints: Vec::new(),
    };
    if let Some(hello) = bytes.first_chunk() {
        let _either = invitation_id(hello);
        assert!(Responder::accept(hello, &Key::from_bytes(invitation.secret)).is_err());
    }
    let mut issuer = Issuer { ledger: Ledger::default(), key: Key::from_bytes([4; 32]), now_s: 0 };
    issuer.ledger.issue(&invitation, REQUEST, issuer.conditions()).expect("a valid request");
    let (mut disk, mut wire) = (BTreeMap::new(), Wire::default());
    let (mut admitted, mut has_ended) = (BTreeSet::new(), false);
    for step in bytes.as_chunks::<4>().0.iter().take(STEPS_MAX) {
        let writes = issuer.ledger.take_writes().into_iter();
        disk.extend(writes.map(|write| (write.key, write.value.expect("no deletion"))));
        match step[0] % 16 {
            12 => issuer.ledger = Ledger::restore(disk.clone()),
            13 => {
                issuer.now_s += u64::from(step[1]);
                has_ended |= issuer.now_s >= REQUEST.ttl_seconds;
            }
            14 => (issuer.key, has_ended) = (Key::from_bytes([5; 32]), true),
            15 => has_ended |= issuer.ledger.revoke("02").is_ok(),
            position => {
                let host = step[1] % 4;
                wire.fault = [position, step[2], step[3]];
                let verdict = issuer.exchange(&invitation, host, &mut wire);
                let has_use =
                    admitted.contains(&host) || admitted.len() < usize::from(REQUEST.uses);
                let key = (has_use && !has_ended).then(|| issuer.key.clone());
                let altered = wire.altered.take();
                if key.is_some() && altered.is_none_or(|position| position == RESPONSE) {
                    admitted.insert(host);
                }
                assert_eq!(verdict.map(Result::ok), altered.is_none().then_some(key));
            }
        }
    }
}
