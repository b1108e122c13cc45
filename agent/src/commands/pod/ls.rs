//! `weft pod ls`.

use cni::libcni::{CniConfig, NetworkAttachment};
use serde::Serialize;
use weft_agent_client::failure::Failure;

use crate::cli::PodLsArgs;
use crate::commands::output;
use crate::commands::pod::attachment::{self, Presence};
use crate::commands::pod::configuration::Directory;

/// The table header for [`Listed::row`].
pub(super) const HEADER: [&str; 6] =
    ["NETWORK", "CONTAINER", "INTERFACE", "ADDRESSES", "NAMESPACE", "NOTES"];

/// An attachment in the command's output.
#[derive(Debug, Serialize)]
pub(super) struct Listed {
    network: String,
    container_id: String,
    ifname: String,
    netns: String,
    addresses: Vec<String>,
    namespace: Presence,
    /// Whether the CNI configuration directory has a configuration for this attachment's network.
    #[serde(skip_serializing_if = "Option::is_none")]
    configured: Option<bool>,
}

impl Listed {
    /// Builds the listing of a cached attachment.
    pub(super) fn of(attachment: &NetworkAttachment, cni: &CniConfig) -> Self {
        Self {
            network: attachment.network.clone(),
            container_id: attachment.container_id.clone(),
            ifname: attachment.if_name.clone(),
            netns: attachment.netns.clone(),
            addresses: attachment::result(attachment, cni)
                .iter()
                .flat_map(|result| &result.ips)
                .map(|ip| ip.address.to_string())
                .collect(),
            namespace: Presence::of(&attachment.netns),
            configured: None,
        }
    }

    /// Returns the container id if it is unknown whether the namespace still exists.
    pub(super) fn id_if_presence_unknown(&self) -> Option<&str> {
        (self.namespace == Presence::Unknown).then_some(&self.container_id)
    }

    /// Returns the attachment's table row.
    pub(super) fn row(&self) -> Vec<String> {
        let notes = [
            (self.namespace == Presence::Gone, "namespace gone"),
            (self.namespace == Presence::Unknown, "namespace unknown"),
            (self.configured == Some(false), "not configured"),
        ];
        vec![
            self.network.clone(),
            self.container_id.clone(),
            self.ifname.clone(),
            output::list_or_dash(&self.addresses),
            output::or_dash(Some(&self.netns).filter(|netns| !netns.is_empty())),
            output::list_or_dash(notes.iter().filter(|(holds, _)| *holds).map(|(_, note)| note)),
        ]
    }
}

/// Lists the cached attachments.
pub(super) fn exec(args: &PodLsArgs) -> Result<(), Failure> {
    let cni = CniConfig::with_cache_dir(Vec::new(), &args.cache.cache_dir, None);
    let directory = Directory::read(&args.conf_dir)?;
    let mut cached = attachment::all(&cni)?;
    cached.retain(|attachment| {
        args.network.as_ref().is_none_or(|network| attachment.network == *network)
            && args.container_id.as_ref().is_none_or(|id| attachment.container_id == *id)
    });
    let listed: Vec<Listed> = cached
        .iter()
        .map(|attachment| {
            let configured = Some(directory.has(&attachment.network));
            Listed { configured, ..Listed::of(attachment, &cni) }
        })
        .collect();
    output::list(&args.output, &listed, &HEADER, Listed::row)
}
