//! `weft attach`.

use weft_agent_client::failure::Failure;
use weft_api::control::AttachRequest;

use crate::cli::AttachArgs;
use crate::commands::{endpoint, network};

/// Attaches a network namespace to a network and prints the endpoint.
pub(crate) async fn exec(args: AttachArgs) -> Result<(), Failure> {
    let request = AttachRequest {
        network: args.network,
        name: args.address.name,
        addresses: args.address.addresses,
        mac: args.address.mac,
        netns: endpoint::namespace(&args.sandbox)?,
        ifname: args.sandbox.ifname,
        options: network::options(args.address.options)?,
    };
    endpoint::print_endpoint(&args.connection.client().attach(&request).await?, &args.output)
}
