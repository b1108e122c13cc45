//! `weft network`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::Serialize;
use weft_agent_client::client::{Client, Detail, HeldByEngine};
use weft_agent_client::docker_names::is_engine_local;
use weft_agent_client::docker_networks::{
    DOCKER_OPTION, DockerNetwork, EngineState, GATEWAY_OPTION, NodeEngine, is_provisioned,
    serves_docker,
};
use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::failure::Failure;
use weft_agent_client::network_options;
use weft_agent_client::progress::with_progress;
use weft_api::Definition;
use weft_api::control::{
    AgentError, ListFilter, NetworkCreate, NetworkDetail, NetworkOverlap, NetworkResource,
    SubnetRequest,
};
use weft_datapath::routing::egress::stands_for_default;
use weft_names::NameMode;

use super::output::{self, list_or_dash, or_dash};
use super::{encrypt, endpoint, plaintext, tunnel};
use crate::cli::{
    KeyValue, NetworkCommand, NetworkCreateArgs, NetworkInspectArgs, NetworkLsArgs,
    NetworkNamesArgs, NetworkRmArgs,
};

/// Creates, lists, inspects and removes networks.
pub(crate) async fn exec(command: NetworkCommand) -> Result<(), Failure> {
    match command {
        NetworkCommand::Create(mut args) => {
            if args.docker {
                args.options
                    .push(KeyValue { key: DOCKER_OPTION.to_owned(), value: "true".to_owned() });
            }
            let key = NameMode::OPTION.to_owned();
            args.options.extend(args.names.map(|mode| KeyValue { key, value: mode.to_string() }));
            create(args).await
        }
        NetworkCommand::Ls(args) => list(args).await,
        NetworkCommand::Inspect(args) => inspect(args).await,
        NetworkCommand::Names(args) => names(args).await,
        NetworkCommand::Encrypt(args) => encrypt::exec(args).await,
        NetworkCommand::Rm(args) => remove(args).await,
    }
}

async fn create(args: NetworkCreateArgs) -> Result<(), Failure> {
    let mut request = NetworkCreate {
        subnets: subnets(&args.subnet, &args.gateway, &args.ip_range)?,
        options: options(args.options)?,
        ipam_options: options(args.ipam_options)?,
        name: args.name,
        driver: args.driver,
        ipam: args.ipam_driver,
        ipv6: args.ipv6,
        internal: args.internal,
        mtu: args.mtu,
    };
    if let Some(encrypted) = args.encrypted {
        let by_option = network_options::encryption_of(&request.options).map_err(usage_error)?;
        if by_option.is_some_and(|by_option| by_option != encrypted) {
            return Err(Failure::usage("--encrypted conflicts with an encryption option")
                .with_hint("remove one of them"));
        }
        request.options.insert("encrypted".to_owned(), encrypted.to_string());
    }
    let switches = [(args.multicast, Definition::MULTICAST), (args.floating, Definition::FLOATING)];
    for (_, switch) in switches.into_iter().filter(|(is_on, _)| *is_on) {
        request.options.insert(switch.to_owned(), "true".to_owned());
    }
    // Select the encrypted driver here in the client too. An agent without encryption support then
    // refuses the unknown driver instead of creating an unencrypted network.
    network_options::settle_encryption(&mut request).map_err(usage_error)?;
    let client = args.connection.client();
    let waiting = "waiting for the other members to accept the change";
    let network = if args.force {
        with_progress(waiting, client.create_overlapping_network(&request)).await?
    } else {
        with_progress(waiting, client.create_network(&request)).await?
    };
    for overlap in client.network_overlaps(&network.id.to_string()).await.unwrap_or_default() {
        output::say(&warning(&overlap));
    }
    if network.driver == Definition::ENCRYPTED_OVERLAY
        && matches!(network_options::encryption_of(&request.options), Ok(Some(false)))
    {
        output::say(&format!(
            "warning: `{}` is encrypted, because `weft network encrypt` has encrypted that name",
            network.name
        ));
    }
    if network.driver == Definition::OVERLAY {
        match network_options::encryption_of(&request.options) {
            Ok(Some(false)) => plaintext::name_the_port(&client).await,
            Ok(_) | Err(_) => plaintext::warn_of_network(&client, &network.name).await,
        }
    }
    warn_of_surprises(&client, &network).await;
    if Definition::is_built_in(&request.driver) {
        let unread = |(key, value): &(&String, &String)| {
            !network_options::is_read(key)
                && (*key != GATEWAY_OPTION || !is_provisioned(&request.options))
                && network_options::encryption(key, value)
                    == network_options::EncryptionRequest::Unsaid
        };
        for (key, _) in request.options.iter().filter(unread) {
            output::say(&format!(
                "option `{key}` is stored but has no effect: Weft does not use it"
            ));
        }
    }
    let engines = &wait(&client, &network).await?;
    if args.output.json {
        output::json(&Created { network: &network, engines })?;
    } else {
        output::line(&network.id.to_string())?;
        output::say(&format!("`{}` has {}", network.name, pools(&network)));
    }
    report_creation(&network, engines)
}

