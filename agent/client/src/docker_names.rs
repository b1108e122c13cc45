//! The names that Weft gives to networks that only one Docker Engine uses.

/// Precedes the engine's short network id.
pub const LOCAL_PREFIX: &str = "docker-";
/// Hexadecimal digits in a short Docker id.
pub const SHORT_ID_LENGTH: usize = 12;

/// Returns whether a network's name shows that it is local to one engine.
pub fn is_engine_local(name: &str) -> bool {
    let id = name.strip_prefix(LOCAL_PREFIX).unwrap_or_default();
    id.len() == SHORT_ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}
