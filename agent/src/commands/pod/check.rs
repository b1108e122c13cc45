//! `weft pod check`.

use cni::libcni::Cni as _;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;

use crate::cli::PodCheckArgs;
use crate::commands::output;
use crate::commands::pod::attachment::Resolved;
use crate::commands::pod::verdict::{self, PluginCall};
use crate::commands::pod::{runtime, waiting};

/// Runs CHECK to verify that an attachment is intact.
pub(super) async fn exec(args: PodCheckArgs) -> Result<(), Failure> {
    let cni = runtime(&args.plugins, &args.cache);
    let Resolved { list, rt, is_cached } =
        Resolved::find(&cni, &args.network, &args.target, &args.values)?;
    let (network, if_name, id) = (&list.name, &rt.if_name, &rt.container_id);
    if !is_cached {
        return Err(Failure::failed(format!(
            "`{if_name}` of `{id}` has no cached attachment to `{network}`"
        ))
        .with_hint("list the cached attachments with `weft pod ls`, or change --cache-dir"));
    }
    let call = if list.disable_check { PluginCall::Skipped } else { PluginCall::Made };
    let answer = with_progress(&waiting(network), cni.check_network_list(&list, &rt)).await;
    if args.output.json {
        return verdict::json(&list, Some(&rt), call, &answer);
    }
    verdict::outcome(&list, &answer)?;
    output::say(&match call {
        PluginCall::Made => format!("`{if_name}` of `{id}` on `{network}` is intact"),
        PluginCall::Skipped => format!("`{network}` sets `disableCheck`: no plugin was called"),
    });
    Ok(())
}
