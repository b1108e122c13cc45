//! Detects a file's encoding and decodes its text.

/// A file's encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// UTF-8 without a byte order mark, which every program can read.
    Plain,
    /// UTF-8 with a byte order mark.
    Marked,
    /// UTF-16.
    Utf16,
}

/// The text of a file, with line endings normalised to `\n`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded {
    /// The text, without a byte order mark.
    pub text: String,
    /// The file's encoding.
    pub form: Form,
}

/// Why a file's bytes cannot be decoded as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// A legacy encoding, which cannot be identified from the file.
    #[error("line {line} has `{word}` in Latin-1 or another old encoding: save the file as UTF-8")]
    Old {
        /// The line number, starting at 1.
        line: usize,
        /// The offending word, decoded as Latin-1.
        word: String,
    },
    /// Binary data.
    #[error("line {line} contains binary data: the file is damaged, or is the wrong file")]
    Binary {
        /// The line number, starting at 1.
        line: usize,
    },
}

impl EncodingError {
    /// Returns the line number, starting at 1.
    pub(crate) const fn line(&self) -> usize {
        match self {
            Self::Old { line, .. } | Self::Binary { line } => *line,
        }
    }
}

/// Maximum number of characters of a word in an error.
const WORD_MAX: usize = 40;

/// Decodes the bytes of a file.
///
/// A byte order mark determines the encoding. Without one, the text is UTF-16 if it begins with an
/// ASCII character in UTF-16, and UTF-8 otherwise. Legacy encodings cannot be distinguished from
/// each other, so they are refused.
pub fn decode(bytes: &[u8]) -> Result<Decoded, EncodingError> {
    let (text, form) = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => (utf8(rest)?, Form::Marked),
        [0xff, 0xfe, rest @ ..] => (utf16(rest, u16::from_le_bytes)?, Form::Utf16),
        [0xfe, 0xff, rest @ ..] => (utf16(rest, u16::from_be_bytes)?, Form::Utf16),
        [1..=0x7f, 0, ..] => (utf16(bytes, u16::from_le_bytes)?, Form::Utf16),
        [0, 1..=0x7f, ..] => (utf16(bytes, u16::from_be_bytes)?, Form::Utf16),
        _ => (utf8(bytes)?, Form::Plain),
    };
    if let Some((before, _)) = text.split_once('\0') {
        return Err(EncodingError::Binary { line: lines(before.as_bytes()) });
    }
    Ok(Decoded { text: unfenced(text.replace("\r\n", "\n").replace('\r', "\n")), form })
}

/// Removes a Markdown code fence that was pasted with the text. The fence's lines become empty, so
/// line numbers do not change.
fn unfenced(text: String) -> String {
    let trimmed = text.trim_end();
    let inner = trimmed.strip_prefix("```").and_then(|rest| rest.strip_suffix("\n```"));
    match inner.and_then(|inner| inner.split_once('\n')) {
        Some((_, block)) => format!("\n{block}\n"),
        None => text,
    }
}

fn utf8(bytes: &[u8]) -> Result<String, EncodingError> {
    let error = match std::str::from_utf8(bytes) {
        Ok(text) => return Ok(text.to_owned()),
        Err(error) => error,
    };
    let (before, after) = bytes.split_at(error.valid_up_to());
    let line = lines(before);
    if bytes.contains(&0) {
        return Err(EncodingError::Binary { line });
    }
    let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || *byte >= 0xa0;
    let start = before.iter().rposition(|byte| !is_part(byte)).map_or(0, |at| at + 1);
    let end = after.iter().skip(1).position(|byte| !is_part(byte)).map_or(after.len(), |at| at + 1);
    let word = before[start..].iter().chain(&after[..end]).take(WORD_MAX);
    // Latin-1 has no printable characters for bytes 0x80 to 0x9f, which Windows uses for
    // typographic quotes and the like. Show them as the replacement character.
    let shown =
        |byte: &u8| if (0x80..0xa0).contains(byte) { '\u{fffd}' } else { char::from(*byte) };
    Err(EncodingError::Old { line, word: word.map(shown).collect() })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        match character {
            Ok(character) => text.push(character),
            Err(_) => return Err(EncodingError::Binary { line: lines(text.as_bytes()) }),
        }
    }
    if !rest.is_empty() {
        return Err(EncodingError::Binary { line: lines(text.as_bytes()) });
    }
    Ok(text)
}

/// Returns the line number, starting at 1, of the position that follows the bytes in `before`.
fn lines(before: &[u8]) -> usize {
    before.iter().filter(|byte| **byte == b'\n').count() + 1
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_encodings_decode_to_the_same_text() {
        let text = "name = \"Zürich\"\n# 😀\n";
        let marked = format!("\u{feff}{text}");
        let rows = [
            (text.as_bytes().to_vec(), Form::Plain),
            (text.replace('\n', "\r\n").into_bytes(), Form::Plain),
            (text.replace('\n', "\r").into_bytes(), Form::Plain),
            (marked.as_bytes().to_vec(), Form::Marked),
            (utf16(&marked, u16::to_le_bytes), Form::Utf16),
            (utf16(&marked, u16::to_be_bytes), Form::Utf16),
            (utf16(text, u16::to_le_bytes), Form::Utf16),
            (utf16(text, u16::to_be_bytes), Form::Utf16),
        ];
        for (bytes, form) in rows {
            assert_eq!(decode(&bytes), Ok(Decoded { text: text.to_owned(), form }), "{bytes:?}");
        }
    }

    #[test]
    fn pasted_code_fence_is_removed() {
        let text = |bytes: &[u8]| decode(bytes).map(|decoded| decoded.text);
        assert_eq!(text(b"```toml\r\nport = 1\r\n```\r\n").as_deref(), Ok("\nport = 1\n"));
        assert_eq!(text(b"```\nport = 1\n").as_deref(), Ok("```\nport = 1\n"));
    }

    #[test]
    fn legacy_encoding_error_names_line_and_word() {
        let word = |word: &str| Err(EncodingError::Old { line: 2, word: word.to_owned() });
        assert_eq!(decode(b"port = 1\n# f\xfcr Z\xfcrich\n"), word("für"));
        assert_eq!(decode(b"\nname = \x93a\x94\n"), word("\u{fffd}a"));
        assert_eq!(decode(b"\n\xe4"), word("ä"));
    }

    #[test]
    fn binary_data_is_refused() {
        for bytes in
            [&b"\x7fELF\x02\x01\x01\0\0"[..], b"\xff\xfea\0b", b"\xff\xfe\0\xd8a\0", b"\0\0"]
        {
            assert_eq!(decode(bytes), Err(EncodingError::Binary { line: 1 }), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_panic_the_decoder(bytes: Vec<u8>) {
            let _ = decode(&bytes);
        }
    }
}
