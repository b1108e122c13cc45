//! The CHECK command.

use cni::invoke::blocking::{Exec, delegate_check};
use cni::skel::CmdArgs;
use cni::types::{Code, PluginError, v100};
use weft_agent_client::runtimes::is_allocation;
use weft_api::control::{AttachmentResource, ErrorKind};

use super::configuration::Configuration;
use super::socket::CallError;
use super::{delegated, errors, result};

/// Verifies that the attachment exists, is unchanged and matches `prevResult`.
pub(super) fn exec(exec: &dyn Exec, args: &CmdArgs) -> Result<(), PluginError> {
    let configuration = Configuration::decode(&args.stdin)?;
    let prev_result = parse_chain_result(&configuration)?;
    let attachment = configuration.attachment(args)?;
    let attached = match configuration.agent()?.attachment(&attachment) {
        Ok(attached) => attached,
        Err(CallError::Refused(error)) if error.kind() == ErrorKind::NotFound => {
            return Err(mismatch("the container is not attached", error.message));
        }
        Err(error) => {
            let error = errors::of(error);
            // After any error, Nomad destroys the namespace of the allocation's running tasks. If
            // the allocation has lost its network, the agent restores it when it starts.
            let is_excused =
                error.code == Code::TRY_AGAIN_LATER && is_allocation(&args.container_id);
            return if is_excused { Ok(()) } else { Err(error) };
        }
    };
    if !attached.faults.is_empty() {
        let details = attached.faults.join("; ");
        return Err(mismatch("the attachment has been modified", details));
    }
    compare(args, &attached, &prev_result)?;
    let Some(plugin) = configuration.ipam() else { return Ok(()) };
    delegate_check(plugin, &args.stdin, exec).map_err(|error| delegated(plugin, &error))
}

fn mismatch(msg: &str, details: String) -> PluginError {
    PluginError::new(errors::ATTACHMENT_MISMATCH, msg).with_details(details)
}

/// Returns the result of the whole plugin chain, which runtimes must supply.
fn parse_chain_result(configuration: &Configuration) -> Result<v100::Result, PluginError> {
    result::previous(&configuration.standard)?
        .ok_or_else(|| PluginError::new(Code::INVALID_NETWORK_CONFIG, "CHECK needs `prevResult`"))?
        .to_current()
        .map_err(|error| PluginError::new(Code::DECODING_FAILURE, error.to_string()))
}

/// Compares the attachment with `prevResult`, which may have extra entries from later plugins.
fn compare(
    args: &CmdArgs,
    attached: &AttachmentResource,
    prev_result: &v100::Result,
) -> Result<(), PluginError> {
    // The agent moves an allocation's interface when Docker replaces its namespace.
    let may_have_moved = is_allocation(&args.container_id);
    let place = prev_result
        .interfaces
        .iter()
        .position(|one| one.name == args.if_name && (one.sandbox == args.netns || may_have_moved))
        .ok_or_else(|| {
            let details = format!("`{}` in `{}`", args.if_name, args.netns);
            mismatch("`prevResult` has no such interface", details)
        })?;
    let endpoint = &attached.endpoint;
    for address in [endpoint.address, endpoint.address_ipv6].into_iter().flatten() {
        let is_listed = prev_result
            .ips
            .iter()
            .any(|ip| ip.address == address && ip.interface.is_none_or(|index| index == place));
        if !is_listed {
            let details = format!("`prevResult` does not have `{address}`");
            return Err(mismatch("the attachment has a different address", details));
        }
    }
    Ok(())
}
