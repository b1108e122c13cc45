//! A trace on a host whose agent does not run, made by the command itself. Its own containers are
//! in the state file; those of other hosts are known to the kernel and to the resolver, which both
//! go on without an agent. Nothing is changed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_agent_client::runtime_info::RuntimeInfo;
use weft_agent_diagnostics::trace::report::{HostResult, report, unattended};
use weft_agent_diagnostics::trace::side::{Elsewhere, Far, Kernel, Underlay};
use weft_api::control::{ContainerResource, ControlError, TraceEnd, TraceReport, TraceRequest};
use weft_api::{Definition, EndpointId, Mac, NetworkId, NodeId};
use weft_node::Node;
use weft_overlay::names;
use weft_overlay::netlink::{Namespace, observe_network};
use weft_overlay::observed::ObservedNamespace;

use super::walk::{Ground, PATIENT, Toward, Walk};
use super::{End, Found, Pair, Paired, SHORT_ID, container, describe, dns, own, pair};
use crate::control::Answer;
use crate::controller::is_called;
use crate::core::Settings;
use crate::core::cluster::restore_node;
use crate::identity::Identity;
use crate::store::Store;

/// What can be named.
const KNOWN: &str = "no agent runs here: name a container of this host, and the other end by its \
                     address; or trace on another host";

/// What is left of an agent.
pub struct Alone {
    node: Node,
    run_dir: PathBuf,
    /// What the kernel has of the networks with endpoints here.
    networks: BTreeMap<NetworkId, ObservedNamespace>,
}

impl Alone {
    /// Reads the state and the kernel.
    pub async fn read(places: RuntimeInfo) -> anyhow::Result<Self> {
        let RuntimeInfo { name, advertise, state, run_dir, namespace } = places;
        // From anywhere else, another host's routes and rules would be judged.
        let is_there = namespace == Some(Namespace::current()?.inode());
        ensure!(is_there, "its host is another network namespace than this command's");
        // An agent in a container knows its places by other names.
        ensure!(run_dir.is_dir(), "`{}` is not there", run_dir.display());
        let store = Store::copy_of(&state)?;
        let mut identity = Identity::load(&store)?.context("this node is in no cluster")?;
        identity.next_boot().context("no randomness")?;
        let settings = Settings { name, advertise, rest: Duration::ZERO };
        let node = restore_node(&store, &identity, &settings, Instant::now())?;
        let mut networks = BTreeMap::new();
        for Definition { id, driver, .. } in node.db().definitions() {
            if Definition::is_built_in(driver) && node.endpoints().of(*id).next().is_some() {
                let there = observe_network(&run_dir.join("netns"), &names::namespace(*id)).await?;
                networks.insert(*id, there);
            }
        }
        Ok(Self { node, run_dir, networks })
    }

    /// Follows the way of a packet as far as this host has it.
    pub async fn trace(&self, request: &TraceRequest) -> Answer<TraceReport> {
        let (from, to) = (self.here(&request.from), self.here(&request.to));
        let (from, to) = match (from.is_empty(), to.is_empty()) {
            (false, false) => {
                let shares =
                    |one: &ContainerResource| to.iter().any(|to| to.network_id == one.network_id);
                // One of that name on another host may be in the same network.
                let beyond = if from.iter().any(shares) {
                    None
                } else {
                    self.beyond(&from, &request.to).await.ok()
                };
                let beyond = beyond.filter(|found| matches!(found, Found::Containers(_)));
                (Found::Containers(from), beyond.unwrap_or(Found::Containers(to)))
            }
            (false, true) => {
                (Found::Containers(from.clone()), self.beyond(&from, &request.to).await?)
            }
            (true, false) => (self.beyond(&to, &request.from).await?, Found::Containers(to)),
            (true, true) => {
                let error = "neither of the two is a container of this host";
                return Err(ControlError::not_found(error).with_hint(KNOWN));
            }
        };
        let Pair { from, to, from_addresses, to_addresses } = match pair(request, from, to)? {
            Paired::Together(pair) => *pair,
            Paired::Apart(report) => return Ok(*report),
        };
        let (near, far) = tokio::join!(
            self.part(&from, &to, &to_addresses),
            self.part(&to, &from, &from_addresses)
        );
        let told = |end, addresses| {
            let end = describe(end, addresses);
            TraceEnd { endpoint: end.endpoint.filter(|id| *id != EndpointId::default()), ..end }
        };
        Ok(report(told(&from, &from_addresses), told(&to, &to_addresses), near, far))
    }

    /// Finds the containers of this host that a text means.
    fn here(&self, text: &str) -> Vec<ContainerResource> {
        let is_meant = |one: &ContainerResource| {
            text.parse().is_ok_and(|ip| one.addresses.contains(&ip))
                || is_called(one, &text.trim_end_matches('.').to_ascii_lowercase())
                || text.len() >= SHORT_ID && one.endpoint.to_string().starts_with(text)
        };
        let endpoints = self.networks.keys().flat_map(|id| self.node.endpoints().of(*id));
        endpoints.map(|endpoint| own(&self.node, endpoint)).filter(is_meant).collect()
    }

