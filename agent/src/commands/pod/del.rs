//! `weft pod del`.

use cni::libcni::Cni as _;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;

use crate::cli::PodDelArgs;
use crate::commands::output;
use crate::commands::pod::attachment::{Presence, Resolved};
use crate::commands::pod::{refusal, runtime, waiting};

/// Detaches a namespace from a network.
pub(super) async fn exec(args: PodDelArgs) -> Result<(), Failure> {
    let cni = runtime(&args.plugins, &args.cache);
    let Resolved { list, mut rt, is_cached } =
        Resolved::find(&cni, &args.network, &args.target, &args.values)?;
    if Presence::of(&rt.netns) == Presence::Gone {
        // In CNI, an empty path means that the namespace is gone. Plugins would try to enter any
        // other path.
        rt.netns.clear();
    }
    with_progress(&waiting(&list.name), cni.del_network_list(&list, &rt))
        .await
        .map_err(|error| refusal::of_plugins(&list.name, &error))?;
    let (network, if_name, id) = (&list.name, &rt.if_name, &rt.container_id);
    output::say(&if is_cached {
        format!("`{if_name}` of `{id}` is detached from `{network}`")
    } else {
        format!("`{if_name}` of `{id}` had no cached attachment to `{network}`; ran DEL anyway")
    });
    Ok(())
}
