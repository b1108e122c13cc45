//! Corrects the hints of checks that failed only because the agent had no free file descriptor.

use weft_agent_client::views::Finding;

/// The end of the standard library's message for EMFILE. Most errors reach the doctor as strings,
/// from other tasks and processes.
const OUT_OF_DESCRIPTORS: &str = "(os error 24)";

/// Replaces hints that would otherwise blame the kernel or the firewall.
pub fn correct_hints(checks: &mut [Finding]) {
    let is_shortage = |error: &String| error.contains(OUT_OF_DESCRIPTORS);
    let affected =
        checks.iter_mut().filter(|it| it.arguments.error.as_ref().is_some_and(is_shortage));
    for hint in affected.filter_map(|check| check.hint.as_mut()) {
        "raise the agent's limit for open files, for example with `LimitNOFILE=`".clone_into(hint);
    }
}

#[cfg(test)]
mod tests {
    use weft_datapath::routing::uplink::FeatureKind;

    use super::*;
    use crate::doctor::kernel;

    #[test]
    fn only_a_shortage_of_descriptors_changes_the_hint() {
        let detail = |errno| std::io::Error::from_raw_os_error(errno).to_string();
        let mut checks = [24, 2].map(|errno| kernel(FeatureKind::Veth, Err(detail(errno))));
        correct_hints(&mut checks);
        assert_eq!(checks.map(|check| check.hint.unwrap().contains("open files")), [true, false]);
    }
}
