//! Bytes of a file as text, by what the file itself marks.

/// How a text was saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// As UTF-8 without a mark, as every program reads it.
    Plain,
    /// As UTF-8 behind a byte order mark.
    Marked,
    /// As UTF-16.
    Utf16,
}

/// The text of a file. Its lines end in `\n`, however they were saved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded {
    /// The text, without a mark.
    pub text: String,
    /// How it was saved.
    pub form: Form,
}

/// Says why bytes are no text. Both cases were made by whoever saved the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// An older encoding, which a file does not name.
    #[error("line {line} has `{word}` in Latin-1 or another old encoding: save the file as UTF-8")]
    Old {
        /// The line, from 1.
        line: usize,
        /// The word as Latin-1 has it.
        word: String,
    },
    /// No text at all.
    #[error("line {line} has bytes that no text has: the file is damaged, or is another one")]
    Binary {
        /// The line, from 1.
        line: usize,
    },
}

impl EncodingError {
    /// Returns the line, from 1.
    pub(crate) const fn line(&self) -> usize {
        match self {
            Self::Old { line, .. } | Self::Binary { line } => *line,
        }
    }
}

/// Characters of a word that is shown, at most.
const WORD_MAX: usize = 40;

/// Makes text of the bytes of a file.
///
/// A byte order mark counts; without one, a text that begins with half an ASCII character in
/// UTF-16 is UTF-16, and any other is UTF-8. An older encoding cannot be told from another one, so
/// it is refused.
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

/// Takes off the fence that a block of a page or a chat was copied with. Its lines stay, empty, so
/// that the others keep their numbers.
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
    // What Latin-1 has no character for is one of Windows' own, mostly a typographic quote.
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

/// The line that comes after these bytes, from 1.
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
    fn a_text_is_the_same_however_it_was_saved() {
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
    fn a_fence_is_no_part_of_a_block_that_was_copied_with_it() {
        let text = |bytes: &[u8]| decode(bytes).map(|decoded| decoded.text);
        assert_eq!(text(b"```toml\r\nport = 1\r\n```\r\n").as_deref(), Ok("\nport = 1\n"));
        assert_eq!(text(b"```\nport = 1\n").as_deref(), Ok("```\nport = 1\n"));
    }

    #[test]
    fn an_old_encoding_is_named_with_line_and_word() {
        let word = |word: &str| Err(EncodingError::Old { line: 2, word: word.to_owned() });
        assert_eq!(decode(b"port = 1\n# f\xfcr Z\xfcrich\n"), word("für"));
        assert_eq!(decode(b"\nname = \x93a\x94\n"), word("\u{fffd}a"));
        assert_eq!(decode(b"\n\xe4"), word("ä"));
    }

    #[test]
    fn what_is_no_text_is_refused() {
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
