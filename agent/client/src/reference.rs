//! References to networks and endpoints: a full id, a unique prefix, or a name.

use std::fmt;

use serde::Deserialize;

use weft_api::control::AgentError;

/// Defines a newtype for one kind of reference, so that it cannot be confused with other strings.
macro_rules! reference {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
        pub struct $name(String);

        impl $name {
            /// Wraps the text without validating it.
            pub fn new(text: impl Into<String>) -> Self {
                Self(text.into())
            }

            /// Returns the text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

reference! {
    /// A reference to a network: its full id, a unique id prefix, or its name.
    NetworkRef
}
reference! {
    /// A reference to an endpoint: its full id, a unique id prefix, its name, or `NETWORK/NAME`.
    EndpointRef
}

impl EndpointRef {
    /// Splits `NETWORK/NAME`. The network is `None` if there is no slash.
    pub fn parts(&self) -> (Option<NetworkRef>, &str) {
        match self.0.split_once('/') {
            Some((network, name)) => (Some(NetworkRef::new(network)), name),
            None => (None, &self.0),
        }
    }
}

/// Finds the candidate that `wanted` refers to. `describe` returns a candidate's id and name.
///
/// A full id takes precedence over a name, and a name over an id prefix. A network called `ab`
/// therefore stays addressable even if ids begin with `ab`.
///
/// # Errors
/// Not found if no candidate matches; a conflict if several do. `subject` is the singular noun for
/// the message ("network").
pub fn resolve<T>(
    subject: &str,
    wanted: &str,
    candidates: impl IntoIterator<Item = T>,
    describe: impl Fn(&T) -> (String, String),
) -> Result<T, AgentError> {
    let mut named = Vec::new();
    let mut prefixed = Vec::new();
    for candidate in candidates {
        let (id, name) = describe(&candidate);
        if id == wanted {
            return Ok(candidate);
        }
        if name == wanted {
            named.push(candidate);
        } else if !wanted.is_empty() && id.starts_with(wanted) {
            prefixed.push(candidate);
        }
    }
    for mut found in [named, prefixed] {
        let count = found.len();
        if let Some(one) = found.pop() {
            if count == 1 {
                return Ok(one);
            }
            let ids: Vec<String> = found
                .iter()
                .chain([&one])
                .take(3)
                .map(|each| format!("`{}`", describe(each).0))
                .collect();
            return Err(AgentError::conflict(format!(
                "`{wanted}` matches {count} {subject}s, including {}",
                ids.join(", ")
            ))
            .with_hint(format!("use the full id of the {subject}")));
        }
    }
    Err(AgentError::not_found(format!("{subject} `{wanted}` does not exist"))
        .with_hint(format!("`weft {subject} ls` lists the {subject}s this node knows")))
}

#[cfg(test)]
mod tests {
    use weft_api::control::ErrorKind;

    use super::*;

    fn find(wanted: &str) -> Result<&'static str, ErrorKind> {
        let all = [("abc1", "web"), ("abc2", "db"), ("def3", "abc1"), ("fff4", "web")];
        resolve("network", wanted, all, |(id, name)| ((*id).to_owned(), (*name).to_owned()))
            .map(|(id, _)| id)
            .map_err(|error| error.kind())
    }

    #[test]
    fn precedence_is_full_id_then_name_then_prefix() {
        assert_eq!(find("abc1"), Ok("abc1"));
        assert_eq!(find("db"), Ok("abc2"));
        assert_eq!(find("de"), Ok("def3"));
    }

    #[test]
    fn several_matches_conflict_and_no_match_is_not_found() {
        assert_eq!(find("abc"), Err(ErrorKind::Conflict));
        assert_eq!(find("web"), Err(ErrorKind::Conflict));
        assert_eq!(find("x"), Err(ErrorKind::NotFound));
        assert_eq!(find(""), Err(ErrorKind::NotFound));
    }

    #[test]
    fn an_endpoint_may_be_named_with_its_network() {
        let endpoint = EndpointRef::new("blue/web");
        assert_eq!(endpoint.parts(), (Some(NetworkRef::new("blue")), "web"));
        assert_eq!(EndpointRef::new("web").parts(), (None, "web"));
    }
}
