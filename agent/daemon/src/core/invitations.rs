//! The invitations that this node has issued (ADR 55). This module does no I/O.

use bincode::config::standard;
use serde::{Deserialize, Serialize};
use weft_agent_client::invitations::{
    InvitationResource, InvitationState, InviteRequest, TTL_SECONDS_MAX, USES_MAX,
};
use weft_agent_client::token::{Invitation, InvitationId};
use weft_api::control::{AgentError, Answer};
use weft_api::{Space, Write};
use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_networkdb::{Fingerprint, Key};

/// Inactive invitations stay until this limit is reached, so that their errors give the reason.
const STORED_MAX: usize = 256;
/// The prefix of the keys in [`Space::Node`]. Earlier releases ignore these records, and delete
/// them when the node leaves.
const PREFIX: &[u8] = b"invitation/";
/// An invitation whose creation lies further in the future has an unknown age, and so expires.
const CLOCK_STEP_SECONDS_MAX: u64 = 60;

/// A random value that identifies one host's use of an invitation.
pub type Nonce = [u8; 16];

/// Why an issuer does not send the cluster key. The numbers are part of the protocol.
#[expect(missing_docs, reason = "the messages describe the variants")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("it was already used")]
    Used = 1,
    #[error("it has expired")]
    Expired = 2,
    #[error("it was revoked")]
    Revoked = 3,
    #[error("the cluster key was rotated after it was created")]
    Rotated = 4,
    #[error("an eviction is in progress")]
    Evicting = 5,
    #[error("its issuer is starting, joining or leaving")]
    NotReady = 6,
}

impl Refusal {
    pub(crate) fn from_code(code: u8) -> Option<Self> {
        [Self::Used, Self::Expired, Self::Revoked, Self::Rotated, Self::Evicting, Self::NotReady]
            .into_iter()
            .find(|refusal| *refusal as u8 == code)
    }
}

/// What an invitation's validity depends on.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    /// The cluster's primary key.
    pub key: Fingerprint,
    /// The issuer's clock, in seconds.
    pub now_s: u64,
}

#[derive(Serialize, Deserialize)]
struct Record {
    id: InvitationId,
    secret: Key,
    key: Fingerprint,
    created_s: u64,
    expires_s: u64,
    uses: usize,
    nonces: SortedSet<Nonce>,
    /// Stored, so that setting the clock back cannot revive an invitation that was seen to expire.
    state: InvitationState,
}

impl Record {
    const fn is_final(&self) -> bool {
        !matches!(self.state, InvitationState::Active | InvitationState::Used)
    }

    fn resource(&self, now_s: u64) -> InvitationResource {
        let remaining = self.expires_s.saturating_sub(now_s);
        InvitationResource {
            id: self.id.to_string(),
            state: self.state,
            uses: self.uses,
            used: self.nonces.len(),
            expires_in_seconds: if self.is_final() { 0 } else { remaining },
        }
    }
}

/// The issued invitations. Commit [`Ledger::take_writes`] before acting on any result.
#[derive(Default)]
pub struct Ledger {
    records: SortedMap<InvitationId, Record>,
    changed: SortedSet<InvitationId>,
}

