//! `weft pod gc`.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

use cni::libcni::{Cni as _, CniConfig, GcArgs, NetworkAttachment, NetworkConfigList};
use cni::types::GcAttachment;
use serde::Serialize;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;

use crate::cli::{PodGcArgs, PodNetworkArgs};
use crate::commands::output;
use crate::commands::pod::attachment::{self, Presence};
use crate::commands::pod::ls::{HEADER, Listed};
use crate::commands::pod::{configuration, refusal, runtime, waiting};

/// The name prefix of a cache entry that is being written.
const UNFINISHED: char = '.';

/// The result of a garbage collection or a dry run.
#[derive(Debug, Serialize)]
struct Collection<'a> {
    network: &'a str,
    dry_run: bool,
    removed: Vec<Listed>,
    kept: Vec<Listed>,
}

/// Removes the attachments of namespaces that no longer exist.
pub(super) async fn exec(args: PodGcArgs) -> Result<(), Failure> {
    let cni = runtime(&args.plugins, &args.cache);
    let cached = attachment::all(&cni)?;
    let list = wanted(&args.network, &cached)?;
    check_cache_complete(&args.cache.cache_dir, &list.name, &cached)?;
    let of_network = cached.into_iter().filter(|attachment| attachment.network == list.name);
    let (stale, kept): (Vec<_>, Vec<_>) =
        of_network.partition(|attachment| Presence::of(&attachment.netns) == Presence::Gone);
    let listed = |attachment: &NetworkAttachment| Listed::of(attachment, &cni);
    let (removed, done) = if args.dry_run {
        (stale.iter().map(listed).collect(), Ok(()))
    } else {
        with_progress(&waiting(&list.name), collect(&cni, &list, &stale, &kept)).await
    };
    let kept = kept.iter().map(listed).collect();
    let collection = Collection { network: &list.name, dry_run: args.dry_run, removed, kept };
    let printed = if args.output.json { output::json(&collection) } else { print(&collection) };
    printed.and(done)
}

/// Finds the network's configuration, falling back to the cache if it is no longer configured.
fn wanted(
    network: &PodNetworkArgs,
    cached: &[NetworkAttachment],
) -> Result<NetworkConfigList, Failure> {
    configuration::wanted(network).or_else(|failure| {
        let mut of_network = cached.iter().filter(|a| network.network.as_ref() == Some(&a.network));
        of_network.find_map(|a| configuration::from_cache(a).ok()).ok_or(failure)
    })
}

/// Runs DEL for each stale attachment with its cached configuration, then runs GC unless the list
/// sets `disableGC`. Returns the removed attachments, and the errors.
async fn collect(
    cni: &CniConfig,
    list: &NetworkConfigList,
    stale: &[NetworkAttachment],
    kept: &[NetworkAttachment],
) -> (Vec<Listed>, Result<(), Failure>) {
    let key = |attachment: &NetworkAttachment| GcAttachment {
        container_id: attachment.container_id.clone(),
        if_name: attachment.if_name.clone(),
    };
    let mut args = GcArgs { valid_attachments: kept.iter().map(key).collect() };
    let (mut removed, mut causes) = (Vec::new(), Vec::new());
    for attachment in stale {
        // Read the addresses first, because DEL removes them from the cache.
        let listed = Listed::of(attachment, cni);
        let from_cache = configuration::from_cache(attachment).ok();
        let mut rt = attachment.runtime_conf();
        // In CNI, an empty path means that the namespace is gone. Plugins would try to enter any
        // other path.
        rt.netns.clear();
        let made_with = from_cache.as_ref().unwrap_or(list);
        if let Err(error) = cni.del_network_list(made_with, &rt).await {
            causes.push(format!("`{}`: {}", attachment.container_id, refusal::message(&error)));
            // DEL failed, so list the attachment as still in use. GC then leaves its state in the
            // plugins, and DEL can be retried.
            args.valid_attachments.push(key(attachment));
        } else {
            removed.push(listed);
        }
    }
    if let Err(error) = cni.gc_network_list(list, Some(&args)).await {
        causes.push(refusal::message(&error));
    }
    if causes.is_empty() {
        return (removed, Ok(()));
    }
    let sentence =
        format!("garbage collection of `{}` is incomplete: {}", list.name, causes.join("; "));
    let failure = Failure::failed(sentence)
        .with_hint("the remaining attachments stay in the cache; try again");
    (removed, Err(failure))
}

fn print(collection: &Collection<'_>) -> Result<(), Failure> {
    if !collection.removed.is_empty() {
        output::table(&HEADER, collection.removed.iter().map(Listed::row))?;
    }
    let (gone, stay) = (collection.removed.len(), collection.kept.len());
    let verb = if collection.dry_run { "would be removed" } else { "removed" };
    output::say(&format!("`{}`: {gone} {verb}, {stay} in use", collection.network));
    for id in collection.kept.iter().filter_map(Listed::id_if_presence_unknown) {
        output::say(&format!(
            "cannot determine whether `{id}` is in use; if it has exited, run: \
             weft pod del {} --container-id {id}",
            collection.network
        ));
    }
    Ok(())
}

/// Fails if the CNI cache has an unreadable entry for this network. The entry's attachment would be
/// missing from the list of attachments in use, so GC would remove it.
fn check_cache_complete(
    cache_dir: &Path,
    network: &str,
    cached: &[NetworkAttachment],
) -> Result<(), Failure> {
    let results = cache_dir.join("results");
    let unread = |error: std::io::Error| {
        Failure::failed(format!("the cache `{}` cannot be read: {error}", results.display()))
            .with_hint("GC needs the cache to find the attachments in use; check --cache-dir")
    };
    let known: BTreeSet<String> =
        cached.iter().map(|a| format!("{}-{}-{}", a.network, a.container_id, a.if_name)).collect();
    let prefix = format!("{network}-");
    for entry in std::fs::read_dir(&results).map_err(unread)? {
        let name = entry.map_err(unread)?.file_name().to_string_lossy().into_owned();
        if name.starts_with(UNFINISHED) || !name.starts_with(&prefix) || known.contains(&name) {
            continue;
        }
        // Ignore an entry that was removed concurrently.
        let path = results.join(&name);
        if std::fs::symlink_metadata(&path).is_err_and(|it| it.kind() == ErrorKind::NotFound) {
            continue;
        }
        let error = format!("the cache entry `{}` cannot be read", path.display());
        return Err(Failure::failed(error).with_hint(
            "the attachment may be in use; inspect the file, and remove it if it is obsolete",
        ));
    }
    Ok(())
}
