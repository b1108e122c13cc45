//! Runs `weft network encrypt` on the node's state machine, and words its outcome (ADR 99).

use std::time::Duration;

use weft_agent_client::docker_names::{ADOPTED, is_generated};
use weft_agent_client::encryption::{EncryptRequest, Encrypted};
use weft_agent_client::firewall;
use weft_agent_docker::engine::Network;
use weft_api::control::AgentError;
use weft_api::{Definition, NodeId};
use weft_collections::SortedSet;
use weft_node::encryption::{self, Failure, Obstacle, Scope, StartError};
use weft_node::release::{UNSUPPORTED, UPGRADE_PATH};
use weft_node::swarm::swarm_network_id;
use weft_node::{State, tunnel_ends};

use super::Networks;
use crate::control::{Answer, NetworkRef};
use crate::engine::EngineApi;
use crate::runtime::errors::{no_cluster, record_error};

/// The most obstacles that an error lists.
const LISTED_MAX: usize = 10;
const ENGINE_TIMEOUT: Duration = Duration::from_secs(3);
const RECORD: &str = "the encryption of a network";

/// Encrypts networks, and returns once no member can send or accept their plaintext.
pub(crate) async fn encrypt(
    networks: &Networks,
    engine: Option<&EngineApi>,
    request: EncryptRequest,
) -> Answer<Encrypted> {
    let (core, scope) = (&networks.core, scope_of(networks, request).await?);
    let own = scope.clone();
    let started = core.with_node(move |node, now| node.start_encryption(own, now)).await?;
    let id = started.map_err(|error| match error {
        StartError::Busy => AgentError::unavailable(error.to_string()).with_hint("retry later"),
        StartError::Record(error) => record_error(RECORD, &error),
    })?;
    core.wait_for_snapshot(Duration::MAX, |it| !it.activity.encryptions.contains(&id)).await?;
    let is_all = scope == Scope::All;
    let outcome = core.with_node(move |node, _| {
        match node.take_encryption_outcome(id).ok_or_else(no_cluster)? {
            Ok(encrypted) => Ok(summary(node, &scope, encrypted)),
            Err(failure) => Err(error_of(node, &scope, failure)),
        }
    });
    let mut outcome =
        outcome.await?.inspect_err(|error| tracing::warn!(%error, "encryption failed"))?;
    for name in &outcome.encrypted {
        tracing::info!(name, "network encrypted");
        networks.settings.journal.note_network(name, "was encrypted");
    }
    if let Some(engine) = engine {
        add_docker_networks(&mut outcome, &engine.current_networks(ENGINE_TIMEOUT).await, is_all);
    }
    Ok(outcome)
}

/// Lists the networks that use Docker's overlay, or may return to it.
fn add_docker_networks(outcome: &mut Encrypted, networks: &[Network], is_all: bool) {
    let names = |is_wanted: &dyn Fn(&Network) -> bool| {
        let wanted = networks.iter().filter(|it| is_wanted(it));
        Vec::from_iter(wanted.map(|it| it.name().to_owned()).collect::<SortedSet<_>>())
    };
    outcome.docker_overlays = names(&|it| is_all && it.is_unencrypted_overlay());
    outcome.adopted = names(&|it| {
        it.label(ADOPTED).and(it.stack()).is_some()
            && outcome.encrypted.iter().any(|name| name == it.name())
    });
}

async fn scope_of(networks: &Networks, request: EncryptRequest) -> Answer<Scope> {
    let EncryptRequest::Network(name) = request else {
        networks.definitions.wait_for_sync().await?;
        return Ok(Scope::All);
    };
    // An interrupted command can be finished even if its network was deleted meanwhile.
    let scope = Scope::Name(name.clone());
    if networks.core.read(encryption::unfinished).await?.contains(&scope) {
        return Ok(scope);
    }
    let Definition { name, driver, .. } =
        networks.definitions.resolve(&NetworkRef::new(name)).await?;
    if !Definition::is_built_in(&driver) {
        let error = format!("network `{name}` has the third-party driver `{driver}`");
        return Err(AgentError::invalid(error).with_hint("Weft encrypts only overlay networks"));
    }
    Ok(Scope::Name(name))
}

/// Returns the request that repeats a command.
pub(crate) fn request_of(scope: &Scope) -> EncryptRequest {
    match scope {
        Scope::Name(name) => EncryptRequest::Network(name.clone()),
        Scope::All => EncryptRequest::All,
    }
}

/// Builds the error for a request whose encryption differs from the existing network's.
pub(super) fn mismatch_error(existing: &Definition) -> AgentError {
    let name = &existing.name;
    if existing.is_encrypted() {
        let error =
            format!("network `{name}` already exists and is encrypted, which cannot be changed");
        return AgentError::conflict(error)
            .with_hint("choose another name, or remove that network first");
    }
    let command = EncryptRequest::Network(name.clone()).command();
    AgentError::conflict(format!("network `{name}` already exists and is unencrypted"))
        .with_hint(format!("run `{command}`, or choose another name"))
}

