//! Finds the container that owns a namespace, from the processes in it. Docker identifies endpoints
//! by internal ids that users do not recognise.

use std::collections::BTreeSet;
use std::fs;

use weft_agent_diagnostics::probe::processes::inode;
use weft_api::control::{AttachmentKey, EndpointResource};
use weft_collections::SortedMap;

use super::Endpoints;

/// Number of hexadecimal digits in a container id.
const ID_DIGITS: usize = 64;

impl Endpoints {
    /// Adds container ids to Docker endpoints. This works only if the agent can see the container's
    /// processes and their cgroup path contains the container id.
    pub(crate) async fn with_container_ids(
        &self,
        mut endpoints: Vec<EndpointResource>,
    ) -> Vec<EndpointResource> {
        let of_engines = self.core.read_endpoints(|all| {
            let of_engines = all.all().filter(|endpoint| endpoint.engine.is_some());
            of_engines.map(|endpoint| endpoint.id).collect::<BTreeSet<_>>()
        });
        // While the agent stops, the endpoints are returned without container ids.
        let of_engines = of_engines.await.unwrap_or_default();
        let unknown = |endpoint: &EndpointResource| {
            let sandbox = endpoint.sandbox.as_ref().filter(|_| of_engines.contains(&endpoint.id));
            sandbox.and_then(|sandbox| inode(&sandbox.key))
        };
        let wanted: SortedMap<u64, Option<String>> =
            endpoints.iter().filter_map(unknown).map(|inode| (inode, None)).collect();
        if wanted.is_empty() {
            return endpoints;
        }
        let found = tokio::task::spawn_blocking(move || find(wanted)).await.unwrap_or_default();
        for endpoint in &mut endpoints {
            let id = unknown(endpoint).and_then(|inode| found.get(&inode).cloned().flatten());
            if let Some(container_id) = id {
                // Leave the interface name empty: the engine chooses it inside the container.
                endpoint.container = Some(AttachmentKey { container_id, ifname: String::new() });
            }
        }
        endpoints
    }
}

/// Maps namespace inodes to container ids, in one pass over `/proc`.
fn find(mut wanted: SortedMap<u64, Option<String>>) -> SortedMap<u64, Option<String>> {
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let path = entry.path();
        let Some(inode) = inode(path.join("ns/net")) else { continue };
        if let Some(id @ None) = wanted.get_mut(&inode) {
            *id = fs::read_to_string(path.join("cgroup")).ok().and_then(|text| container(&text));
        }
    }
    wanted
}

/// Extracts the container id from the contents of `/proc/PID/cgroup` (cgroups(7)).
fn container(cgroup: &str) -> Option<String> {
    let mut words = cgroup.rsplit(|c: char| !c.is_ascii_hexdigit());
    words.find(|word| word.len() == ID_DIGITS).map(ToOwned::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_id_is_parsed_from_cgroup_paths() {
        let id = "0123456789abcdef".repeat(4);
        for text in [
            format!("0::/system.slice/docker-{id}.scope\n"),
            format!("12:pids:/docker/{id}\n1:name=systemd:/docker/{id}\n"),
            format!("0::/../{id}\n"),
        ] {
            assert_eq!(container(&text).as_ref(), Some(&id), "{text}");
        }
        assert_eq!(container("0::/user.slice/user-0.slice/session-1.scope\n"), None);
    }
}
