//! Tolerant parsing of user-written files and values.
//!
//! Every file that an operator writes for Weft (token, configuration, CNI configuration) is decoded
//! here, so all of them support the same encodings.

mod address;
mod duration;
mod encoding;
mod nearest;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

pub use address::{
    address, is_interface_name, listen_address, names_interface, network, refuse_mapped, split_port,
};
pub use duration::{duration, duration_in};
pub use encoding::{Decoded, EncodingError, Form, decode};
pub use nearest::{closest, nearest};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// Why a file cannot be read as text.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is not text.
    #[error(transparent)]
    Encoding(#[from] EncodingError),
}

/// Reads the text of a file of at most 1 MiB.
pub fn read(path: &Path) -> Result<Decoded, ReadError> {
    // Devices and pipes report no size, so the read itself is limited.
    let mut bytes = Vec::new();
    let length = File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if length as u64 > FILE_BYTES_MAX {
        let reason = "it is larger than the limit of 1 MiB";
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason).into());
    }
    Ok(decode(&bytes)?)
}

/// Strips surrounding whitespace and one pair of quotes, which `docker run --env-file` keeps.
pub fn bare(text: &str) -> &str {
    let text = text.trim();
    let pairs = [('"', '"'), ('\'', '\''), ('\u{201c}', '\u{201d}'), ('\u{2018}', '\u{2019}')];
    let inner =
        pairs.iter().find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close));
    inner.map_or(text, str::trim)
}

/// Formats a comma-separated list.
pub fn listed<T: ToString>(all: impl IntoIterator<Item = T>) -> String {
    all.into_iter().map(|one| one.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surrounding_quotes_and_spaces_are_stripped() {
        for text in ["7951", " 7951\r", "\"7951\"", " '7951' ", "\u{201c}7951\u{201d}"] {
            assert_eq!(bare(text), "7951");
        }
        assert_eq!(bare("\""), "\"");
        assert_eq!(bare("\"a"), "\"a");
    }
}
