//! Keeps a label's new ports closed on a host whose own programs may be about to start (ADR 73).
//!
//! While a host or its engine is down, no check shows that its proxy needs a port. Docker does not
//! repeat a start that fails, so the label must not open that port first.

use std::time::Duration;

use tokio::time::Instant;
use weft_api::access::PortMapping;
use weft_collections::SortedSet;

/// The longest wait after the agent has started, or after the engine has stopped.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The wait after the engine's API responds. The agent may still have to start its containers.
const WAIT_AFTER_ENGINE: Duration = Duration::from_secs(15);

/// Decides which ports of labels may open on this host.
#[derive(Debug, Default, Clone)]
pub(crate) struct NewPorts {
    wait: Option<Wait>,
    /// `None` until the agent has seen an engine run. The host may have none.
    engine_runs: Option<bool>,
}

#[derive(Debug, Clone)]
struct Wait {
    end: Instant,
    /// The port numbers that open without waiting, each with whether it is a UDP port.
    exempt: SortedSet<(u16, bool)>,
    withheld: SortedSet<(u16, bool)>,
}

const fn key(port: &PortMapping) -> (u16, bool) {
    (port.port, port.is_udp)
}

impl NewPorts {
    /// Starts a wait for all ports but those that were `open` before.
    pub(super) fn begin_wait(&mut self, open: &[PortMapping], now: Instant) {
        let (exempt, withheld) = (open.iter().map(key).collect(), SortedSet::new());
        self.wait = Some(Wait { end: now + WAIT_MAX, exempt, withheld });
    }

    /// Records the engine's state. `open` lists the ports that are open on this host.
    pub(super) fn update(
        &mut self,
        engine_runs: bool,
        open: &dyn Fn() -> Vec<PortMapping>,
        now: Instant,
    ) {
        self.wait.take_if(|wait| wait.end <= now);
        if engine_runs == self.engine_runs.unwrap_or(false) {
            return;
        }
        self.engine_runs = Some(engine_runs);
        match &mut self.wait {
            Some(wait) if engine_runs => wait.end = wait.end.min(now + WAIT_AFTER_ENGINE),
            None if !engine_runs => self.begin_wait(&open(), now),
            Some(_) | None => {}
        }
    }

    /// Records that this host has found ports to be free. That proves nothing after its engine has
    /// stopped.
    pub(super) fn handle_check(&mut self, ports: &[PortMapping], engine_runs: bool) {
        let is_valid = engine_runs || self.engine_runs.is_none();
        if let Some(wait) = self.wait.as_mut().filter(|_| is_valid) {
            wait.exempt.extend(ports.iter().map(key));
            wait.withheld.retain(|port| !wait.exempt.contains(port));
        }
    }

    /// Returns whether a label's port may open, and records it otherwise.
    pub(super) fn admit(&mut self, port: &PortMapping) -> bool {
        let wait = self.wait.as_mut().filter(|wait| !wait.exempt.contains(&key(port)));
        wait.map(|wait| wait.withheld.insert(key(port))).is_none()
    }

    /// Returns whether [`Self::admit`] keeps a port closed.
    pub(crate) fn is_withheld(&self, port: &PortMapping) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.withheld.contains(&key(port)))
    }

    /// Returns when the current wait ends.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.wait.as_ref().map(|wait| wait.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports<const N: usize>(texts: [&str; N]) -> [PortMapping; N] {
        texts.map(|text| text.parse().expect("a port"))
    }

    #[test]
    fn a_port_from_the_downtime_waits_until_the_engine_has_started_its_containers() {
        let ([old, new], start) = (ports(["443:443", "80:80"]), Instant::now());
        let mut state = NewPorts::default();
        state.begin_wait(&[old], start);
        state.update(false, &Vec::new, start);
        assert_eq!([old, new].map(|port| state.admit(&port)), [true, false]);

        state.update(true, &Vec::new, start);
        assert!(!state.admit(&new));
        state.update(true, &Vec::new, start + WAIT_AFTER_ENGINE);
        assert!(state.admit(&new));
    }

    #[test]
    fn a_check_does_not_end_the_wait_while_the_engine_is_stopped() {
        let ([old, new], start) = (ports(["443:443", "80:80"]), Instant::now());
        let mut state = NewPorts::default();
        state.update(true, &Vec::new, start);
        assert!(state.admit(&new));

        state.update(false, &|| vec![old], start);
        state.handle_check(&[new], false);
        assert_eq!([old, new].map(|port| state.admit(&port)), [true, false]);
        assert!(state.is_withheld(&new));
        state.handle_check(&[new], true);
        assert!(state.admit(&new) && !state.is_withheld(&new));
    }

    #[test]
    fn a_check_ends_the_wait_on_a_host_without_an_engine() {
        let ([new], start) = (ports(["80:80"]), Instant::now());
        let mut state = NewPorts::default();
        state.begin_wait(&[], start);
        state.update(false, &Vec::new, start);
        state.handle_check(&[new], false);
        assert!(state.admit(&new));
    }

    #[test]
    fn an_engine_that_stays_down_delays_a_port_only_for_a_minute() {
        let ([new], start) = (ports(["80:80"]), Instant::now());
        let mut state = NewPorts::default();
        state.begin_wait(&[], start);
        state.update(false, &Vec::new, start + WAIT_MAX / 2);
        assert!(!state.admit(&new));
        state.update(false, &Vec::new, start + WAIT_MAX);
        assert!(state.admit(&new));
    }
}
