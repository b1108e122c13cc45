//! The join token: the secret that a node needs to join a cluster.
//!
//! Format: `weft1-`, followed by lower-case base32 (RFC 4648, section 6, without padding) of the
//! version (1 byte, 1), the cluster id (16), the cluster key (32), and a checksum. The checksum is
//! the first four bytes of the XXH3 digest of the other fields, and detects truncation and typos.

mod invitation;
mod source;

use std::ffi::OsStr;
use std::fmt;
use std::str::FromStr;

use weft_api::ClusterId;
use xxhash_rust::xxh3::xxh3_64;

use crate::text;

pub use invitation::{Credential, Invitation, InvitationId};
pub use source::{TokenSource, read_credential, read_token, write_token};

const PREFIX: &str = "weft";
const VERSION: u8 = 1;
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
/// Maximum length of a hostname label (RFC 1123).
const HOST_NAME_MAX: usize = 63;
const CHECKED_BYTES: usize = 1 + 16 + 32;
const BYTES: usize = CHECKED_BYTES + 4;
/// The number of base32 digits that encode [`BYTES`] bytes, at five bits per digit, rounded up.
const DIGITS: usize = (BYTES * 8).div_ceil(5);

/// The secret that a node needs to join a cluster. It prints as `Token(..)`; only
/// [`Token::to_text`] reveals it.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The cluster's key.
    pub key: [u8; 32],
}

/// Why a text is not a valid token. The error never includes the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text is empty.
    #[error("the join token is empty")]
    Empty,
    /// The text lacks the token prefix.
    #[error("this is not a join token: it does not begin with `weft1-`")]
    NotAToken,
    /// The token is from a later version of Weft.
    #[error("the join token has version `{0}`, but this Weft only supports version 1")]
    Version(String),
    /// The token is too short or too long.
    #[error("the join token has {0} digits after `weft1-` where it should have {DIGITS}")]
    Length(usize),
    /// The token has an invalid character at this position.
    #[error("digit {0} of the join token is not one of `a` to `z` and `2` to `7`")]
    Digit(usize),
    /// The checksum does not match.
    #[error("the join token is damaged: its checksum does not match")]
    Checksum,
}

impl TokenError {
    /// Returns a suggested fix.
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Version(_) => "upgrade this node to the version that the cluster runs",
            Self::Empty | Self::NotAToken | Self::Length(_) | Self::Digit(_) | Self::Checksum => {
                "run `weft invite -o FILE` on a member of the cluster"
            }
        }
    }
}

impl Token {
    /// Returns the token's text. Keep it secret: it grants access to the cluster.
    pub fn to_text(&self) -> String {
        let mut bytes = Vec::with_capacity(BYTES);
        bytes.push(VERSION);
        bytes.extend_from_slice(self.cluster.as_bytes());
        bytes.extend_from_slice(&self.key);
        let checksum = checksum(&bytes);
        bytes.extend_from_slice(&checksum);
        format!("{PREFIX}{VERSION}-{}", encode(&bytes))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

impl FromStr for Token {
    type Err = TokenError;

    /// Parses a token. Whitespace, quotes and invisible characters are ignored anywhere, because
    /// terminals and mail programs wrap long lines, and editors and shells add quotes.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = normalise(text);
        if text.is_empty() {
            return Err(TokenError::Empty);
        }
        let (version, digits) = text
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split_once('-'))
            .ok_or(TokenError::NotAToken)?;
        let is_number = |text: &str| {
            (1..=4).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit())
        };
        if !is_number(version) {
            return Err(TokenError::NotAToken);
        }
        if version != "1" {
            return Err(TokenError::Version(version.to_owned()));
        }
        let count = digits.chars().count();
        if count != DIGITS {
            return Err(TokenError::Length(count));
        }
        let bytes = decode(digits)?;
        let (checked, rest) = bytes.split_at(CHECKED_BYTES);
        if rest != checksum(checked) {
            return Err(TokenError::Checksum);
        }
        let (version, rest) = checked.split_at(1);
        if version != [VERSION] {
            return Err(TokenError::Version(version[0].to_string()));
        }
        let (cluster, key) = rest.split_at(16);
        match (cluster.try_into(), key.try_into()) {
            (Ok(cluster), Ok(key)) => Ok(Self { cluster: ClusterId::from_bytes(cluster), key }),
            (Err(_), _) | (_, Err(_)) => Err(TokenError::Length(count)),
        }
    }
}

