//! `weft detach`.

use weft_agent_client::failure::Failure;
use weft_api::control::DetachRequest;

use crate::cli::DetachArgs;
use crate::commands::output;

/// Detaches endpoints from their networks.
pub(crate) async fn exec(args: DetachArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    for endpoint in args.endpoints {
        let request = DetachRequest { endpoint };
        client.detach(&request).await?;
        output::say(&format!("`{}` is detached", request.endpoint));
    }
    Ok(())
}
