//! Parses foca packets, so that they can be filtered before foca processes them.

use bytes::BufMut;

use crate::membership::identity::{Identity, Record};
use crate::wire::codec::{self, CodecError};

/// A decoded foca packet: its header, and the member updates that it carries.
#[derive(Debug)]
pub(crate) struct Packet {
    pub(crate) header: foca::Header<Identity>,
    pub(crate) updates: Vec<Record>,
}

impl Packet {
    pub(crate) fn read(bytes: &[u8]) -> Result<Self, CodecError> {
        let (header, mut at) = codec::decode_prefix(bytes)?;
        let mut updates = Vec::new();
        if let Some(count) = bytes.get(at..at + 2) {
            at += 2;
            for _ in 0..u16::from_be_bytes([count[0], count[1]]) {
                let rest = bytes.get(at..).unwrap_or_default();
                let (member, used) = codec::decode_prefix::<Record>(rest)?;
                updates.push(member);
                at += used;
            }
        }
        Ok(Self { header, updates })
    }

    pub(crate) fn write(&self) -> Result<Vec<u8>, CodecError> {
        let mut bytes = codec::encode(&self.header)?;
        bytes.put_u16(u16::try_from(self.updates.len()).unwrap_or(u16::MAX));
        for update in &self.updates {
            bytes.extend(codec::encode(update)?);
        }
        Ok(bytes)
    }
}
