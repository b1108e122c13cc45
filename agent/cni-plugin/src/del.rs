//! The CNI DEL command. It succeeds once the attachment is deleted, or the deletion is queued on
//! disk for the agent.

use cni::invoke::blocking::{Exec, delegate_del};
use cni::skel::CmdArgs;
use cni::types::{Code, PluginError};
use weft_agent_client::spool::Spool;
use weft_api::control::{AttachmentRef, ErrorKind};

use super::configuration::Configuration;
use super::socket::{Agent, CallError};
use super::{delegated, errors, log};

/// Deletes an attachment, then releases its addresses to the IPAM plugin.
pub(super) fn exec(exec: &dyn Exec, args: &CmdArgs) -> Result<(), PluginError> {
    let configuration = Configuration::decode(&args.stdin)?;
    let asked =
        configuration.agent().and_then(|agent| Ok((agent, configuration.attachment(args)?)));
    match asked {
        Ok((agent, attachment)) => detach(&agent, &attachment)?,
        // ADD rejects an invalid configuration too, so no attachment can exist for this one.
        Err(error) => log(&format!("invalid configuration, nothing to detach: {error}")),
    }
    let Some(plugin) = configuration.ipam() else { return Ok(()) };
    delegate_del(plugin, &args.stdin, exec).map_err(|error| delegated(plugin, &error))
}

/// Deletes an attachment. If the agent cannot accept the request, queues the deletion on disk.
pub(super) fn detach(agent: &Agent, attachment: &AttachmentRef) -> Result<(), PluginError> {
    let reason = match agent.delete(attachment) {
        Ok(()) => return Ok(()),
        Err(CallError::Absent(reason) | CallError::Lost(reason)) => reason,
        Err(CallError::Refused(refused))
            if matches!(refused.kind(), ErrorKind::Unavailable | ErrorKind::Timeout) =>
        {
            refused.message
        }
        Err(error) => return Err(errors::of(error)),
    };
    Spool::beside(&agent.socket).add(attachment).map_err(|error| {
        let msg = "the local agent does not respond, and the deletion cannot be queued";
        PluginError::new(Code::TRY_AGAIN_LATER, msg).with_details(format!("{reason}; {error}"))
    })?;
    log(&format!("the agent will delete the attachment later: {reason}"));
    Ok(())
}
