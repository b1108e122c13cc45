//! Serialisation of the cluster-wide records that each host publishes about itself, and of the
//! quorum's messages and records: bincode 2 with the standard configuration.

use bincode::config::standard;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, standard()).expect("networks and numbers encode")
}

/// Decodes a value of at most `BYTES_MAX` bytes. Trailing bytes, which later releases may add, are
/// ignored.
pub(crate) fn decode<const BYTES_MAX: usize, T: DeserializeOwned>(
    bytes: &[u8],
) -> Result<T, String> {
    decode_prefix::<BYTES_MAX, T>(bytes).map(|(value, _)| value)
}

/// Like [`decode`], and also returns the trailing bytes.
pub(crate) fn decode_prefix<const BYTES_MAX: usize, T: DeserializeOwned>(
    bytes: &[u8],
) -> Result<(T, &[u8]), String> {
    let config = standard().with_limit::<BYTES_MAX>();
    let read = bincode::serde::decode_from_slice(bytes, config);
    let (value, length) = read.map_err(|error| error.to_string())?;
    Ok((value, bytes.get(length..).unwrap_or_default()))
}
