//! Inspects this host's containers for policy requests and for `weft doctor`.

use std::collections::{BTreeMap, BTreeSet};

use weft_agent_diagnostics::doctor::policy::{self, Bypass, Loss, NetworkObservation};
use weft_agent_diagnostics::peer_messages::{Survey, SurveyDepth};
use weft_agent_diagnostics::probe::sockets::tcp_connections;
use weft_api::NetworkId;
use weft_api::control::Check;
use weft_node::access::is_docker_id;
use weft_node::endpoints::Endpoint;
use weft_node::{Node, policies};
use weft_overlay::netlink::{Connection, Namespace, address, link};
use weft_policy::{Mode, Port, Protocol, Topology, Zone};

use crate::control::Answer;
use crate::diagnostics::Diagnostics;

/// A local container of a network.
struct Container {
    endpoint: Endpoint,
    namespace: Namespace,
    /// The MAC addresses of its interfaces that a policy filters.
    filtered: BTreeSet<weft_api::Mac>,
}

impl Container {
    /// Lists the interfaces with a global address, other than the filtered ones.
    async fn bypasses(&self) -> Vec<Bypass> {
        let read = async {
            let mut connection = Connection::open(&self.namespace).await.ok()?;
            link::list(&mut connection).await.ok().zip(address::list(&mut connection).await.ok())
        };
        let (links, addresses) = read.await.unwrap_or_default();
        let is_filtered =
            |link: &link::Link| link.mac.is_some_and(|mac| self.filtered.contains(&mac));
        let others = links.into_iter().filter(|it| it.up && it.name != "lo" && !is_filtered(it));
        let bypasses = others.filter_map(|link| {
            let (_, address) = addresses.iter().find(|(index, _)| *index == link.index)?;
            Some(Bypass {
                container: self.endpoint.called(),
                interface: link.name,
                address: address.ip(),
            })
        });
        bypasses.collect()
    }

    /// Lists the open TCP connections in the network. A connection between two containers is listed
    /// only by its server, which sees the real client and not a virtual IP.
    fn connections(&self, topology: &Topology) -> Vec<(std::net::IpAddr, std::net::IpAddr, Port)> {
        let mut all = tcp_connections(&self.namespace);
        all.retain(|(client, server)| {
            let is_outbound = topology.zone_of(server.ip().into()) != Zone::Container;
            let own = if is_outbound { client.ip() } else { server.ip() };
            client.ip() != server.ip() && self.endpoint.has(own)
        });
        let port = |number| Port { protocol: Protocol::TCP, number };
        all.into_iter()
            .map(|(client, server)| (client.ip(), server.ip(), port(server.port())))
            .collect()
    }
}

/// Reports the policies that no later network will receive.
fn unbound_checks(node: &Node) -> Vec<Check> {
    let checks = policies::waiting::unbound(node).into_iter().filter_map(|one| {
        let cause = if is_docker_id(&one.network) {
            Loss::UnnamedNetwork
        } else if one.is_lost {
            Loss::OlderNode
        } else {
            node.db().definition_by_name(&one.network).map(|_| Loss::ThirdPartyDriver)?
        };
        Some(policy::lost(&one.network, &one.name, cause))
    });
    checks.collect()
}

impl Diagnostics {
    async fn local_containers(&self, network: NetworkId) -> Answer<Vec<Container>> {
        let protected = self.enforcer.networks();
        let found = self.core.with_endpoints(move |all| {
            let is_filtered =
                |one: &Endpoint| one.network == network || protected.contains_key(&one.network);
            let mut filtered = BTreeMap::<&str, BTreeSet<_>>::new();
            for one in all.all().filter(|one| is_filtered(one)) {
                one.sandbox
                    .iter()
                    .for_each(|it| filtered.entry(&it.key).or_default().extend(one.mac));
            }
            let joined = all.of(network).filter_map(|one| {
                let key = &one.sandbox.as_ref()?.key;
                Some((one.clone(), key.clone(), filtered.get(key.as_str())?.clone()))
            });
            joined.collect::<Vec<_>>()
        });
        let containers = found.await?.into_iter().filter_map(|(endpoint, key, filtered)| {
            Some(Container { endpoint, namespace: weft_agent_dns::namespace(&key)?, filtered })
        });
        Ok(containers.collect())
    }

    /// Reports this node's containers in a network.
    pub(in crate::diagnostics) async fn survey(
        &self,
        network: NetworkId,
        depth: SurveyDepth,
    ) -> Answer<Survey> {
        let mut topology = self.local_topology(network).await?;
        let own = self.core.with_node(|node, _| node.id()).await?;
        topology.members.retain(|member| member.node == own);
        let mut survey = Survey { members: topology.members.clone(), ..Survey::default() };
        if depth == SurveyDepth::Members {
            return Ok(survey);
        }
        survey.unavailable = self.overlay.check_policies().await?.unavailable;
        if survey.unavailable.is_some() {
            survey.members.iter_mut().for_each(|member| member.identity = None);
        }
        let mut counts = BTreeMap::<_, u64>::new();
        for container in self.local_containers(network).await? {
            survey.bypasses.extend(container.bypasses().await);
            if depth == SurveyDepth::Connections {
                container
                    .connections(&topology)
                    .into_iter()
                    .for_each(|it| *counts.entry(it).or_default() += 1);
            }
        }
        survey.connections =
            counts.into_iter().map(|((from, to, port), n)| (from, to, port, n)).collect();
        Ok(survey)
    }

    /// Returns the `weft doctor` checks of the network policies.
    pub(in crate::diagnostics) async fn policy_checks(&self) -> Answer<Vec<Check>> {
        let mut observations = Vec::new();
        for (id, network) in self.enforcer.networks() {
            if self.core.with_node(move |node, _| node.db().is_deleted(id)).await? {
                continue;
            }
            let mut bypasses = Vec::new();
            for container in self.local_containers(id).await? {
                bypasses.extend(container.bypasses().await);
            }
            let members = network.topology.members.clone();
            let named = self.core.with_node(move |node, _| {
                let own =
                    members.iter().filter(|it| it.node == node.id()).map(|it| it.name.clone());
                let unidentified = members.iter().filter(|member| member.identity.is_none());
                let unidentified =
                    unidentified.map(|it| (node.member_name(it.node), it.name.clone()));
                (own.collect(), unidentified.collect())
            });
            let (containers, unidentified) = named.await?;
            observations.push(NetworkObservation {
                name: network.name.clone(),
                is_enforced: network.policies().iter().any(|policy| policy.mode == Mode::Enforce),
                error: network.error.clone(),
                containers,
                unidentified,
                bypasses,
            });
        }
        let conflicts = self.core.with_node(|node, _| {
            let all = policies::versions(node).into_iter();
            let all = all.flat_map(|(id, versions)| versions.into_iter().map(move |one| (id, one)));
            let conflicts = all.filter(|(_, (_, version))| !version.overruled.is_empty());
            let describe = |(id, (name, version)): (_, (String, _))| {
                let text = policies::describe_conflict(node, &version);
                format!("policy `{name}` of network `{}` {text}", node.network_name(id))
            };
            conflicts.map(describe).collect::<Vec<_>>()
        });
        let status = self.overlay.policy_status().await;
        let mut checks = self.core.with_node(|node, _| unbound_checks(node)).await?;
        checks.extend(policy::checks(&status, &observations, &conflicts.await?));
        Ok(checks)
    }
}