/// Prints a warning if this host cannot use the new network, if Docker lacks it, if it lacks IPv6
/// egress, or if its name differs from another network's name only in case.
async fn warn_of_surprises(client: &Client, network: &NetworkResource) {
    let name = &network.name;
    if network.driver == Definition::ENCRYPTED_OVERLAY
        && let Ok(status) = client.attachment_status(Some(name)).await
        && !status.ready
    {
        output::say(&format!("warning: this host cannot attach to `{name}`: {}", status.reason));
    }
    if !is_provisioned(&network.options)
        && Definition::is_built_in(&network.driver)
        && serves_docker(client).await
    {
        output::say(&format!(
            "hint: to use `{name}` in Docker on all hosts, repeat this command with --docker"
        ));
    }
    if is_provisioned(&network.options)
        && network.options.get(GATEWAY_OPTION).is_none_or(|gateway| gateway != "weft")
        && network.subnets.iter().any(|subnet| subnet.pool.is_ipv6())
        && !network.internal
    {
        output::say(&format!(
            "warning: the egress of `{name}` uses `docker_gwbridge`, which has no IPv6 by default; \
             for IPv6 egress, create the network with `-o gateway=weft`"
        ));
    }
    let networks = client.networks(&ListFilter::default()).await.unwrap_or_default();
    let mut others = networks.iter().map(|other| &other.name).filter(|other| *other != name);
    if let Some(other) = others.find(|other| other.eq_ignore_ascii_case(name)) {
        output::say(&format!(
            "warning: `{name}` and `{other}` are separate networks, but DNS does not distinguish \
             their names"
        ));
    }
}

fn usage_error(error: AgentError) -> Failure {
    let failure = Failure::usage(error.message);
    match error.hint {
        Some(hint) => failure.with_hint(hint),
        None => failure,
    }
}

fn warning(overlap: &NetworkOverlap) -> String {
    let NetworkOverlap { subnet, member, route, .. } = overlap;
    if stands_for_default(*route) {
        return format!(
            "warning: `{member}` sends {route} through a VPN or another router; it can no \
             longer reach remote hosts within {subnet}"
        );
    }
    format!(
        "warning: `{member}` has a route to {route}, which overlaps {subnet}: it keeps the \
         route, so its host processes cannot reach endpoints in that range"
    )
}

async fn list(args: NetworkLsArgs) -> Result<(), Failure> {
    let filter = ListFilter { name: args.name, partial_id: None };
    let networks = args.connection.client().networks(&filter).await?;
    let header = ["NAME", "ID", "DRIVER", "SUBNETS", "VNI", "ENDPOINTS HERE", "NOTES"];
    output::list(&args.output, &networks, &header, row)
}

