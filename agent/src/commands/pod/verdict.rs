//! The results of CNI CHECK and STATUS.

use cni::Error;
use cni::libcni::{NetworkConfigList, RuntimeConf};
use cni::types::PluginError;
use serde::Serialize;
use weft_agent_client::failure::Failure;

use crate::commands::output;
use crate::commands::pod::refusal;

/// The result of CHECK or STATUS.
#[derive(Debug, Serialize)]
pub(super) struct Verdict<'a> {
    network: &'a str,
    cni_version: &'a str,
    #[serde(flatten)]
    attachment: Option<Attachment<'a>>,
    plugins: Vec<&'a str>,
    /// Whether the plugins were called.
    asked: bool,
    ok: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ErrorObject>,
}

/// The attachment that was checked.
#[derive(Debug, Serialize)]
struct Attachment<'a> {
    container_id: &'a str,
    ifname: &'a str,
    netns: &'a str,
}

/// An error in CNI's format. Only errors from plugins have a code.
#[derive(Debug, Serialize)]
struct ErrorObject {
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<u32>,
    msg: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    details: String,
}

impl ErrorObject {
    fn of(error: &Error) -> Self {
        match error.plugin_error() {
            Some(PluginError { code, msg, details }) => {
                Self { code: Some(code.0), msg: msg.clone(), details: details.clone() }
            }
            None => Self { code: None, msg: error.to_string(), details: String::new() },
        }
    }
}

/// Whether the plugins were called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PluginCall {
    /// The plugins were called.
    Made,
    /// The plugins were not called, because the configuration disables the operation or its CNI
    /// version lacks the operation.
    Skipped,
}

/// Prints a result as JSON. Also returns a failure if the result is an error.
pub(super) fn json(
    list: &NetworkConfigList,
    rt: Option<&RuntimeConf>,
    call: PluginCall,
    answer: &Result<(), Error>,
) -> Result<(), Failure> {
    let attachment = rt.map(|rt| Attachment {
        container_id: &rt.container_id,
        ifname: &rt.if_name,
        netns: &rt.netns,
    });
    output::json(&Verdict {
        network: &list.name,
        cni_version: &list.cni_version,
        attachment,
        plugins: plugins(list),
        asked: call == PluginCall::Made,
        ok: answer.is_ok(),
        error: answer.as_ref().err().map(ErrorObject::of),
    })?;
    outcome(list, answer)
}

/// Converts the plugins' error from CHECK or STATUS, if any, to the command's failure.
pub(super) fn outcome(list: &NetworkConfigList, answer: &Result<(), Error>) -> Result<(), Failure> {
    answer.as_ref().copied().map_err(|error| refusal::of_plugins(&list.name, error))
}

/// Returns the types of a network's plugins, in order.
pub(super) fn plugins(list: &NetworkConfigList) -> Vec<&str> {
    list.plugins.iter().map(|plugin| plugin.network.plugin_type.as_str()).collect()
}