/// Returns whether a command-line argument looks like a whole or truncated token. The prefix alone
/// is not enough, because a host may be called `weft1-a`, so the argument must also be longer than
/// a hostname can be.
pub fn may_be_token(word: &OsStr) -> bool {
    let word = word.to_string_lossy();
    let word = text::bare(&word);
    word.len() > HOST_NAME_MAX && has_prefix(word)
}

/// Removes comments, which run from `#` to the end of the line, paste artefacts, and the lines
/// before the secret, such as a login banner.
fn normalise(text: &str) -> String {
    let lines = Vec::from_iter(text.lines().filter_map(|line| line.split('#').next()));
    let bare = |text: &str| text.replace(is_paste_artefact, "");
    if let Some(token) = token_from_json(&lines.concat()) {
        return bare(&token);
    }
    let lines = Vec::from_iter(lines.into_iter().map(bare));
    // A banner can start with a host name such as `weft1-a`, but has punctuation or spaces too.
    let is_one_word =
        |line: &str| line.split_once('-').is_some_and(|it| it.1.chars().all(char::is_alphanumeric));
    let first = lines.iter().position(|line| has_prefix(line) && is_one_word(line));
    lines[first.unwrap_or_default()..].concat()
}

/// Returns whether a text begins like a token or an invitation.
fn has_prefix(text: &str) -> bool {
    text.starts_with(&format!("{PREFIX}{VERSION}-"))
        || invitation::PREFIXES.iter().any(|prefix| text.starts_with(prefix))
}

/// Extracts the token from the output of `weft token --json` or `weft invite --json`.
fn token_from_json(text: &str) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Answer {
        token: String,
    }

    let answer: Answer = serde_json::from_str(text).ok()?;
    Some(answer.token)
}

/// Returns whether a character is an artefact of copying and pasting.
fn is_paste_artefact(character: char) -> bool {
    let is_quote = ">\"'`\u{2018}\u{2019}\u{201c}\u{201d}\u{ab}\u{bb}".contains(character);
    // Soft hyphen, zero-width characters, directional marks, byte order mark.
    let is_invisible =
        matches!(character, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}');
    character.is_whitespace() || is_quote || is_invisible
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    let [a, b, c, d, ..] = xxh3_64(bytes).to_be_bytes();
    [a, b, c, d]
}

fn encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(DIGITS);
    let (mut pool, mut bits) = (0_u32, 0_u32);
    for byte in bytes {
        pool = pool << 8 | u32::from(*byte);
        bits += 8;
        while bits >= 5 {
            bits -= 5;
            text.push(digit(pool >> bits));
        }
        pool &= (1 << bits) - 1;
    }
    if bits > 0 {
        text.push(digit(pool << (5 - bits)));
    }
    text
}

fn digit(value: u32) -> char {
    char::from(ALPHABET[(value & 31) as usize])
}

