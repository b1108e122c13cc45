//! Decodes the text of a file.

use encoding_rs::{Encoding, UTF_8};

/// A file's encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// UTF-8 without a byte order mark, which every program can read.
    Plain,
    /// UTF-8 with a byte order mark.
    Marked,
    /// UTF-16 with a byte order mark.
    Utf16,
}

/// The text of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded {
    /// The text, without a byte order mark, and with `\n` at the end of each line.
    pub text: String,
    /// The file's encoding.
    pub form: Form,
}

/// A file's bytes are not text. The message does not quote the file, which may hold a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not {encoding} text: save the file as UTF-8")]
pub struct EncodingError {
    /// The line number, starting at 1.
    line: usize,
    encoding: &'static str,
}

/// Decodes UTF-8, or the encoding that a byte order mark declares.
///
/// # Errors
/// The bytes are malformed in that encoding, or contain a NUL character.
pub fn decode(bytes: &[u8]) -> Result<Decoded, EncodingError> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let is_invalid = |c| c == '\0' || (is_malformed && c == char::REPLACEMENT_CHARACTER);
    if let Some((before, _)) = text.split_once(is_invalid) {
        return Err(EncodingError { line: before.split('\n').count(), encoding: encoding.name() });
    }
    let form = match Encoding::for_bom(bytes) {
        None => Form::Plain,
        Some(_) if encoding == UTF_8 => Form::Marked,
        Some(_) => Form::Utf16,
    };
    Ok(Decoded { text, form })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_encodings_decode_to_the_same_text() {
        let text = "name = \"Zürich\"\n# 😀 \u{fffd}\n";
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let rows = [
            (text.as_bytes().to_vec(), Form::Plain),
            (text.replace('\n', "\r\n").into_bytes(), Form::Plain),
            (text.replace('\n', "\r").into_bytes(), Form::Plain),
            (marked.as_bytes().to_vec(), Form::Marked),
            (utf16(&marked, u16::to_le_bytes), Form::Utf16),
            (utf16(&marked, u16::to_be_bytes), Form::Utf16),
        ];
        for (bytes, form) in rows {
            assert_eq!(decode(&bytes), Ok(Decoded { text: text.to_owned(), form }), "{bytes:?}");
        }
    }

    #[test]
    fn an_error_names_the_line_and_the_encoding() {
        for (bytes, line, encoding) in [
            (&b"port = 1\n# f\xfcr Z\xfcrich\n"[..], 2, "UTF-8"),
            (b"port = 1\r# f\xfcr\r", 2, "UTF-8"),
            (b"\x7fELF\x02\x01\x01\0\0", 1, "UTF-8"),
            (&utf16("port = 1\n", u16::to_le_bytes), 1, "UTF-8"),
            (b"\xff\xfea\0\n\0b", 2, "UTF-16LE"),
            (b"\xfe\xff\xd8\0\0a", 1, "UTF-16BE"),
        ] {
            assert_eq!(decode(bytes), Err(EncodingError { line, encoding }), "{bytes:?}");
        }
    }
}
