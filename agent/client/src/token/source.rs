//! Reads and writes tokens. A token comes from a file or standard input, never the command line.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::failure::Failure;
use crate::text;
use crate::token::{Credential, Token, TokenError, may_be_token};

/// Maximum number of bytes read from a token source.
const SOURCE_BYTES_MAX: u64 = 4096;
/// The mode a token file should have.
const FILE_MODE: u32 = 0o600;

/// Where a token comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenSource {
    /// A file.
    File(PathBuf),
    /// Standard input.
    Stdin,
}

impl TokenSource {
    /// Interprets the value of `--token-file`. `-` or no value means standard input.
    pub fn given(path: Option<PathBuf>) -> Self {
        match path {
            Some(path) if path.as_os_str() != "-" => Self::File(path),
            Some(_) | None => Self::Stdin,
        }
    }
}

/// Reads a token. Also returns a warning if other users can access the token file.
///
/// # Errors
/// The source cannot be read or holds no valid token. The message never includes its content.
pub fn read_token(source: &TokenSource) -> Result<(Token, Option<String>), Failure> {
    read(source, |text| {
        text.parse()
            .map_err(|error: TokenError| Failure::failed(error.to_string()).with_hint(error.hint()))
    })
}

/// Like [`read_token`], but also accepts an invitation.
pub fn read_credential(source: &TokenSource) -> Result<(Credential, Option<String>), Failure> {
    read(source, str::parse)
}

fn read<T>(
    source: &TokenSource,
    parse: impl FnOnce(&str) -> Result<T, Failure>,
) -> Result<(T, Option<String>), Failure> {
    let (bytes, name, warning) = match source {
        TokenSource::File(path) if may_be_token(path.as_os_str()) => {
            let error = "the token file's name is an invitation or a token, instead of a path";
            return Err(Failure::usage(error).with_hint(
                "pass the secret in a file or on standard input; other users may have seen it",
            ));
        }
        TokenSource::File(path) => {
            let name = format!("`{}`", path.display());
            let failed = |error: io::Error| {
                Failure::failed(format!("cannot read token file {name}: {error}"))
                    .with_hint("write it with `weft invite -o FILE` on a member of the cluster")
            };
            let file = File::open(path).map_err(failed)?;
            let mode = file.metadata().map_err(failed)?.mode();
            (read_bytes(file).map_err(failed)?, name, mode_warning(path, mode))
        }
        TokenSource::Stdin => {
            let failed = |error| Failure::failed(format!("cannot read standard input: {error}"));
            (read_bytes(io::stdin().lock()).map_err(failed)?, "standard input".to_owned(), None)
        }
    };
    let text = text::decode(&bytes).map_err(|error| {
        Failure::failed(format!("no valid token in {name}: {error}"))
            .with_hint("write it with `weft invite -o FILE` on a member of the cluster")
    })?;
    let token = parse(&text.text).map_err(|error| {
        Failure::failed(format!("no valid token in {name}: {error}"))
            .with_hint(error.hint().unwrap_or_default())
    })?;
    Ok((token, warning))
}

fn read_bytes(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(SOURCE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn mode_warning(path: &Path, mode: u32) -> Option<String> {
    (mode & 0o077 != 0).then(|| {
        format!(
            "the token file `{}` has mode {:04o}: other users of this host can read it\n\
             hint: chmod 600 {}",
            path.display(),
            mode & 0o7777,
            path.display()
        )
    })
}

/// Writes a token to a file with mode 0600, replacing any previous content.
///
/// # Errors
/// When the file cannot be written.
pub fn write_token(path: &Path, text: &str) -> Result<(), Failure> {
    let write = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(FILE_MODE)
            .open(path)?;
        // Opening keeps an existing file's mode, so restrict the mode before writing the secret.
        file.set_permissions(Permissions::from_mode(FILE_MODE))?;
        file.write_all(text.as_bytes())?;
        file.write_all(b"\n")?;
        file.sync_all()
    };
    write().map_err(|error| {
        let is_absent = error.kind() == std::io::ErrorKind::NotFound;
        let path = path.display();
        let failure = Failure::failed(format!("cannot write token file `{path}`: {error}"));
        let hint = "its directory does not exist: create it first";
        if is_absent { failure.with_hint(hint) } else { failure }
    })
}

#[cfg(test)]
mod tests {
    use weft_api::ClusterId;

    use super::*;

    #[test]
    fn a_written_token_is_read_back_and_only_its_owner_may_read_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        std::fs::write(&path, "something older and longer than a token".repeat(9)).unwrap();
        let token = Token { cluster: ClusterId::from_bytes([1; 16]), key: [2; 32] };

        write_token(&path, &token.to_text()).unwrap();

        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(read_token(&TokenSource::File(path)).unwrap(), (token, None));
    }

    #[test]
    fn a_token_is_read_in_each_encoding_that_an_editor_saves() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let token = Token { cluster: ClusterId::from_bytes([1; 16]), key: [2; 32] };
        let marked = format!("\u{feff}{}\r\n", token.to_text());
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [marked.clone().into_bytes(), utf16] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(read_token(&TokenSource::File(path.clone())).unwrap().0, token);
        }
    }

    #[test]
    fn readable_token_file_causes_a_warning() {
        assert!(mode_warning(Path::new("t"), 0o100_644).unwrap().contains("0644"));
        assert_eq!(mode_warning(Path::new("t"), 0o100_600), None);
    }

    #[test]
    fn invalid_file_content_is_not_shown() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        for held in [&b"swordfish"[..], b"swordfish\xfc", b"swordfish\0"] {
            std::fs::write(&path, held).unwrap();
            let failure = read_token(&TokenSource::File(path.clone())).unwrap_err();
            assert!(!failure.report().contains("sword"), "{failure}");
            assert!(failure.hint().is_some());
        }
    }

    #[test]
    fn a_dash_and_nothing_mean_standard_input() {
        assert_eq!(TokenSource::given(None), TokenSource::Stdin);
        assert_eq!(TokenSource::given(Some("-".into())), TokenSource::Stdin);
        assert_eq!(TokenSource::given(Some("t".into())), TokenSource::File("t".into()));
    }
}
