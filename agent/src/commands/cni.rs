//! `weft cni`.

mod install;

use ipnetwork::IpNetwork;
use weft_agent_client::access::ExposeRequest;
use weft_agent_client::failure::Failure;
use weft_agent_client::network_options::RESOLVER;
use weft_agent_client::progress::with_progress;
use weft_api::control::{NetworkCreate, SubnetRequest};

use crate::cli::{CniCommand, CniInstallArgs};
use install::Runtime;

/// Installs the plugin.
pub(crate) async fn exec(command: CniCommand) -> Result<(), Failure> {
    let CniCommand::Install(args) = command;
    if args.kubernetes {
        return install_for_kubernetes(&args, &args.subnet).await;
    }
    install::exec(&args, if args.nomad { Runtime::Nomad } else { Runtime::Any })
}

/// Creates the pod network, makes it reachable from the host, and then installs the CNI plugin. The
/// plugin comes last, because installing it makes Kubernetes mark the node as Ready.
async fn install_for_kubernetes(
    args: &CniInstallArgs,
    subnets: &[IpNetwork],
) -> Result<(), Failure> {
    if subnets.len() > 2 || matches!(subnets, [a, b] if a.is_ipv4() == b.is_ipv4()) {
        return Err(Failure::usage("Kubernetes has one pod range for each address family"));
    }
    let mut network = NetworkCreate::named(args.network.clone());
    network.subnets = subnets.iter().copied().map(SubnetRequest::of).collect();
    network.options.insert(RESOLVER.to_owned(), "false".to_owned());
    network.options.extend(args.encrypted.map(|it| ("encrypted".to_owned(), it.to_string())));
    let client = args.connection.client();
    let set_up = async {
        client.ensure_network(&network).await?;
        client.expose(&args.network, ExposeRequest { kubernetes: true }).await
    };
    with_progress("setting up the pod network", set_up).await?;
    install::exec(args, Runtime::Kubernetes(subnets))
}
