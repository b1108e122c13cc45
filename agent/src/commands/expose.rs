//! `weft expose` and `weft unexpose`.

use weft_agent_client::access::{ExposeRequest, ExposureResource};
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;

use crate::cli::{ExposeArgs, UnexposeArgs};
use crate::commands::output;

/// Makes a network reachable from this host's programs, or lists the networks that are exposed in
/// this way.
pub(crate) async fn exec(args: ExposeArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let Some(network) = args.network else {
        let all = client.exposures().await?;
        return output::list(&args.output, &all, &["NETWORK", "NODE", "KUBERNETES", "STATE"], row);
    };
    let exposing = client.expose(&network, ExposeRequest::default());
    let exposure = with_progress("checking all nodes", exposing).await?;
    if args.output.json {
        return output::json(&exposure);
    }
    let network = &exposure.network;
    output::say(&if exposure.waiting {
        format!("the exposure is waiting until Docker creates `{network}` again")
    } else {
        format!("this host now reaches the containers of `{network}`")
    });
    Ok(())
}

fn row(exposure: &ExposureResource) -> Vec<String> {
    let kubernetes = if exposure.kubernetes { "yes" } else { "no" };
    let state = if exposure.waiting { "waiting" } else { "active" };
    vec![exposure.network.clone(), exposure.node.clone(), kubernetes.to_owned(), state.to_owned()]
}

/// Makes an exposed network unreachable from this host's programs again.
pub(crate) async fn undo(args: UnexposeArgs) -> Result<(), Failure> {
    args.connection.client().unexpose(&args.network).await?;
    output::say(&format!("`{}` is no longer exposed to this host", args.network));
    Ok(())
}
