//! Dynamic shell completion. Commands and flags come from `cli`; the names of networks, endpoints
//! and nodes come from this host's agent.

use std::time::Duration;

use clap::Arg;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate};
use tokio::runtime::Builder;
use weft_agent_client::client::{Client, ClientError, DEFAULT_SOCKET};
use weft_agent_client::text::listed;
use weft_api::control::ListFilter;

use crate::cli;

/// The variable that requests completion. Its value is the shell's name.
const VARIABLE: &str = "WEFT_COMPLETE";
/// Timeout for the agent's response. Short, because the user is waiting at the prompt.
const TIMEOUT: Duration = Duration::from_millis(500);

/// If a shell requests completion, responds and exits. Call this first in `main`, before any thread
/// starts.
pub fn answer_shell() {
    CompleteEnv::with_factory(|| with_name_completion(cli::definition())).var(VARIABLE).complete();
}

/// The kind of object whose names are completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Network,
    Endpoint,
    Member,
}

impl Kind {
    /// Returns the kind of object that an argument names.
    fn of(argument: &Arg) -> Option<Self> {
        match argument.get_id().as_str() {
            "network" | "networks" => Some(Self::Network),
            "endpoint" | "endpoints" => Some(Self::Endpoint),
            "node" | "nodes" => Some(Self::Member),
            _ => None,
        }
    }

    /// Returns each name with a short description.
    async fn list(self, client: &Client) -> Result<Vec<(String, String)>, ClientError> {
        let all = ListFilter::default();
        Ok(match self {
            Self::Network => {
                let networks = client.networks(&all).await?.into_iter();
                networks
                    .map(|it| (it.name, listed(it.subnets.iter().map(|subnet| subnet.pool))))
                    .collect()
            }
            Self::Endpoint => {
                let endpoints = client.endpoints(None, &all).await?.into_iter();
                endpoints.map(|endpoint| (endpoint.name, endpoint.network)).collect()
            }
            Self::Member => {
                let members = client.members().await?.into_iter();
                let there = members.filter(|member| !member.state.is_gone());
                there.map(|member| (member.name, member.address.to_string())).collect()
            }
        })
    }

    /// Returns the completion candidates, or none if the agent does not respond in time.
    fn candidates(self) -> Vec<CompletionCandidate> {
        let client = Client::new(std::env::var_os("WEFT_SOCKET").unwrap_or(DEFAULT_SOCKET.into()));
        let Ok(runtime) = Builder::new_current_thread().enable_all().build() else {
            return Vec::new();
        };
        let result =
            runtime.block_on(async { tokio::time::timeout(TIMEOUT, self.list(&client)).await });
        let Ok(Ok(names)) = result else { return Vec::new() };
        // Offer only names without shell metacharacters. Other nodes choose the names, and bash
        // inserts completions without quoting them.
        let is_plain = |name: &str| {
            name.chars().all(|letter| letter.is_alphanumeric() || "._-/:".contains(letter))
        };
        let names = names.into_iter().filter(|(name, _)| is_plain(name));
        names.map(|(name, about)| CompletionCandidate::new(name).help(Some(about.into()))).collect()
    }
}

/// Adds name completion to every command that connects to the agent.
fn with_name_completion(command: clap::Command) -> clap::Command {
    let uses_agent = command.get_arguments().any(|argument| argument.get_id() == "socket");
    let command = command.mut_subcommands(with_name_completion);
    if !uses_agent {
        return command;
    }
    command.mut_args(|argument| match Kind::of(&argument) {
        Some(kind) => argument.add(ArgValueCandidates::new(move || kind.candidates())),
        None => argument,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_arguments_that_name_agent_objects_are_completed() {
        let command = with_name_completion(cli::definition());
        let offers = |path: &str, argument: &str| {
            let found = path
                .split(' ')
                .fold(&command, |command, name| command.find_subcommand(name).expect("a command"));
            let argument = found.get_arguments().find(|found| found.get_id() == argument);
            argument.expect("an argument").get::<ArgValueCandidates>().is_some()
        };
        for (path, argument) in [
            ("network inspect", "network"),
            ("network rm", "networks"),
            ("attach", "network"),
            ("detach", "endpoints"),
            ("endpoint inspect", "endpoint"),
            ("table ls", "network"),
            ("forget", "nodes"),
            ("ping", "node"),
        ] {
            assert!(offers(path, argument), "{path} {argument}");
        }
        assert!(!offers("network create", "name"));
        assert!(!offers("pod add", "network"), "this argument names a CNI network");
    }
}
