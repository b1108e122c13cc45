//! Reads a hint as an operator who takes each first alternative, and pastes its commands.

/// Words of the commands that only display something, and of the one that never ends.
const NOT_PASTED: [&str; 7] = ["doctor", "members", "ls", "ps", "inspect", "logs", "agent"];

#[derive(Debug, Default)]
pub(super) struct Hint {
    /// The `docker` and `weft` commands, each with the host that the hint names for it.
    pub(super) commands: Vec<(String, Option<usize>)>,
    /// Whether the hint says to start something.
    pub(super) says_start: bool,
}

impl Hint {
    pub(super) fn parse(text: &str) -> Self {
        let mut hint = Self::default();
        for clause in text.split("; ").filter(|clause| !clause.starts_with("or ")) {
            let first = clause.split(", or ").next().unwrap_or_default();
            hint.says_start |= first.split(' ').any(|word| word == "start" || word == "restart");
            let quoted = Vec::from_iter(first.split('`').skip(1).step_by(2));
            for (index, command) in quoted.iter().enumerate().filter(|(_, it)| is_pasted(it)) {
                let host = |name: &&str| name.strip_prefix('h')?.parse::<usize>().ok();
                let host = quoted[index..].iter().find_map(host).map(|number| number - 1);
                hint.commands.push(((*command).to_owned(), host));
            }
        }
        hint
    }

    /// Finds the hint in the output of a command that has failed.
    pub(super) fn of_output(output: &str) -> Option<Self> {
        output.lines().rev().find_map(|line| line.strip_prefix("hint: ")).map(Self::parse)
    }
}

fn is_pasted(quoted: &str) -> bool {
    (quoted.starts_with("docker ") || quoted.starts_with("weft "))
        && !quoted.split(' ').any(|word| NOT_PASTED.contains(&word))
}
