//! What the agent adds to a [walk](super::walk) from one of its containers: its plan, its tables,
//! and probes of the tunnel.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use weft_agent_diagnostics::doctor::tunnels::Tried;
use weft_agent_diagnostics::peer_messages::{FarEnd, PathRequest};
use weft_agent_diagnostics::trace::Side;
use weft_agent_diagnostics::trace::side::{Elsewhere, Far, Kernel, Lookup, Underlay};
use weft_agent_diagnostics::tunnels::{Peer, ends};
use weft_api::control::ControlError;
use weft_api::driver::DriverError;
use weft_api::{Definition, Mac, NetworkId, NodeId};
use weft_node::Node;
use weft_overlay::{PEER_TABLE, PeerRecord, names};

use super::walk::{Ground, PATIENT, QUICK, Toward, Walk};
use super::{container, dns};
use crate::control::Answer;
use crate::diagnostics::Diagnostics;

/// How long the probes of a tunnel may take.
const PROBING_MAX: Duration = Duration::from_secs(5);
/// How long it may take to agree on keys.
const AGREEING_MAX: Duration = Duration::from_millis(1500);
/// How long news of an endpoint may be on their way from the table to the kernel.
const NEWS_MAX: Duration = Duration::from_millis(400);

/// What this node knows of both ends.
struct Plan {
    walk: Walk,
    far: Known,
}

/// What it knows of the other one.
enum Known {
    Here(Option<Mac>),
    Elsewhere(Peering),
    Outside,
}

struct Peering {
    node: NodeId,
    host: String,
    address: IpAddr,
    record: Option<PeerRecord>,
    port: Option<u16>,
    asker: NodeId,
}

impl Plan {
    fn of(node: &Node, question: PathRequest) -> Answer<Self> {
        let endpoint = node.endpoints().get(question.endpoint).cloned();
        let endpoint = endpoint.ok_or_else(|| ControlError::not_found("the endpoint has ended"))?;
        let definition = node.db().definition(endpoint.network).cloned();
        let definition = definition.ok_or_else(|| ControlError::not_found("no such network"))?;
        if !Definition::is_built_in(&definition.driver) {
            let error = format!("`{}` is a network of a plugin", definition.name);
            return Err(ControlError::invalid(error));
        }
        let far = match question.far {
            None => Known::Outside,
            Some(far) => match node.endpoints().get(far.endpoint) {
                Some(far) => Known::Here(far.mac),
                None => Known::Elsewhere(Peering::of(node, endpoint.network, far)?),
            },
        };
        let host = node.member_name(node.id());
        let toward = match &far {
            Known::Here(_) => Toward::Network(None),
            Known::Elsewhere(far) => Toward::Network(Some(far.address)),
            Known::Outside => Toward::Outside,
        };
        Ok(Self { walk: Walk { host, endpoint, definition, to: question.to, toward }, far })
    }
}

impl Peering {
    fn of(node: &Node, network: NetworkId, far: FarEnd) -> Answer<Self> {
        let key = far.endpoint.to_string();
        let entries = node.db().walk_counting(network, PEER_TABLE);
        let entry = entries.into_iter().find(|entry| *entry.key == key);
        let member = node.db().member(far.node);
        let member = member.ok_or_else(|| ControlError::not_found("its host has left"))?;
        Ok(Self {
            node: far.node,
            host: node.member_name(far.node),
            address: member.addr.ip(),
            record: entry.and_then(|entry| PeerRecord::decode(&entry.value).ok()),
            port: ends::ports(node).get(&far.node).copied(),
            asker: node.id(),
        })
    }
}

impl Diagnostics {
    /// Looks at the way from an endpoint of this host, and sends packets along it.
    pub(in crate::diagnostics) async fn side(&self, question: PathRequest) -> Answer<Side> {
        let (mut plan, mut kernel) = self.plan(question.clone()).await?;
        if matches!(&kernel, Ok(kernel) if lacks_news(kernel, &plan)) {
            tokio::time::sleep(NEWS_MAX).await;
            (plan, kernel) = self.plan(question.clone()).await?;
        }
        if let Err(error) = &kernel {
            tracing::debug!(%error, "the kernel was not read for a trace");
        }
        let ground = Ground {
            run_dir: &self.controller.settings().run_dir,
            size: self.size_of(&plan.walk.definition),
            kernel: kernel.ok(),
            pace: if question.again { PATIENT } else { QUICK },
        };
        let lookup = async { self.look_up(&plan, question.name.as_deref()?).await };
        let deciphered = self.deciphered(&plan).await;
        let side = plan.walk.take(ground, self.explore(&plan), lookup).await;
        let is_deaf = deciphered.is_some() && deciphered == self.deciphered(&plan).await;
        Ok(Side { deaf_at: is_deaf.then_some(self.controller.settings().wireguard_port), ..side })
    }

