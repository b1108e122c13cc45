//! The STATUS command. Runtimes poll every few seconds, so it sends a single request, which the
//! agent serves from memory.

use cni::invoke::blocking::{Exec, delegate_status};
use cni::skel::CmdArgs;
use cni::types::{Code, PluginError};

use super::configuration::Configuration;
use super::{delegated, errors};

/// Succeeds if the plugin is ready for ADD.
pub(super) fn exec(exec: &dyn Exec, args: &CmdArgs) -> Result<(), PluginError> {
    let configuration = Configuration::decode(&args.stdin)?;
    let network = configuration.network()?;
    let status = configuration.agent()?.status(&network);
    let status = status
        .map_err(|error| PluginError { code: Code::PLUGIN_NOT_AVAILABLE, ..errors::of(error) })?;
    if !status.ready {
        let code = if status.limited_connectivity {
            Code::LIMITED_CONNECTIVITY
        } else {
            Code::PLUGIN_NOT_AVAILABLE
        };
        return Err(
            PluginError::new(code, "not ready to attach containers").with_details(status.reason)
        );
    }
    let Some(plugin) = configuration.ipam() else { return Ok(()) };
    delegate_status(plugin, &args.stdin, exec).map_err(|error| delegated(plugin, &error))
}