    /// Finds what a text means to a container of this host, in one of its networks or outside.
    async fn beyond(&self, near: &[ContainerResource], text: &str) -> Answer<Found> {
        let given = text.parse::<IpAddr>().ok();
        let addresses = match given {
            Some(ip) => vec![ip],
            None => self.look_up(near, text).await.unwrap_or_default(),
        };
        for one in near {
            let Some(network) = self.node.db().definition(one.network_id) else { continue };
            let is_inside = |ip: &IpAddr| {
                network.subnets.iter().any(|of| of.pool.contains(*ip) && of.gateway != Some(*ip))
            };
            let addresses: Vec<_> = addresses.iter().copied().filter(is_inside).collect();
            let Some(first) = addresses.first() else { continue };
            let v4 = addresses.iter().filter(|ip| ip.is_ipv4()).count();
            if v4 > 1 || addresses.len() - v4 > 1 {
                let error = format!("`{text}` means several, such as {first}");
                return Err(ControlError::conflict(error).with_hint("give the address of one"));
            }
            let vtep = self.entries(network.id, *first).and_then(|(_, vtep)| vtep);
            let mut members = self.node.db().members().filter(|member| !member.state.is_gone());
            let host = members.find(|member| Some(member.addr.ip()) == vtep);
            // The kernel has no ids.
            return Ok(Found::Containers(vec![ContainerResource {
                name: text.to_owned(),
                names: Vec::new(),
                endpoint: EndpointId::default(),
                host: host.map_or("?".to_owned(), |host| self.node.member_name(host.id)),
                node: NodeId::default(),
                addresses,
                ..one.clone()
            }]));
        }
        given.map(Found::Outside).ok_or_else(|| {
            ControlError::not_found(format!("`{text}` is not found by name")).with_hint(KNOWN)
        })
    }

    async fn look_up(&self, near: &[ContainerResource], text: &str) -> Option<Vec<IpAddr>> {
        let sandbox = self.node.endpoints().get(near.first()?.endpoint)?.sandbox.as_ref()?;
        let namespace = container::open(&sandbox.key).ok()?;
        let found = dns::addresses(&namespace, text).await;
        let first = *found.first()?;
        if near.iter().any(|one| self.entries(one.network_id, first).is_some()) {
            return Some(found);
        }
        // The address of a service is behind no host: its containers are meant.
        let behind = dns::addresses(&namespace, &format!("tasks.{text}")).await;
        Some(if behind.is_empty() { found } else { behind })
    }

    /// The MAC that the kernel has for an address, and the host for that.
    fn entries(&self, network: NetworkId, ip: IpAddr) -> Option<(Mac, Option<IpAddr>)> {
        self.networks.get(&network)?.vxlans.values().find_map(|device| {
            let mac = device.neighbours.iter().find(|entry| entry.ip == ip)?.mac;
            Some((mac, device.fdb.iter().find(|entry| entry.mac == mac).map(|entry| entry.vtep)))
        })
    }

    async fn part(&self, own: &End, other: &End, to: &[IpAddr]) -> HostResult {
        let End::Container(own) = own else { return HostResult::External };
        let (Some(endpoint), Some(definition)) =
            (self.node.endpoints().get(own.endpoint), self.node.db().definition(own.network_id))
        else {
            return HostResult::NoLocalAgent;
        };
        let peer = to.first().and_then(|ip| self.entries(own.network_id, *ip));
        let walk = Walk {
            host: own.host.clone(),
            endpoint: endpoint.clone(),
            definition: definition.clone(),
            to: to.to_vec(),
            toward: match other {
                End::Container(_) => Toward::Network(peer.and_then(|(_, vtep)| vtep)),
                End::Outside(_) => Toward::Outside,
            },
        };
        let far = async {
            let End::Container(other) = other else { return walk.outside().await };
            if let Some(beside) = self.node.endpoints().get(other.endpoint) {
                return Far::Here(beside.mac);
            }
            Far::Elsewhere(Box::new(Elsewhere {
                host: other.host.clone(),
                device: walk.device(to.first(), names::vxlan),
                peer,
                underlay: Underlay::Untried("only an agent probes tunnels".to_owned()),
            }))
        };
        let there = self.networks.get(&own.network_id).cloned().unwrap_or_default();
        let ground = Ground {
            run_dir: &self.run_dir,
            size: there.vxlans.values().map(|device| device.shape.mtu).min().unwrap_or(u32::MAX),
            kernel: Some(Kernel { there, amiss: Vec::new(), is_unattended: true }),
            pace: PATIENT,
        };
        HostResult::Observed(unattended(&own.host, walk.take(ground, far, async { None }).await))
    }
}
