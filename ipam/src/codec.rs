//! All serialisation in this crate: bincode 2 with the standard configuration and a size limit.

use serde::{Serialize, de::DeserializeOwned};

/// The size limit for decoding a value, in bytes. The largest expected value, the ownership of a
/// /16 that is fragmented into one interval per address, needs a tenth of this limit.
const BYTES_MAX: usize = 8 << 20;

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard())
        .expect("plain data always encodes")
}

/// Returns `None` unless the bytes are exactly one value.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let config = bincode::config::standard().with_limit::<BYTES_MAX>();
    let (value, used) = bincode::serde::decode_from_slice(bytes, config).ok()?;
    (used == bytes.len()).then_some(value)
}