async fn inspect(args: NetworkInspectArgs) -> Result<(), Failure> {
    let detail = if args.verbose { Detail::Verbose } else { Detail::Plain };
    let client = args.connection.client();
    let network = client.network(&args.network, detail).await?;
    if args.output.json {
        return output::json(&network);
    }
    output::fields(&summary(&network))?;
    if !network.endpoints.is_empty() {
        output::line("")?;
        output::table(&endpoint::HEADER, network.endpoints.iter().map(endpoint::row))?;
    }
    network.detail.as_ref().map_or(Ok(()), show_detail)
}

async fn names(args: NetworkNamesArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let before = client.name_mode(&args.network).await?;
    let names = match args.mode {
        Some(mode) => client.set_name_mode(&args.network, mode).await?,
        None => before.clone(),
    };
    if names.mode != before.mode && !names.shared.is_empty() {
        output::warn(format!(
            "several projects have {}; restart the clients that keep the addresses of these names",
            abridged(&names.shared)
        ));
    }
    if args.output.json { output::json(&names) } else { output::line(&names.mode.to_string()) }
}

async fn remove(args: NetworkRmArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let held = if args.force { HeldByEngine::Forget } else { HeldByEngine::Refuse };
    for network in &args.networks {
        let waiting = "waiting for the other members to accept the change";
        let resource = client.network(network, Detail::Plain).await?;
        let before = declared_for(&client, &resource.name).await;
        with_progress(waiting, client.delete_network(network, held)).await?;
        output::say(&format!("removed `{network}`"));
        before
            .iter()
            .for_each(|one| output::say(&output::printable(&format!("removed its {one}"))));
        let engines = wait(&client, &resource).await?;
        warn(&engines, &format!("may still have `{}`", resource.name));
    }
    Ok(())
}

/// Describes a network's policies and exposures. Omits those that the agent fails to list.
async fn declared_for(client: &Client, name: &str) -> Vec<String> {
    let policies = client.policies().await.unwrap_or_default().into_iter();
    let exposures = client.exposures().await.unwrap_or_default().into_iter();
    let policies =
        policies.filter(|one| one.network == name).map(|one| format!("policy `{}`", one.name));
    let exposures = exposures.filter(|one| one.network == name);
    policies.chain(exposures.map(|one| format!("exposure on `{}`", one.node))).collect()
}

/// Assigns each gateway and range to the subnet that contains it.
fn subnets(
    pools: &[IpNetwork],
    gateways: &[IpAddr],
    ranges: &[IpNetwork],
) -> Result<Vec<SubnetRequest>, Failure> {
    let mut subnets: Vec<SubnetRequest> = pools.iter().copied().map(SubnetRequest::of).collect();
    for gateway in gateways {
        let subnet = subnet_of(&mut subnets, *gateway, "gateway", gateway)?;
        if subnet.gateway.replace(*gateway).is_some() {
            return Err(twice("gateway", &subnet.pool));
        }
    }
    for range in ranges {
        let subnet = subnet_of(&mut subnets, range.ip(), "range", range)?;
        if range.prefix() < subnet.pool.prefix() {
            return Err(Failure::usage(format!(
                "the range `{range}` is larger than its subnet `{}`",
                subnet.pool
            )));
        }
        if subnet.range.replace(*range).is_some() {
            return Err(twice("range", &subnet.pool));
        }
    }
    Ok(subnets)
}

fn subnet_of<'a>(
    subnets: &'a mut [SubnetRequest],
    address: IpAddr,
    what: &str,
    shown: &impl ToString,
) -> Result<&'a mut SubnetRequest, Failure> {
    subnets.iter_mut().find(|subnet| subnet.pool.contains(address)).ok_or_else(|| {
        Failure::usage(format!("the {what} `{}` is not in any given subnet", shown.to_string()))
            .with_hint("add its subnet with --subnet")
    })
}

fn twice(what: &str, pool: &IpNetwork) -> Failure {
    Failure::usage(format!("the subnet `{pool}` has more than one {what}"))
}

