//! `weft agent --check`.

use std::fs::File;
use std::path::PathBuf;

use serde::Serialize;
use serde_json::Value;
use weft_agent_client::config::{HostAddress, Setting, Sources, StartUp, SystemHost, explain};
use weft_agent_client::failure::Failure;
use weft_agent_client::logging;
use weft_agent_client::token::{TokenSource, read_credential};
use weft_agent_daemon::host::startup::{Defaults, provisional};

use crate::cli::AgentArgs;
use crate::commands::output;

/// The JSON output of `--check`.
#[derive(Debug, Serialize)]
struct Checked {
    /// The file that was read.
    file: Option<PathBuf>,
    settings: Vec<Setting>,
    /// Problems that would affect the agent on this host.
    warnings: Vec<String>,
}

/// Prints the effective configuration without starting the agent.
pub(super) fn exec(args: &AgentArgs, sources: Sources) -> Result<(), Failure> {
    let stored = match sources.merged().advertise {
        Some(HostAddress::Ip(_)) => Ok(Defaults::default()),
        Some(HostAddress::Interface(_)) | None => {
            Defaults::inspect(&provisional(&sources)?.data_dir)
        }
    };
    let (config, settings) = explain(&sources, stored.as_ref().unwrap_or(&Defaults::default()))?;
    logging::filter(&config)?;
    let typo = |(name, key)| format!("unknown variable `{name}` is ignored; did you mean `{key}`?");
    let mut warnings: Vec<String> = super::mistyped().map(typo).collect();
    warnings.extend(super::metrics_warning(&config));
    warnings.extend(stored.err().map(|why| format!("a member may keep another address: {why}")));
    // An address that this host lacks is only a warning, because the configuration may be meant for
    // another host.
    let own = config.local_address;
    if SystemHost::addresses()?.iter().all(|(_, address)| *address != own) {
        let cause = format!("`{own}` is not assigned to any interface of this host");
        warnings.push(format!("{cause}, so the agent cannot use it"));
    }
    if let StartUp::Join { token_file, seeds } = config.start_up {
        // A missing or unreadable token file is only a warning, because it may be provided before
        // the agent starts. A readable file with an invalid token is an error.
        let is_readable =
            File::open(&token_file).and_then(|file| file.metadata()).is_ok_and(|it| it.is_file());
        match read_credential(&TokenSource::File(token_file)) {
            Ok((credential, warning)) => {
                warnings.extend(warning);
                if credential.needs_seed() && seeds.is_empty() && config.docker.is_none() {
                    warnings.push("a join token has no address; set `join` to use it".to_owned());
                }
            }
            Err(failure) if is_readable => {
                let hint = failure.hint().unwrap_or_default();
                return Err(Failure::usage(failure.to_string()).with_hint(hint));
            }
            Err(failure) => warnings.push(failure.to_string()),
        }
    }
    let checked = Checked { file: sources.file, settings, warnings };
    if args.json {
        return output::json(&checked);
    }
    let file = checked.file.as_ref().map_or("none".to_owned(), |path| path.display().to_string());
    output::fields(&[("configuration file", file)])?;
    output::line("")?;
    let rows = checked.settings.iter().flat_map(rows);
    output::table(&["KEY", "VALUE", "FROM", "MEANING"], rows)?;
    checked.warnings.iter().for_each(output::warn);
    Ok(())
}

/// Returns a key's table rows: one row, or one per item if the value is a list.
fn rows(setting: &Setting) -> Vec<Vec<String>> {
    let text = |value: &Value| match value.as_str() {
        Some(text) => text.to_owned(),
        None if value.is_null() => "-".to_owned(),
        None => value.to_string(),
    };
    let mut values = match setting.value.as_array() {
        Some(items) => items.iter().map(text).collect(),
        None => vec![text(&setting.value)],
    }
    .into_iter();
    let first = values.next().unwrap_or_else(|| "-".to_owned());
    let source = setting.source.name().to_owned();
    let mut rows = vec![vec![setting.key.to_owned(), first, source, setting.meaning.clone()]];
    rows.extend(values.map(|value| vec![String::new(), value, String::new(), String::new()]));
    rows
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_agent_client::config::Source;

    use super::*;

    #[test]
    fn each_item_of_a_list_has_a_line() {
        let setting = |value| Setting {
            key: "join",
            value,
            source: Source::File,
            meaning: "asked".to_owned(),
        };
        assert_eq!(
            rows(&setting(json!(["a", "b"]))),
            [["join", "a", "file", "asked"], ["", "b", "", ""],]
        );
        for (value, shown) in [(json!([]), "-"), (json!(null), "-"), (json!(7), "7")] {
            assert_eq!(rows(&setting(value)), [["join", shown, "file", "asked"]]);
        }
    }
}
