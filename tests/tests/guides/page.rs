//! The code blocks of a page.

use std::path::Path;

use weft_tests::testbed::{Machines, Release};

use crate::shell::paste;

/// Debian's name for the machine's architecture.
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Returns the code blocks of one language in a section, given the page's path and the heading.
pub(crate) fn blocks<const N: usize>(page: &str, heading: &str, language: &str) -> [String; N] {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    let text = std::fs::read_to_string(path).expect("a page");
    let section = text.split_once(&format!("# {heading}\n")).expect("the heading").1;
    let section = section.split("\n##").next().unwrap_or_default();
    let blocks = section.split("```").skip(1).step_by(2);
    let blocks = blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    let blocks: Vec<String> = blocks.map(ToOwned::to_owned).collect();
    blocks.try_into().unwrap_or_else(|all| panic!("{page}, {heading}: not {N} blocks: {all:?}"))
}

/// Starts the agents of [`Machines::boot_with_agents`] on the first two machines, and creates their
/// cluster with the installation guide's commands.
pub(crate) fn create_cluster(machines: &Machines) {
    for host in 0..2 {
        machines.sh(host, "systemctl daemon-reload; systemctl start weft").done();
    }
    let [cluster] = blocks("docs/guides/install.md", "Create the cluster", "sh");
    paste(machines, 0, &cluster);
}

/// Installs a release's package.
pub(crate) fn install_release(machines: &Machines, machine: usize) {
    let package = Release::Last.packages().join("weft.deb");
    machines.sh(machine, &format!("apt install {}", package.display())).done();
}

/// Installs or upgrades to the current package, with the README's command.
pub(crate) fn install(machines: &Machines, machine: usize) {
    machines.sh(machine, &install_command()).done();
}

/// Returns the script that [`install`] runs.
pub(crate) fn install_command() -> String {
    let [command, _] = blocks("README.md", "Connect two Docker hosts", "sh");
    in_package_directory(&command)
}

/// Adapts a command that installs the package to this machine's architecture and build directory.
pub(crate) fn in_package_directory(command: &str) -> String {
    format!("cd {}; {}", Machines::packages().display(), for_architecture(command))
}

/// Replaces the architecture in the name of a package with this machine's.
pub(crate) fn for_architecture(text: &str) -> String {
    text.replace("_amd64", &format!("_{ARCHITECTURE}"))
}
