//! Checks for unfinished moves of `weft swarm adopt`, and for networks that have left Weft while
//! their policies or their encryption remain.

use serde::Deserialize;
use weft_agent_client::docker_names::{ADOPTION, SWARM_PLUGIN};
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_client::views::{Condition, Finding};

/// The fields that doctor needs from the record of a move. Release 0.5.0 stores no direction.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Move {
    overlay: Overlay,
    host: String,
    #[serde(default)]
    undo: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Overlay {
    name: String,
}

/// Reports the move whose record, as JSON, is in the Swarm. A running move is reported too, because
/// its services are stopped as well.
pub fn unfinished(record: &str, nodes: &[SwarmNode]) -> Finding {
    let Move { overlay: Overlay { name }, host, undo } = match serde_json::from_str(record) {
        Ok(record) => record,
        Err(error) => return unknown(&error.to_string()),
    };
    let (target, flag) = if undo { ("Docker's overlay", " --undo") } else { ("Weft", "") };
    let is_available = nodes.iter().any(|it| it.name == host && it.is_manager && !it.is_down);
    let place = if is_available { format!("`{host}`") } else { "a manager".to_owned() };
    Finding::fail(
        Condition::SwarmAdoptionUnfinished(&name),
        format!(
            "the move of network `{name}` to {target} is unfinished, so its services may be stopped"
        ),
        format!("unless the move is still running, run `weft swarm adopt {name}{flag}` on {place}"),
    )
}

/// Reports that the record of a move cannot be read.
pub fn unknown(reason: &str) -> Finding {
    Finding::warn(
        Condition::SwarmAdoptionUnknown,
        "cannot read whether the move of a network is unfinished",
        format!(
            "check the record with `docker config inspect {ADOPTION}`; a socket proxy must allow \
             `/configs/{ADOPTION}`"
        ),
    )
    .because(reason)
}

/// A Docker network with another driver, which has the name of a former Weft network.
#[derive(Debug, Clone, Copy)]
pub struct Replacement<'a> {
    /// The network's name.
    pub name: &'a str,
    /// The network's driver.
    pub driver: &'a str,
    /// The stack whose file defines the network.
    pub stack: Option<&'a str>,
    /// Whether `weft swarm adopt --undo` created the network.
    pub is_undone: bool,
}

/// Reports a policy that waits for a network whose name is taken.
pub fn replaced(policy: &str, network: Replacement<'_>) -> Finding {
    let Replacement { name, driver, is_undone, .. } = network;
    let discard = format!("or discard the policy with `weft policy rm {policy} --network {name}`");
    let effect = format!("policy `{policy}` is not in force, because");
    if is_undone {
        return Finding::warn(
            Condition::PolicyAdoptionUndone(policy, name),
            format!("{effect} `--undo` has returned network `{name}` to Docker's overlay"),
            format!("{}; {discard}", adopt(name)),
        );
    }
    Finding::fail(
        Condition::PolicyNetworkReplaced(policy, name),
        format!("{effect} Docker's network `{name}` has the driver `{driver}`"),
        format!("{}; {discard}", remedy(network)),
    )
}

/// Reports an unencrypted overlay whose name `weft network encrypt` has encrypted. That record is
/// permanent, so the result of `--undo`, which has warned already, is not reported.
pub fn unencrypted(network: Replacement<'_>) -> Option<Finding> {
    let Replacement { name, is_undone, .. } = network;
    let detail = format!(
        "the traffic of `{name}` is no longer encrypted, because an unencrypted Docker overlay has \
         replaced Weft's network"
    );
    let condition = Condition::EncryptionNetworkReplaced(name);
    (!is_undone).then(|| Finding::fail(condition, detail, remedy(network)))
}

fn adopt(name: &str) -> String {
    format!("run `weft swarm adopt {name}` on a manager")
}

fn remedy(Replacement { name, driver, stack, .. }: Replacement<'_>) -> String {
    match stack {
        _ if driver != "overlay" => format!(
            "remove the network's containers, run `docker network rm {name}` and `weft network \
             create {name} --docker`, and declare the network as external in Compose files"
        ),
        Some(stack) => format!(
            "{}, and give the network `driver: {SWARM_PLUGIN}` in the file of stack `{stack}`",
            adopt(name)
        ),
        None => adopt(name),
    }
}

#[cfg(test)]
mod tests {
    use weft_agent_client::views::Code;
    use weft_api::control::CheckStatus;

    use super::*;

    const RECORD_OF_0_5_0: &str = r#"{"Overlay": {"Name": "shop"}, "Host": "h1", "Tasks": {}}"#;

    fn manager(is_down: bool) -> [SwarmNode; 1] {
        [SwarmNode { name: "h1".into(), is_manager: true, is_down, ..SwarmNode::default() }]
    }

    #[test]
    fn the_hint_repeats_the_direction_and_the_host_of_a_move() {
        let hint = |record, is_down| unfinished(record, &manager(is_down)).hint.unwrap();
        assert!(hint(RECORD_OF_0_5_0, false).ends_with("`weft swarm adopt shop` on `h1`"));
        assert!(hint(RECORD_OF_0_5_0, true).ends_with("`weft swarm adopt shop` on a manager"));
        let undo = r#"{"Overlay": {"Name": "shop"}, "Host": "h1", "Undo": true}"#;
        assert!(hint(undo, false).ends_with("`weft swarm adopt shop --undo` on `h1`"));
    }

    #[test]
    fn a_damaged_record_is_reported() {
        assert_eq!(unfinished("{}", &manager(false)).code, Some(Code::SwarmAdoptionUnknown));
    }

    #[test]
    fn only_a_deliberate_undo_reduces_a_replaced_network_to_a_warning() {
        let network =
            Replacement { name: "shop", driver: "overlay", stack: None, is_undone: false };
        assert_eq!(replaced("db", network).status, CheckStatus::Fail);
        let undone = Replacement { is_undone: true, ..network };
        assert_eq!(replaced("db", undone).status, CheckStatus::Warn);
    }
}
