//! The reader's shell on a machine.

use weft_tests::testbed::Machines;

/// Runs each line of a block, which must succeed, and returns the standard output of all lines.
/// This needs no SSH server: the command after `ssh h2` runs directly on that machine.
pub(crate) fn paste(machines: &Machines, machine: usize, block: &str) -> String {
    let run = |line: &str| {
        let ran = if let Some((local, remote)) = line.split_once(" | ssh h2 ") {
            machines.sh(machine, &format!("{local} >piped")).done();
            machines.copy("piped", machine, 1);
            machines.sh(1, &format!("cat piped | {remote}"))
        } else if let Some(remote) = line.strip_prefix("ssh h2 ") {
            machines.sh(1, remote)
        } else {
            machines.sh(machine, line)
        };
        eprint!("h{}# {line}\n{}{}", machine + 1, ran.stdout, ran.stderr);
        ran.done();
        ran.stdout
    };
    block.lines().map(run).collect()
}

/// Runs a block unchanged in one shell, which must succeed, and returns its standard output. Its
/// `ssh` commands need [`crate::ssh::connect`].
pub(crate) fn run(machines: &Machines, machine: usize, block: &str) -> String {
    let ran = machines.sh(machine, block);
    eprint!("h{}# {}\n{}{}", machine + 1, block.trim_end(), ran.stdout, ran.stderr);
    ran.done();
    ran.stdout
}

/// Writes a file in the shell's directory.
pub(crate) fn save(machines: &Machines, machine: usize, name: &str, text: &str) {
    machines.sh(machine, &format!("cat >{name} <<'FILE'\n{text}FILE")).done();
}

/// Runs a block whose last line is a `weft doctor` command, which must report no problem. Returns
/// the output of the other lines.
pub(crate) fn run_check(machines: &Machines, machine: usize, block: &str) -> String {
    let (commands, doctor) = block.trim_end().rsplit_once('\n').expect("several lines");
    let printed = run(machines, machine, commands);
    assert_silent_doctor(machines, machine, doctor);
    printed
}

/// Asserts that a `weft doctor` command reports no problem. The check `clock` is exempt, because it
/// reports an overloaded test machine.
pub(crate) fn assert_silent_doctor(machines: &Machines, machine: usize, command: &str) {
    let report = paste(machines, machine, command);
    let is_one_line = report.starts_with("ok  ") && report.lines().count() == 1;
    let is_clock = |line: &str| line.starts_with("warn  clock ") || line.starts_with(' ');
    assert!(is_one_line || (!report.is_empty() && report.lines().all(is_clock)), "{report}");
}
