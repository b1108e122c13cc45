//! Reports labels without effect: in `weft doctor` while they exist, and once as an event.

use std::fmt;
use std::time::{Duration, Instant};

use weft_agent_client::views::{Condition, Finding, Severity};
use weft_api::control::{AgentError, ErrorKind};
use weft_collections::SortedMap;

use super::syntax::Labels;

/// A problem that returns within this time, as that of a restarting container, gets no new event.
const MEMORY: Duration = Duration::from_secs(120);
const LABEL_CHARS_MAX: usize = 120;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Syntax,
    /// The container has no suitable network.
    Placement,
    /// Another service, a program or a command prevents the setting.
    Conflict,
    /// Another container's label has precedence, or a node does not respond.
    Pending,
    /// A one-off container has its service's labels. This is no mistake, so it causes no warning.
    Inherited,
}

impl Cause {
    /// For how long the problem can occur in a correct deployment, and is therefore not reported.
    const fn delay(self) -> Duration {
        Duration::from_secs(match self {
            Self::Syntax | Self::Inherited => 0,
            Self::Placement => 5,
            Self::Conflict => 10,
            Self::Pending => 30,
        })
    }
}

/// The reason why a label has no effect.
#[derive(Debug, Clone)]
pub(super) struct Problem {
    pub(super) key: String,
    pub(super) cause: Cause,
    reason: String,
    hint: Option<String>,
}

impl Problem {
    pub(super) fn new(key: &str, cause: Cause, reason: impl Into<String>) -> Self {
        Self { key: key.to_owned(), cause, reason: reason.into(), hint: None }
    }

    pub(super) fn of_error(key: &str, cause: Cause, error: AgentError) -> Self {
        let is_temporary = matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Unavailable);
        let cause = if is_temporary { Cause::Pending } else { cause };
        Self { hint: error.hint, ..Self::new(key, cause, error.message) }
    }
}

/// The type of an object with labels.
#[derive(Debug, Clone, Copy)]
pub(super) enum Noun {
    Container,
    Service,
    Network,
}

impl Noun {
    const fn unusable_label(self, name: &str) -> Condition<'_> {
        match self {
            Self::Container => Condition::ContainerLabelUnusable(name),
            Self::Service => Condition::ServiceLabelUnusable(name),
            Self::Network => Condition::NetworkLabelUnusable(name),
        }
    }
}

impl fmt::Display for Noun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Container => "container",
            Self::Service => "service",
            Self::Network => "network",
        })
    }
}

/// A container, Swarm service or network that has labels.
#[derive(Debug, Clone)]
pub(super) struct Subject {
    pub(super) noun: Noun,
    pub(super) name: String,
    /// The network under which `weft events` lists the problems.
    pub(super) network: Option<String>,
    pub(super) labels: Labels,
    pub(super) problems: Vec<Problem>,
}

/// A subject's name, and `KEY=VALUE`.
type Key = (String, String);

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// When each current problem began.
    since: SortedMap<Key, Instant>,
    /// The problems that have an event, each with the time from which it may have ended.
    recorded: SortedMap<Key, Option<Instant>>,
}

/// The result of a round.
#[derive(Debug)]
pub struct Report {
    /// The checks for `weft doctor`, which replace the earlier ones.
    pub checks: Vec<Finding>,
    /// The new events: severity, network, subject and text.
    pub events: Vec<(Severity, Option<String>, String, String)>,
    /// When to run the next round if nothing changes.
    pub deadline: Option<Instant>,
}

impl Reports {
    /// Replaces the current problems.
    pub(super) fn update(
        &mut self,
        subjects: &[Subject],
        mut due: Vec<Instant>,
        now: Instant,
    ) -> Report {
        let before = std::mem::take(&mut self.since);
        self.recorded.retain(|_, at| now < *at.get_or_insert(now) + MEMORY);
        let (mut checks, mut events) = (SortedMap::new(), Vec::new());
        for Subject { noun, name, network, labels, problems } in subjects {
            for Problem { key, cause, reason, hint } in problems {
                let Some(value) = labels.get(key) else { continue };
                let label = shorten(&format!("{key}={value}"), LABEL_CHARS_MAX);
                let reason = shorten(reason, 4 * LABEL_CHARS_MAX);
                let unusable = format!("has an unusable label `{label}`");
                let text = format!("{unusable}: {reason}");
                let key = (name.clone(), label);
                let since = before.get(&key).copied().unwrap_or(now);
                self.since.insert(key.clone(), since);
                if now < since + cause.delay() {
                    due.push(since + cause.delay());
                    continue;
                }
                let is_new = self.recorded.insert(key.clone(), None).is_none();
                if *cause == Cause::Inherited {
                    if is_new {
                        let text = format!("has an ignored label `{}`: {reason}", key.1);
                        events.push((Severity::Info, None, name.clone(), text));
                    }
                    continue;
                }
                if is_new {
                    tracing::warn!("{noun} `{name}` {text}");
                    events.push((Severity::Warning, network.clone(), name.clone(), text.clone()));
                }
                let hint = hint.as_deref().unwrap_or("correct or remove the label, and redeploy");
                let summary = format!("{noun} `{name}` {unusable}");
                let finding = Finding::warn(noun.unusable_label(name), summary, hint);
                checks.insert(key, finding.because(&reason));
            }
        }
        Report { checks: checks.into_values().collect(), events, deadline: due.into_iter().min() }
    }
}

/// Returns the start of a text, without control characters.
fn shorten(text: &str, chars_max: usize) -> String {
    text.chars().take(chars_max).map(|one| if one.is_control() { ' ' } else { one }).collect()
}
