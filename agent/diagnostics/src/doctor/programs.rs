//! Reports the health of the eBPF programs.

use weft_api::control::Check;
use weft_datapath::filters::{Health, ProgramStatus};

/// Warns about each failing program. A host without eBPF is healthy; the checks of the features
/// that it uses report what it lacks.
pub fn checks(programs: &[ProgramStatus]) -> Vec<Check> {
    let (mut checks, mut running) = (Vec::new(), Vec::new());
    for ProgramStatus { name, health, refused_resizes, .. } in programs {
        let hint = "raise that setting, or restart the agent when the host is less busy";
        checks.extend(refused_resizes.iter().map(|it| Check::warn("ebpf", it.clone(), hint)));
        match health {
            Health::Unused => {}
            Health::Ready => running.push(*name),
            Health::Unsupported(cause) => return vec![Check::ok("ebpf", cause.clone())],
            Health::Retrying(error) => {
                let hint = "the agent retries; check its limits for open files and memory";
                checks.push(Check::warn("ebpf", format!("`{name}` has failed: {error}"), hint));
            }
        }
    }
    if checks.is_empty() && !running.is_empty() {
        checks.push(Check::ok("ebpf", format!("running: {}", running.join(", "))));
    }
    checks
}
