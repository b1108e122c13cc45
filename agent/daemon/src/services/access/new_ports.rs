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
#[derive(Debug, Default)]
pub(crate) struct NewPorts {
    wait: Option<Wait>,
    engine_runs: bool,
}

#[derive(Debug)]
struct Wait {
    end: Instant,
    /// The port numbers that open without waiting, each with whether it is a UDP port.
    exempt: SortedSet<(u16, bool)>,
}

const fn key(port: &PortMapping) -> (u16, bool) {
    (port.port, port.is_udp)
}

impl NewPorts {
    /// Starts a wait for all ports but those that were `open` before.
    pub(super) fn begin_wait(&mut self, open: &[PortMapping], now: Instant) {
        self.wait = Some(Wait { end: now + WAIT_MAX, exempt: open.iter().map(key).collect() });
    }

    /// Records the engine's state. `open` lists the ports that are open on this host.
    pub(super) fn update(
        &mut self,
        engine_runs: bool,
        open: &dyn Fn() -> Vec<PortMapping>,
        now: Instant,
    ) {
        match (std::mem::replace(&mut self.engine_runs, engine_runs), engine_runs, &mut self.wait) {
            (true, false, Some(wait)) => wait.end = now + WAIT_MAX,
            (true, false, None) => self.begin_wait(&open(), now),
            (false, true, Some(wait)) => wait.end = wait.end.min(now + WAIT_AFTER_ENGINE),
            _ => {}
        }
        self.wait.take_if(|wait| wait.end <= now);
    }

    /// Records that this host has found ports to be free. That proves nothing while its engine is
    /// down.
    pub(super) fn handle_check(&mut self, ports: &[PortMapping], engine_runs: bool) {
        if let Some(wait) = self.wait.as_mut().filter(|_| engine_runs) {
            wait.exempt.extend(ports.iter().map(key));
        }
    }

    /// Returns whether a label's port must stay closed.
    pub(super) fn is_waiting(&self, port: &PortMapping) -> bool {
        self.wait.as_ref().is_some_and(|wait| !wait.exempt.contains(&key(port)))
    }

    /// Returns whether any port may have to stay closed.
    pub(super) const fn has_wait(&self) -> bool {
        self.wait.is_some()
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
        assert_eq!([old, new].map(|port| state.is_waiting(&port)), [false, true]);

        state.update(true, &Vec::new, start);
        assert!(state.is_waiting(&new));
        state.update(true, &Vec::new, start + WAIT_AFTER_ENGINE);
        assert!(!state.is_waiting(&new));
    }

    #[test]
    fn a_check_ends_the_wait_only_while_the_engine_runs() {
        let ([old, new], start) = (ports(["443:443", "80:80"]), Instant::now());
        let mut state = NewPorts::default();
        state.update(true, &Vec::new, start);
        assert!(!state.is_waiting(&new));

        state.update(false, &|| vec![old], start);
        state.handle_check(&[new], false);
        assert_eq!([old, new].map(|port| state.is_waiting(&port)), [false, true]);
        state.handle_check(&[new], true);
        assert!(!state.is_waiting(&new));
    }

    #[test]
    fn an_engine_that_stays_down_delays_a_port_only_for_a_minute() {
        let ([new], start) = (ports(["80:80"]), Instant::now());
        let mut state = NewPorts::default();
        state.begin_wait(&[], start);
        state.update(false, &Vec::new, start + WAIT_MAX / 2);
        assert!(state.is_waiting(&new));
        state.update(false, &Vec::new, start + WAIT_MAX);
        assert!(!state.is_waiting(&new));
    }
}
