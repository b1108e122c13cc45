//! JSON output that matches Go's encoder.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::ser::Formatter;

/// Encodes compact JSON that is byte-identical to the output of Go's encoder, which escapes the
/// characters that are unsafe in HTML and JavaScript.
pub(super) fn to_vec(value: &impl Serialize) -> Result<Vec<u8>, serde_json::Error> {
    let mut bytes = Vec::new();
    value.serialize(&mut serde_json::Serializer::with_formatter(&mut bytes, Go))?;
    Ok(bytes)
}

struct Go;

impl Formatter for Go {
    fn write_string_fragment<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        let mut plain = fragment;
        while let Some(at) = plain.find(['<', '>', '&', '\u{2028}', '\u{2029}']) {
            let (before, rest) = plain.split_at(at);
            writer.write_all(before.as_bytes())?;
            let mut characters = rest.chars();
            let escaped = characters.next().map_or(0, u32::from);
            write!(writer, "\\u{escaped:04x}")?;
            plain = characters.as_str();
        }
        writer.write_all(plain.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn keys_and_values_are_escaped_like_go() {
        let value = json!({"a<b": ["x&y>z", "é\u{2028}\u{2029}", "\t\"\\\n\u{1}\u{7f}"]});
        let expected = concat!(
            r#"{"a\u003cb":["x\u0026y\u003ez","é\u2028\u2029","\t\"\\\n\u0001"#,
            "\u{7f}\"]}"
        );
        let bytes = to_vec(&value).unwrap();
        assert_eq!(String::from_utf8(bytes.clone()).unwrap(), expected);
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&bytes).unwrap(), value);
    }
}
