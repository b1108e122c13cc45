//! What a shell asks while a line is typed: commands and flags as `cli` has them, and the names of
//! networks, endpoints and members as the agent of this host has them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Arg;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate};
use tokio::runtime::Builder;
use weft_agent_client::client::DEFAULT_SOCKET;
use weft_agent_client::client::{Client, ClientError};
use weft_api::control::ListFilter;

use crate::cli;

/// The variable by which a shell asks; its value is the shell's name.
const VARIABLE: &str = "WEFT_COMPLETE";
/// How long a person who pressed a key waits for an agent, at most.
const PATIENCE: Duration = Duration::from_millis(500);

/// Answers and ends the process, where a shell asks. Comes first in `main`, before any thread.
pub fn answer_shell() {
    CompleteEnv::with_factory(|| named(cli::definition())).var(VARIABLE).complete();
}

/// Tells what is asked for by name from the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Network,
    Endpoint,
    Member,
}

impl Kind {
    /// What an argument of a command that speaks to the agent takes.
    fn of(argument: &Arg) -> Option<Self> {
        match argument.get_id().as_str() {
            "network" | "networks" => Some(Self::Network),
            "endpoint" | "endpoints" => Some(Self::Endpoint),
            "node" | "nodes" => Some(Self::Member),
            _ => None,
        }
    }

    /// Each name, with a word about it.
    async fn list(self, client: &Client) -> Result<Vec<(String, String)>, ClientError> {
        let all = ListFilter::default();
        Ok(match self {
            Self::Network => {
                let subnets = |subnets: Vec<String>| subnets.join(", ");
                let networks = client.networks(&all).await?.into_iter().map(|network| {
                    let pools = network.subnets.iter().map(|subnet| subnet.pool.to_string());
                    (network.name, subnets(pools.collect()))
                });
                networks.collect()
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

    /// What the shell offers; nothing where no agent answers in time.
    fn candidates(self) -> Vec<CompletionCandidate> {
        let socket =
            std::env::var_os("WEFT_SOCKET").unwrap_or_else(|| OsString::from(DEFAULT_SOCKET));
        let client = Client::new(PathBuf::from(socket));
        let Ok(runtime) = Builder::new_current_thread().enable_all().build() else {
            return Vec::new();
        };
        let listed =
            runtime.block_on(async { tokio::time::timeout(PATIENCE, self.list(&client)).await });
        let Ok(Ok(names)) = listed else { return Vec::new() };
        // What others wrote goes to a shell, and bash takes it as it is.
        let is_plain = |name: &str| {
            name.chars().all(|letter| letter.is_alphanumeric() || "._-/:".contains(letter))
        };
        let names = names.into_iter().filter(|(name, _)| is_plain(name));
        names.map(|(name, about)| CompletionCandidate::new(name).help(Some(about.into()))).collect()
    }
}

/// Has every command that speaks to the agent complete names.
fn named(command: clap::Command) -> clap::Command {
    let speaks = command.get_arguments().any(|argument| argument.get_id() == "socket");
    let command = command.mut_subcommands(named);
    if !speaks {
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
    fn what_takes_a_name_offers_names_and_nothing_else_does() {
        let command = named(cli::definition());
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
        assert!(!offers("pod add", "network"), "that is one of CNI");
    }
}