impl Ledger {
    /// Restores the ledger from [`Space::Node`]. An undecodable invitation admits no host.
    pub fn restore(stored: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> Self {
        let own = stored.into_iter().filter(|(key, _)| key.starts_with(PREFIX));
        let records = own.filter_map(|(_, value)| {
            let (record, _): (Record, _) =
                bincode::serde::decode_from_slice(&value, standard()).ok()?;
            Some((record.id, record))
        });
        Self { records: records.collect(), changed: SortedSet::new() }
    }

    /// Adds an invitation.
    ///
    /// # Errors
    /// The request is out of range, or the ledger is full of active invitations.
    pub fn issue(
        &mut self,
        invitation: &Invitation,
        request: InviteRequest,
        conditions: Conditions,
    ) -> Answer<InvitationResource> {
        if !(1..=TTL_SECONDS_MAX).contains(&request.ttl_seconds)
            || !(1..=USES_MAX).contains(&request.uses)
        {
            return Err(AgentError::invalid(format!(
                "an invitation lasts from 1 second to 90 days, and has 1 to {USES_MAX} uses"
            )));
        }
        self.expire(conditions);
        if self.records.len() >= STORED_MAX {
            self.drop_oldest_inactive()?;
        }
        let record = Record {
            id: invitation.id,
            secret: Key::from_bytes(invitation.secret),
            key: conditions.key,
            created_s: conditions.now_s,
            expires_s: conditions.now_s + request.ttl_seconds,
            uses: request.uses.into(),
            nonces: SortedSet::new(),
            state: InvitationState::Active,
        };
        let resource = record.resource(conditions.now_s);
        self.changed.insert(record.id);
        self.records.insert(record.id, record);
        Ok(resource)
    }

    /// Returns until when a host may redeem an invitation, or repeat its redemption.
    pub(crate) fn open_until_s(&self) -> u64 {
        let open = self.records.values().filter(|record| !record.is_final());
        open.map(|record| record.expires_s).max().unwrap_or_default()
    }

    fn drop_oldest_inactive(&mut self) -> Answer<()> {
        let inactive = self.records.values().filter(|one| one.state != InvitationState::Active);
        let oldest = inactive.min_by_key(|one| (!one.is_final(), one.created_s));
        let id = oldest.map(|record| record.id).ok_or_else(|| {
            AgentError::conflict(format!("this node already has {STORED_MAX} active invitations"))
                .with_hint("revoke one with `weft invite rm`; `--uses` admits several hosts")
        })?;
        self.records.remove(&id);
        self.changed.insert(id);
        Ok(())
    }

    pub(crate) fn list(&mut self, conditions: Conditions) -> Vec<InvitationResource> {
        self.expire(conditions);
        let mut records: Vec<&Record> = self.records.values().collect();
        records.shared_sort_by_key(|record| record.created_s);
        records.into_iter().map(|record| record.resource(conditions.now_s)).collect()
    }

    /// Revokes an invitation, also for a host whose join was interrupted.
    ///
    /// # Errors
    /// Not exactly one id starts with `prefix`.
    pub fn revoke(&mut self, prefix: &str) -> Answer<InvitationId> {
        let mut found =
            self.records.values_mut().filter(|record| record.id.to_string().starts_with(prefix));
        match (found.next(), found.next()) {
            (Some(record), None) => {
                record.state = InvitationState::Revoked;
                self.changed.insert(record.id);
                Ok(record.id)
            }
            (Some(_), Some(_)) => {
                Err(AgentError::invalid(format!("several invitations start with `{prefix}`"))
                    .with_hint("give the whole ID from `weft invite ls`"))
            }
            (None, _) => {
                Err(AgentError::not_found(format!("this node has no invitation `{prefix}`"))
                    .with_hint("run `weft invite ls` on the node that created the invitation"))
            }
        }
    }

    /// Returns an invitation's pre-shared key, whatever the invitation's state.
    pub fn secret(&self, id: InvitationId) -> Option<Key> {
        self.records.get(&id).map(|record| record.secret.clone())
    }

    /// Counts a use, unless this nonce already has one. Returns whether the use is new.
    ///
    /// # Errors
    /// The host must not receive the cluster key.
    pub fn redeem(
        &mut self,
        id: InvitationId,
        nonce: Nonce,
        conditions: Conditions,
    ) -> Result<bool, Refusal> {
        self.expire(conditions);
        let record = self.records.get_mut(&id).ok_or(Refusal::Revoked)?;
        match record.state {
            InvitationState::Expired => Err(Refusal::Expired),
            InvitationState::Revoked => Err(Refusal::Revoked),
            InvitationState::Rotated => Err(Refusal::Rotated),
            InvitationState::Active | InvitationState::Used if record.nonces.contains(&nonce) => {
                Ok(false)
            }
            InvitationState::Used => Err(Refusal::Used),
            InvitationState::Active => {
                record.nonces.insert(nonce);
                if record.nonces.len() >= record.uses {
                    record.state = InvitationState::Used;
                }
                self.changed.insert(id);
                Ok(true)
            }
        }
    }

    fn expire(&mut self, Conditions { key, now_s }: Conditions) {
        for record in self.records.values_mut().filter(|record| !record.is_final()) {
            let earliest = record.created_s.saturating_sub(CLOCK_STEP_SECONDS_MAX);
            record.state = if !(earliest..record.expires_s).contains(&now_s) {
                InvitationState::Expired
            } else if record.key != key {
                InvitationState::Rotated
            } else {
                continue;
            };
            self.changed.insert(record.id);
        }
    }

    /// Returns the writes that store all changes since the last call.
    pub fn take_writes(&mut self) -> Vec<Write> {
        let encode = |record: &Record| {
            bincode::serde::encode_to_vec(record, standard()).expect("a record can be encoded")
        };
        let writes = std::mem::take(&mut self.changed).into_iter().map(|id| Write {
            space: Space::Node,
            key: [PREFIX, &id.0].concat(),
            value: self.records.get(&id).map(encode),
        });
        writes.collect()
    }
}