/// Collects options into a map, and refuses duplicate keys.
pub(crate) fn options(given: Vec<KeyValue>) -> Result<BTreeMap<String, String>, Failure> {
    let mut options = BTreeMap::new();
    for option in given {
        if options.contains_key(&option.key) {
            return Err(Failure::usage(format!("the option `{}` is set twice", option.key)));
        }
        options.insert(option.key, option.value);
    }
    Ok(options)
}

fn pools(network: &NetworkResource) -> String {
    list_or_dash(network.subnets.iter().map(|subnet| subnet.pool))
}

/// Formats the network's VXLAN ids (VNIs). An IPv4 and an IPv6 subnet that form a dual stack share
/// one VNI.
fn vnis(network: &NetworkResource) -> String {
    let mut vnis: Vec<_> = network.subnets.iter().map(|subnet| subnet.vni).collect();
    vnis.dedup();
    list_or_dash(vnis)
}

fn row(network: &NetworkResource) -> Vec<String> {
    let option = |name| (network.options.get(name).is_some_and(|value| value == "true"), name);
    let notes = [
        (is_provisioned(&network.options), "docker"),
        (network.internal, "internal"),
        option(Definition::MULTICAST),
        option(Definition::FLOATING),
        (network.frozen, "frozen"),
        (is_engine_local(&network.name), "one engine's alone"),
    ];
    vec![
        network.name.clone(),
        network.id.short(),
        network.driver.clone(),
        pools(network),
        vnis(network),
        network.endpoints.len().to_string(),
        list_or_dash(notes.iter().filter(|(holds, _)| *holds).map(|(_, note)| note)),
    ]
}

fn summary(network: &NetworkResource) -> Vec<(&'static str, String)> {
    let mut rows = vec![
        ("name", network.name.clone()),
        ("id", network.id.to_string()),
        ("driver", network.driver.clone()),
        ("ipam", network.ipam.clone()),
        ("created by", network.creator.to_string()),
        (
            "mtu",
            network.mtu.map_or_else(|| "derived from the uplink".to_owned(), |mtu| mtu.to_string()),
        ),
        (
            "encrypted",
            if network.driver == Definition::ENCRYPTED_OVERLAY { "yes" } else { "no" }.to_owned(),
        ),
        ("egress", if network.internal { "no (internal)" } else { "yes" }.to_owned()),
    ];
    if network.frozen {
        rows.push(("frozen", "yes: another network has its name or subnet".to_owned()));
    }
    for subnet in &network.subnets {
        let gateway = or_dash(subnet.gateway);
        rows.push(("subnet", format!("{} gateway {gateway} vni {}", subnet.pool, subnet.vni)));
        if let Some(range) = subnet.range {
            rows.push(("  range", range.to_string()));
        }
        for (name, address) in &subnet.auxiliary {
            rows.push(("  set aside", format!("{address} {name}")));
        }
    }
    rows.extend(network.options.iter().map(|(key, value)| ("option", format!("{key}={value}"))));
    rows
}

fn show_detail(detail: &NetworkDetail) -> Result<(), Failure> {
    output::line("")?;
    let nodes = detail.nodes.iter().map(|node| {
        let row = vec![node.name.clone(), node.id.short(), or_dash(node.address)];
        (row, node.encrypted.as_ref())
    });
    tunnel::table(&["NODE", "ID", "ADDRESS"], nodes)?;
    output::line("")?;
    let peers = detail.peers.iter().map(|peer| {
        vec![
            peer.endpoint.short(),
            list_or_dash(&peer.addresses),
            or_dash(peer.mac),
            or_dash(peer.vtep),
            peer.node.short(),
        ]
    });
    output::table(&["ENDPOINT", "ADDRESSES", "MAC", "VTEP", "NODE"], peers)
}

/// The JSON output of `weft network create`.
#[derive(Serialize)]
struct Created<'a> {
    #[serde(flatten)]
    network: &'a NetworkResource,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    engines: &'a [NodeEngine],
}