fn summary(state: &State, scope: &Scope, encrypted: Vec<String>) -> Encrypted {
    let names = |is_wanted: &dyn Fn(&Definition) -> bool| {
        let all = state.definitions().filter(|it| scope.includes(&it.name) && is_wanted(it));
        Vec::from_iter(all.map(|it| it.name.clone()).collect::<SortedSet<_>>())
    };
    Encrypted {
        already_encrypted: names(&|it| it.is_encrypted() && !encrypted.contains(&it.name)),
        skipped: names(&|it| !Definition::is_built_in(&it.driver)),
        generated_names: names(&|it| {
            *scope != Scope::All
                && encrypted.contains(&it.name)
                && is_generated(&it.name, swarm_network_id(it))
        }),
        encrypted,
        ..Encrypted::default()
    }
}

fn error_of(state: &State, scope: &Scope, failure: Failure) -> AgentError {
    let (is_committed, obstacles) = match failure {
        Failure::Record(error) => return record_error(RECORD, &error),
        Failure::TimeLimit => {
            let error = format!(
                "cannot finish encrypting the networks within {} s, so some may be unencrypted",
                encryption::COMMAND_TIMEOUT.as_secs()
            );
            let command = request_of(scope).command();
            let hint = format!("repeat `{command}`, which continues with the remaining networks");
            return AgentError::forbidden(error).with_hint(hint);
        }
        Failure::Members { is_committed, obstacles } => (is_committed, obstacles),
    };
    let (mut causes, mut hints) = (Vec::new(), Vec::new());
    for (member, obstacle) in obstacles.iter().take(LISTED_MAX) {
        let (cause, hint) = describe(state, *member, obstacle);
        causes.push(cause);
        if !hints.contains(&hint) {
            hints.push(hint);
        }
    }
    if obstacles.len() > LISTED_MAX {
        causes.push(format!("and {} more", obstacles.len() - LISTED_MAX));
    }
    let subject = match scope {
        Scope::Name(name) => format!("network `{name}`"),
        Scope::All => "the networks".to_owned(),
    };
    let causes = causes.join("; ");
    let error = if is_committed {
        format!("cannot finish encrypting {subject}: {causes}")
    } else {
        format!("cannot encrypt {subject}, and nothing has changed: {causes}")
    };
    let hint = format!("{}; then repeat `{}`", hints.join("; "), request_of(scope).command());
    AgentError::forbidden(error).with_hint(hint)
}

/// Returns an obstacle's cause and its remedy.
fn describe(state: &State, member: NodeId, obstacle: &Obstacle) -> (String, String) {
    let host = state.member_name(member);
    let doctor = format!("run `weft doctor` on `{host}`");
    match obstacle {
        Obstacle::Unreachable => (
            format!("node `{host}` is unreachable"),
            "start each unreachable node, or remove it with `weft forget`".to_owned(),
        ),
        Obstacle::OldRelease => (
            format!("node `{host}` runs {UNSUPPORTED}"),
            format!("upgrade each older node {UPGRADE_PATH}"),
        ),
        Obstacle::Silent => (format!("node `{host}` does not respond"), doctor),
        Obstacle::MissingRecord => (format!("node `{host}` has not received the change"), doctor),
        Obstacle::OtherMembers => (
            format!("node `{host}` knows other members than this node"),
            format!("compare `weft members` here and on `{host}`"),
        ),
        Obstacle::NoWireguard { error, hint } => (format!("node `{host}`: {error}"), hint.clone()),
        Obstacle::Mtu { network, error } => (
            format!("network `{network}` on `{host}`: {error}"),
            format!("create `{network}` again without a fixed MTU, or raise the uplink's MTU"),
        ),
        Obstacle::Container { name, error } => (
            format!("the MTU of container `{name}` on `{host}` cannot be lowered: {error}"),
            "stop each such container, and start it again afterwards".to_owned(),
        ),
        Obstacle::NoSession(peer) => {
            let port = tunnel_ends::encrypted_ends(state).get(peer).map(|end| end.port);
            let port =
                port.map_or("WireGuard's UDP port".to_owned(), |it| format!("UDP port {it}"));
            (
                format!(
                    "node `{host}` has no WireGuard handshake with `{}`",
                    state.member_name(*peer)
                ),
                format!(
                    "on the hosts and in the cloud's security groups, {}",
                    firewall::allow(&port)
                ),
            )
        }
        Obstacle::NarrowPath(peer) => (
            format!(
                "the path from `{host}` to `{}` is too narrow for an encrypted tunnel over IPv6",
                state.member_name(*peer)
            ),
            "raise the MTU of the links between the hosts, or let them pass fragments".to_owned(),
        ),
        Obstacle::NarrowPathToEarlierRelease(peer) => {
            let peer = state.member_name(*peer);
            let cause = format!("`{peer}` cannot adapt to its narrow path to `{host}`");
            (cause, format!("upgrade `{peer}`"))
        }
        Obstacle::Plaintext(network) => {
            (format!("node `{host}` has not switched network `{network}` to WireGuard"), doctor)
        }
        Obstacle::Kernel(error) => (format!("node `{host}`: {error}"), doctor),
    }
}
