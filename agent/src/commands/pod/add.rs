//! `weft pod add`.

use cni::libcni::{Cni as _, CniConfig, NetworkConfigList, RuntimeConf};
use cni::types::CniResult;
use cni::types::v100::{Interface, IpConfig, Result as Added};
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_lab::interrupted;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::Namespace;

use crate::cli::PodAddArgs;
use crate::commands::output;
use crate::commands::pod::attachment::{self, Target};
use crate::commands::pod::{configuration, refusal, runtime, waiting};

/// The interface that every namespace has.
const LOOPBACK: &str = "lo";

/// Attaches a namespace to a network and prints the result.
pub(super) async fn exec(args: PodAddArgs) -> Result<(), Failure> {
    let list = configuration::wanted(&args.network)?;
    let target = Target::of(&args.target)?;
    let rt = target.runtime_conf(&args.values);
    let cni = runtime(&args.plugins, &args.cache);
    check_not_attached(&cni, &list, &target, &rt)?;
    check_namespace(&rt).await?;
    warn_of_unused(&list, &rt);

    let result = add(&cni, &list, &rt).await?;
    if args.json {
        return output::json(&result);
    }
    let result = result.to_current().map_err(|error| refusal::of_plugins(&list.name, &error))?;
    output::fields(&summary(&list.name, &rt, &result))
}

/// Runs ADD on the plugins, and rolls back if a signal interrupts them.
async fn add(
    cni: &CniConfig,
    list: &NetworkConfigList,
    rt: &RuntimeConf,
) -> Result<CniResult, Failure> {
    let work = waiting(&list.name);
    let signal = tokio::select! {
        added = with_progress(&work, cni.add_or_rollback(list, rt)) => {
            return added.map_err(|error| refusal::of_plugins(&list.name, &error));
        }
        signal = interrupted() => signal,
    };
    match with_progress("rolling back", cni.del_network_list(list, rt)).await {
        Ok(()) => {
            Err(Failure::failed(format!("stopped by {signal}; all changes were rolled back")))
        }
        Err(error) => Err(Failure::failed(format!(
            "stopped by {signal}, and the rollback failed: {}",
            refusal::message(&error)
        ))
        .with_hint("to retry, run `weft pod del` with the same arguments")),
    }
}

/// Refuses to add an attachment that is already in the CNI cache. ADD would fail, and its rollback
/// would delete the existing attachment.
fn check_not_attached(
    cni: &CniConfig,
    list: &NetworkConfigList,
    target: &Target,
    rt: &RuntimeConf,
) -> Result<(), Failure> {
    let cached = attachment::all(cni)?;
    let is_same = |other: &&cni::libcni::NetworkAttachment| {
        other.network == list.name
            && other.container_id == rt.container_id
            && other.if_name == rt.if_name
    };
    let known = cached.iter().find(is_same).or(target.find(&list.name, &cached)?);
    let Some(known) = known else { return Ok(()) };
    Err(Failure::failed(format!(
        "network `{}` is already attached as `{}` to container `{}`",
        list.name, known.if_name, known.container_id
    ))
    .with_hint("verify the attachment with `weft pod check`, or remove it with `weft pod del`"))
}

/// Refuses a namespace that is invalid, is the host's own, or already has the interface.
async fn check_namespace(rt: &RuntimeConf) -> Result<(), Failure> {
    if rt.netns.is_empty() {
        return Err(Failure::usage("no namespace was specified")
            .with_hint("use --netns or --pid; --container-id only names the attachment"));
    }
    let own = "run as root, and create the namespace with `ip netns add NAME`";
    let refused = |error: NetlinkError| Failure::failed(error.to_string()).with_hint(own);
    let namespace = Namespace::open(&rt.netns).map_err(refused)?;
    if namespace.inode() == Namespace::current().map_err(refused)?.inode() {
        return Err(Failure::failed(format!("`{}` is the host's network namespace", rt.netns))
            .with_hint("plugins need a separate namespace; create one with `ip netns add NAME`"));
    }
    if rt.if_name == LOOPBACK {
        return Ok(());
    }
    let mut connection = Connection::open(&namespace).await.map_err(refused)?;
    if link::find(&mut connection, &rt.if_name).await.map_err(refused)?.is_none() {
        return Ok(());
    }
    Err(Failure::failed(format!("interface `{}` already exists in `{}`", rt.if_name, rt.netns))
        .with_hint("choose another name with --ifname; `weft pod ls` shows whether CNI created it"))
}

/// Warns about capability arguments that no plugin will receive.
fn warn_of_unused(list: &NetworkConfigList, rt: &RuntimeConf) {
    for name in rt.capability_args.keys() {
        let mut plugins = list.plugins.iter();
        if !plugins.any(|plugin| plugin.network.capabilities.get(name) == Some(&true)) {
            output::say(&format!("no plugin of `{}` has the capability `{name}`", list.name));
        }
    }
}

fn summary(network: &str, rt: &RuntimeConf, result: &Added) -> Vec<(&'static str, String)> {
    let mut rows = vec![
        ("network", network.to_owned()),
        ("container", rt.container_id.clone()),
        ("namespace", rt.netns.clone()),
    ];
    rows.extend(result.interfaces.iter().map(|interface| ("interface", describe(interface))));
    rows.extend(result.ips.iter().map(|ip| ("address", place(ip, result))));
    rows.extend(
        result
            .routes
            .iter()
            .map(|route| ("route", format!("{}{}", route.dst, prefixed(" via ", route.gw)))),
    );
    rows.extend(result.dns.nameservers.iter().map(|server| ("name server", server.clone())));
    if !result.dns.search.is_empty() {
        rows.push(("search", result.dns.search.join(" ")));
    }
    rows
}

fn describe(interface: &Interface) -> String {
    let place = if interface.sandbox.is_empty() { "on the host" } else { "in the namespace" };
    let mac = if interface.mac.is_empty() { String::new() } else { format!(" {}", interface.mac) };
    format!("{}{mac} {place}", interface.name)
}

fn place(ip: &IpConfig, result: &Added) -> String {
    let interface = ip.interface.and_then(|index| result.interfaces.get(index));
    let on = prefixed(" on ", interface.map(|interface| &interface.name));
    format!("{}{on}{}", ip.address, prefixed(" gateway ", ip.gateway))
}

/// Formats an optional value with a prefix, or returns an empty string.
fn prefixed<T: ToString>(word: &str, value: Option<T>) -> String {
    value.map_or_else(String::new, |value| format!("{word}{}", value.to_string()))
}