/// Returns the state of each node's engine, or nothing for a network without `--docker`.
async fn wait(client: &Client, network: &NetworkResource) -> Result<Vec<NodeEngine>, Failure> {
    let Some(network) = DockerNetwork::of(network) else { return Ok(Vec::new()) };
    Ok(with_progress("waiting for Docker on all hosts", network.await_engines(client)).await?)
}

/// Names the hosts with and without the network. Fails if a running engine lacks it.
fn report_creation(network: &NetworkResource, engines: &[NodeEngine]) -> Result<(), Failure> {
    let Some(DockerNetwork { name, is_swarms, .. }) = DockerNetwork::of(network) else {
        return Ok(());
    };
    if let Some(ready) = nodes(engines, |state| *state == EngineState::Ready) {
        let owner = if is_swarms { "the Swarm" } else { "Docker" };
        output::say(&format!("{owner} has `{name}` on {ready}"));
    }
    warn(engines, &format!("lacks `{name}`"));
    let failed =
        nodes(engines, |it| matches!(it, EngineState::Pending(_) | EngineState::Failed(_)));
    let Some(failed) = failed else { return Ok(()) };
    let adopt = format!("; to replace an overlay, then run `weft swarm adopt {name}`");
    let adopt = if is_swarms { adopt.as_str() } else { "" };
    Err(Failure::failed(format!("`{name}` exists, but Docker cannot use it on {failed}"))
        .with_hint(format!(
            "remove the cause on those hosts, and Weft retries by itself; to choose another name \
             or subnet, run `weft network rm {name}`{adopt}"
        )))
}

/// Prints a warning for each engine that is not ready.
fn warn(engines: &[NodeEngine], problem: &str) {
    use EngineState::{Failed, Pending, Unavailable};
    for NodeEngine { node, state } in engines {
        if let Pending(reason) | Unavailable(reason) | Failed(reason) = state {
            output::warn(format!("`{node}` {problem}: {reason}"));
        }
    }
}

fn nodes(engines: &[NodeEngine], selects: fn(&EngineState) -> bool) -> Option<String> {
    let selected = engines.iter().filter(|one| selects(&one.state));
    let names: Vec<_> = selected.map(|one| format!("`{}`", output::printable(&one.node))).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nets(texts: &[&str]) -> Vec<IpNetwork> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn ips(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn gateways_and_ranges_find_their_subnets() {
        let found = subnets(
            &nets(&["10.1.0.0/16", "fd00::/64"]),
            &ips(&["fd00::1", "10.1.0.254"]),
            &nets(&["10.1.128.0/17"]),
        )
        .unwrap();
        assert_eq!(found[0].gateway, Some(ips(&["10.1.0.254"])[0]));
        assert_eq!(found[0].range, Some(nets(&["10.1.128.0/17"])[0]));
        assert_eq!(found[1].gateway, Some(ips(&["fd00::1"])[0]));
    }

    #[test]
    fn misplaced_or_duplicate_gateway_or_range_is_a_usage_error() {
        let pools = nets(&["10.1.0.0/16"]);
        let failures = [
            subnets(&pools, &ips(&["10.2.0.1"]), &[]),
            subnets(&[], &ips(&["10.2.0.1"]), &[]),
            subnets(&pools, &ips(&["10.1.0.1", "10.1.0.2"]), &[]),
            subnets(&pools, &[], &nets(&["10.0.0.0/8"])),
            subnets(&pools, &[], &nets(&["10.1.0.0/15"])),
            subnets(&pools, &[], &nets(&["10.1.0.0/24", "10.1.1.0/24"])),
        ];
        for failure in failures {
            assert_eq!(failure.unwrap_err().code(), 2);
        }
    }

    #[test]
    fn an_option_given_twice_is_a_usage_error() {
        let option = KeyValue { key: "a".to_owned(), value: "b".to_owned() };
        assert_eq!(options(vec![option.clone()]).unwrap().len(), 1);
        assert_eq!(options(vec![option.clone(), option]).unwrap_err().code(), 2);
    }
}
