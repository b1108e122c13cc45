//! `weft pod status`.

use cni::libcni::{Cni as _, CniConfig, NetworkConfigList};
use cni::version::greater_than_or_equal_to;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;

use crate::cli::PodStatusArgs;
use crate::commands::output;
use crate::commands::pod::verdict::{self, PluginCall};
use crate::commands::pod::{configuration, waiting};

/// The CNI version that introduced STATUS.
const SINCE: &str = "1.1.0";

/// Checks whether a network is ready to attach namespaces.
pub(super) async fn exec(args: PodStatusArgs) -> Result<(), Failure> {
    let list = configuration::wanted(&args.network)?;
    let path = args.plugins.bin_dir.iter().flat_map(|path| path.0.iter().cloned()).collect();
    let cni = CniConfig::new(path, None);
    let (call, answer) = with_progress(&waiting(&list.name), ask(&cni, &list)).await;
    if args.output.json {
        return verdict::json(&list, None, call, &answer);
    }
    verdict::outcome(&list, &answer)?;
    output::fields(&[
        ("network", list.name.clone()),
        ("version", list.cni_version.clone()),
        ("plugins", verdict::plugins(&list).join(", ")),
        (
            "status",
            match call {
                PluginCall::Made => "ready".to_owned(),
                PluginCall::Skipped => {
                    format!("plugins found; STATUS was skipped because it needs CNI {SINCE}")
                }
            },
        ),
    ])
}

async fn ask(cni: &CniConfig, list: &NetworkConfigList) -> (PluginCall, Result<(), cni::Error>) {
    match greater_than_or_equal_to(&list.cni_version, SINCE) {
        Ok(true) => (PluginCall::Made, cni.get_status_network_list(list).await),
        Ok(false) => (PluginCall::Skipped, cni.validate_network_list(list).await.map(drop)),
        Err(error) => (PluginCall::Skipped, Err(error)),
    }
}
