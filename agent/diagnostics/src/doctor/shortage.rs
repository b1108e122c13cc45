//! Corrects the hints of checks that failed only because the agent had no free file descriptor.

use weft_api::control::Check;

/// The end of EMFILE's message.
const OUT_OF_DESCRIPTORS: &str = "(os error 24)";

/// Replaces hints that would otherwise blame the kernel or the firewall.
pub fn correct_hints(checks: &mut [Check]) {
    let affected = checks.iter_mut().filter(|check| check.detail.contains(OUT_OF_DESCRIPTORS));
    for hint in affected.filter_map(|check| check.hint.as_mut()) {
        "raise the agent's limit for open files, for example with `LimitNOFILE=`".clone_into(hint);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shortage_of_descriptors_changes_the_hint() {
        let detail = |errno| std::io::Error::from_raw_os_error(errno).to_string();
        let mut checks = [24, 2].map(|errno| Check::fail("kernel", detail(errno), "modprobe"));
        correct_hints(&mut checks);
        assert_eq!(checks.map(|check| check.hint.unwrap().contains("open files")), [true, false]);
    }
}