/// Decodes base32 digits in upper or lower case.
fn decode(digits: &str) -> Result<Vec<u8>, TokenError> {
    let mut bytes = Vec::with_capacity(BYTES);
    let (mut pool, mut bits) = (0_u32, 0_u32);
    for (index, character) in digits.chars().enumerate() {
        let value = match character.to_ascii_lowercase() {
            letter @ 'a'..='z' => u32::from(letter) - u32::from('a'),
            number @ '2'..='7' => u32::from(number) - u32::from('2') + 26,
            _ => return Err(TokenError::Digit(index + 1)),
        };
        pool = pool << 5 | value;
        bits += 5;
        if bits >= 8 {
            bits -= 8;
            bytes.push((pool >> bits).to_le_bytes()[0]);
            pool &= (1 << bits) - 1;
        }
    }
    // The remaining bits are padding. They must be zero, so that each token has one encoding.
    if pool != 0 {
        return Err(TokenError::Checksum);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> Token {
        Token { cluster: ClusterId::from_bytes([7; 16]), key: [9; 32] }
    }

    #[test]
    fn the_text_of_a_token_never_changes() {
        assert_eq!(
            token().to_text(),
            "weft1-aedqobyha4dqobyha4dqobyha4dqscijbeeqscijbeeqscijbeeqscijbeeqscijbeeqscijbeeqscjnd6izu"
        );
    }

    #[test]
    fn token_is_distinguished_from_a_hostname() {
        let text = token().to_text();
        assert!(may_be_token(text.as_ref()) && may_be_token(text[..70].as_ref()));
        assert!(!may_be_token("weft1-a".as_ref()));
    }

    #[test]
    fn a_token_does_not_print() {
        assert_eq!(format!("{:?}", token()), "Token(..)");
    }

    #[test]
    fn white_space_around_and_upper_case_do_not_matter() {
        let text = token().to_text();
        let (head, digits) = text.split_at(6);
        let loud = format!("  {head}{}\n", digits.to_uppercase());
        assert_eq!(loud.parse(), Ok(token()));
    }

    #[test]
    fn paste_artefacts_are_ignored() {
        let text = token().to_text();
        let (line, rest) = text.split_at(50);
        for copied in [
            format!("\u{feff}{text}\r\n"),
            format!("\"{text}\""),
            format!("'{text}'\n"),
            format!("\u{201c}{text}\u{201d}"),
            format!("{line}\n{rest}\n"),
            format!("# from h1\n\n  # weft1-old\n{line}\n{rest} # for h2\n"),
            format!("# from h1\n{{\"token\": \"{text}\"}}"),
            format!("{line}\r\n    {rest}"),
            format!("> {line}\n> {rest}\n"),
            format!("weft1-a: welcome!\n\nLast login: never\n{text}\n"),
            format!("{line}\u{200b}{rest}\u{a0}"),
            format!("{{\n  \"token\": \"{text}\",\n  \"seeds\": [\"192.0.2.1:7950\"]\n}}\n"),
        ] {
            assert_eq!(copied.parse(), Ok(token()), "{copied:?}");
        }
    }

    #[test]
    fn each_kind_of_damage_has_its_own_error() {
        let text = token().to_text();
        let mut swapped = text.clone().into_bytes();
        swapped.swap(10, 20);
        let swapped = String::from_utf8(swapped).unwrap();
        let rows = [
            ("", TokenError::Empty),
            (" \n", TokenError::Empty),
            ("hello", TokenError::NotAToken),
            ("SWMTKN-1-abc", TokenError::NotAToken),
            ("weft-abc", TokenError::NotAToken),
            ("weft2-abc", TokenError::Version("2".to_owned())),
            (&text[..40], TokenError::Length(34)),
            (&format!("{text}a"), TokenError::Length(DIGITS + 1)),
            (&text.replacen("weft1-a", "weft1-1", 1), TokenError::Digit(1)),
            (&text.replacen("weft1-a", "weft1-é", 1), TokenError::Digit(1)),
            (&swapped, TokenError::Checksum),
        ];
        for (text, error) in rows {
            assert_eq!(text.parse::<Token>(), Err(error), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_token_round_trips(cluster: [u8; 16], key: [u8; 32]) {
            let token = Token { cluster: ClusterId::from_bytes(cluster), key };
            prop_assert_eq!(token.to_text().parse::<Token>(), Ok(token));
        }

        #[test]
        fn no_text_panics_the_parser(text in ".{0,120}", digits in "[a-z2-7]{85}") {
            let _ = text.parse::<Token>();
            let _ = format!("weft1-{digits}").parse::<Token>();
        }
    }
}
