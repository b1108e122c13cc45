//! Runs the command blocks of docs/guides/namespaces.md.

use std::process::Command;

use weft_tests::testbed::weft_binary;

const GUIDE: &str = include_str!("../../../docs/guides/namespaces.md");
/// Replaces the guide's `install`, and hides the host's directories that the guide writes to.
const PROLOGUE: &str = r#"
mount -t tmpfs tmpfs /usr/local/bin
install -m 755 "$0" /usr/local/bin/weft
for directory in /run /tmp /var/lib; do mount -t tmpfs tmpfs $directory; done
"#;

fn lines_of_blocks(language: &str) -> impl Iterator<Item = &'static str> {
    let blocks = GUIDE.split("```").skip(1).step_by(2);
    blocks.filter_map(move |block| block.strip_prefix(language)).flat_map(str::lines)
}

#[test]
fn namespace_tutorial_works_as_pasted() {
    let commands: Vec<_> =
        lines_of_blocks("sh\n").filter(|line| !line.contains("target/demo/")).collect();
    let output = Command::new("timeout")
        .args(["--signal=KILL", "300", "unshare", "--mount", "--net", "--pid", "--mount-proc"])
        .args(["--kill-child", "bash", "-ec", &format!("{PROLOGUE}{}", commands.join("\n"))])
        .arg(weft_binary())
        .current_dir("/")
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{printed}");

    // Compare only the sample output's lines that start with a backtick. The other lines contain
    // random IDs or times.
    let messages: Vec<_> = lines_of_blocks("text\n").filter(|line| line.starts_with('`')).collect();
    assert!(!messages.is_empty());
    for message in messages {
        assert!(printed.contains(message), "{message}\nis missing in:\n{printed}");
    }
    assert!(printed.contains("30 packets transmitted, 30 received"), "{printed}");
}