    /// Bytes that have come by the encrypted tunnel from the other end's host, where there is one.
    async fn deciphered(&self, plan: &Plan) -> Option<u64> {
        let Known::Elsewhere(far) = &plan.far else { return None };
        if !plan.walk.definition.is_encrypted() {
            return None;
        }
        self.controller.encrypted_tunnels().await.get(&far.node).map(|tunnel| tunnel.received_bytes)
    }

    async fn plan(&self, question: PathRequest) -> Answer<(Plan, Result<Kernel, DriverError>)> {
        let plan = self.controller.node(move |node, _| Plan::of(node, question)).await??;
        let kernel = self.controller.overlay().look(plan.walk.endpoint.network).await;
        Ok((plan, kernel))
    }

    /// Looks the other end up where programs of the container would. None where that is not ours
    /// to answer.
    async fn look_up(&self, plan: &Plan, name: &str) -> Option<Lookup> {
        let sandbox = &plan.walk.endpoint.sandbox.as_ref()?.key;
        let namespace = container::open(sandbox).ok()?;
        let (served, ended) = self.controller.dns().state();
        let outcome = match (served.get(sandbox), &ended) {
            (Some(None), _) => dns::look_up(&namespace, name, &plan.walk.to).await,
            (Some(Some(error)), _) | (None, Some(error)) => Err(error.clone()),
            (None, None) => return None,
        };
        Some(Lookup { name: name.to_owned(), outcome })
    }

    /// Octets of the largest packet that containers of a network send.
    fn size_of(&self, network: &Definition) -> u32 {
        let largest = self.controller.largest_mtu(&network.driver);
        network.mtu.map_or(largest, |mtu| mtu.min(largest))
    }

    /// Looks at what is between this host and the other end.
    async fn explore(&self, plan: &Plan) -> Far {
        match &plan.far {
            Known::Here(mac) => Far::Here(*mac),
            Known::Elsewhere(far) => Far::Elsewhere(Box::new(Elsewhere {
                host: far.host.clone(),
                device: plan.walk.device(plan.walk.to.first(), names::vxlan),
                peer: far.record.as_ref().map(|record| (record.mac, Some(record.vtep))),
                underlay: self.underlay(plan, far).await,
            })),
            Known::Outside => plan.walk.outside().await,
        }
    }

    async fn underlay(&self, plan: &Plan, far: &Peering) -> Underlay {
        if plan.walk.definition.is_encrypted() {
            let (agreed, port) = self.controller.agrees_with(far.node, AGREEING_MAX).await;
            return Underlay::Encrypted { agreed, port };
        }
        if let Some(why) = self.tunnels.broken() {
            return Underlay::Untried(format!("no probe can arrive at this host: {why}"));
        }
        let way = self.way(self.size_of(&plan.walk.definition)).await;
        let peer = Peer { asker: far.asker, address: far.address };
        let deadline = Instant::now() + PROBING_MAX;
        let outcome = self.try_path(peer, far.port, way.size, deadline).await;
        Underlay::Plain(way, Tried { id: far.node, name: far.host.clone(), outcome })
    }
}

/// Tells whether the plan itself lacks the other end, of which the table has heard already.
fn lacks_news(kernel: &Kernel, plan: &Plan) -> bool {
    let Known::Elsewhere(far) = &plan.far else { return false };
    let Some(record) = &far.record else { return true };
    let device = plan.walk.device(plan.walk.to.first(), names::vxlan);
    let Some(there) = kernel.there.vxlans.get(&device) else { return false };
    let has = |ip: &IpAddr| there.neighbours.iter().any(|n| n.ip == *ip && n.mac == record.mac);
    let has_host = there.fdb.iter().any(|e| e.mac == record.mac && e.vtep == record.vtep);
    kernel.amiss.is_empty() && !(has_host && plan.walk.to.iter().all(has))
}
