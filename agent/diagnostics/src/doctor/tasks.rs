//! Checks the agent's background tasks.

use std::time::Instant;

use weft_agent_client::views::{Condition, Finding};

use super::{RECENT, short};

/// The restarts of one background task.
#[derive(Debug, Clone)]
pub struct Restarts {
    /// The task's name.
    pub task: &'static str,
    /// The number of restarts since the agent started.
    pub count: u64,
    /// Why the task ended last.
    pub cause: String,
    /// When the task ended last.
    pub last: Instant,
}

/// Warns about a task that was restarted in the last hour.
pub fn check(Restarts { task, count, cause, last }: Restarts, now: Instant) -> Option<Finding> {
    let age = Some(now.saturating_duration_since(last)).filter(|age| *age <= RECENT)?;
    let summary = format!("task `{task}` was restarted {} ago ({count} times)", short(age));
    Some(
        Finding::warn(
            Condition::TaskRestarted(task),
            summary,
            "if this repeats, run `weft bugreport` and report a bug",
        )
        .because(&cause),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_reported_for_an_hour() {
        let last = Instant::now();
        let restarts = Restarts { task: "uplink", count: 2, cause: "no route".to_owned(), last };
        let detail = check(restarts.clone(), last + RECENT).unwrap().detail;
        assert!(detail.starts_with("task `uplink`") && detail.ends_with("(2 times): no route"));
        assert!(check(restarts, last + 2 * RECENT).is_none());
    }
}
