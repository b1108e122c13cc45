//! Creates and deletes networks through proposals that peers must accept, and lists networks from
//! the replicated definitions. Their addresses and tables are in submodules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weft_agent_client::docker_networks::{DOCKER_OPTION, is_provisioned};
use weft_agent_client::network_options::{self, bridge, validate_subnet};
use weft_agent_diagnostics::doctor::overlap;
use weft_agent_docker::provisioning::with_docker_flag;
use weft_api::control::{
    AgentError, AttachedNode, ErrorCode, ListFilter, NetworkCreate, NetworkDetail, NetworkPeer,
    NetworkResource,
};
use weft_api::driver::Scope;
use weft_api::{Definition, NetworkId, Vni};
use weft_collections::SharedSort;
use weft_networkdb::{Entry, ProposalError};
use weft_node::State;
use weft_node::encryption::Plaintext;
use weft_node::endpoints::{Endpoint, Reply};
use weft_node::policies::{self, ICC_OPTION};
use weft_node::swarm::swarm_network_id;
use weft_node::{Node, access};
use weft_planner::PeerRecord;

use crate::control::{Answer, Detail, ErrorKind, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::core::identity::random_id;
use crate::core::queries::Entries;
use crate::drivers::overlay_driver::options::VXLAN_IDS;
use crate::drivers::registry::IpamDriver;
use crate::drivers::third_party::{self, ThirdParty};
use crate::host::{HostRouting, Uplink, WireGuard};
use crate::runtime::errors::record_error;
use crate::runtime::settings::Settings;

pub(crate) mod addresses;
pub(crate) mod encryption;
pub(crate) mod name_modes;
pub(crate) mod requests;
pub(crate) mod tables;

/// Maximum length of a network name, in bytes.
const NAME_BYTES_MAX: usize = 128;

const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates, inspects and deletes the cluster's networks.
#[derive(Debug)]
pub(crate) struct Networks {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) third_party: Arc<ThirdParty>,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) uplink: Arc<Uplink>,
    pub(crate) routing: Arc<HostRouting>,
    pub(crate) wireguard: Arc<WireGuard>,
}

impl Networks {
    pub(crate) async fn list(&self, filter: ListFilter) -> Answer<Vec<NetworkResource>> {
        let listed = self.core.read(move |state| {
            let definitions = state.definitions();
            let matching = definitions
                .filter(|definition| filter.matches(&definition.id.to_string(), &definition.name));
            matching.map(|definition| resource(state, definition)).collect::<Vec<_>>()
        });
        let mut networks = listed.await?;
        networks.shared_sort_by(|one, other| one.name.cmp(&other.name));
        Ok(networks)
    }

    pub(crate) async fn inspect(
        &self,
        network: &NetworkRef,
        detail: Detail,
    ) -> Answer<NetworkResource> {
        let definition = self.definitions.resolve(network).await?;
        let (is_encrypted, state) = (definition.is_encrypted(), self.core.state().await?);
        let mut network = resource(&state, &definition);
        if detail == Detail::Verbose {
            let records = self.core.peer_records(definition.id, Entries::Live).await?;
            network.detail = Some(network_detail(&state, definition.id, &records));
        }
        if let Some(detail) = network.detail.as_mut().filter(|_| is_encrypted) {
            let mut tunnels = self.wireguard.tunnels().await;
            detail.nodes.iter_mut().for_each(|node| node.encrypted = tunnels.remove(&node.id));
        }
        Ok(network)
    }

    /// Creates a network unless it overlaps a member's on-link subnets. Returns the existing
    /// network if its name and settings match.
    pub(crate) async fn create(&self, request: NetworkCreate) -> Answer<NetworkResource> {
        // A node that has just joined may not have published its routes yet.
        self.routing.publish().await;
        self.routing.check_subnet_overlap(&request).await?;
        self.create_overlapping(request).await
    }

    /// Creates a network without the subnet overlap check.
    pub(crate) async fn create_overlapping(
        &self,
        request: NetworkCreate,
    ) -> Answer<NetworkResource> {
        let plaintext = match network_options::encryption_of(&request.options) {
            Ok(Some(false)) => Plaintext::Requested,
            Ok(Some(true) | None) | Err(_) => Plaintext::UnlessDefault,
        };
        let request = self.checked(request).await?;
        let scope = self.third_party.network_driver(&request.driver).await?.capability.data_scope;
        let ipam = self.third_party.ipam_driver(&request.ipam).await?;
        match self.define_with_pools((request.clone(), plaintext), &ipam, scope).await {
            // A peer created the same network concurrently. Retry once, so that this node uses the
            // pools that the IPAM plugin allocated to the peer.
            Err(error) if error.kind() == ErrorKind::Conflict && !ipam.driver.is_built_in() => {
                self.define_with_pools((request, plaintext), &ipam, scope).await
            }
            settled => settled,
        }
    }

    /// Completes a request, and runs the checks that do not depend on other networks.
    pub(crate) async fn checked(&self, request: NetworkCreate) -> Answer<NetworkCreate> {
        let request = self.resolve_encryption(request).await?;
        validate(&request)?;
        self.check_mtu(&request)?;
        Ok(request)
    }

    async fn define_with_pools(
        &self,
        (request, plaintext): (NetworkCreate, Plaintext),
        ipam: &IpamDriver,
        scope: Scope,
    ) -> Answer<NetworkResource> {
        let id = NetworkId::from_bytes(random_id()?);
        let _lock = self.third_party.lock_pools(id).await;
        let defined = match self.third_party.request_pools(id, request, ipam, scope).await {
            Ok(request) => self.propose_definition(id, request, plaintext).await,
            Err(error) => Err(error),
        };
        self.third_party.release_pools_locked(id).await;
        defined
    }

    async fn propose_definition(
        &self,
        id: NetworkId,
        mut request: NetworkCreate,
        plaintext: Plaintext,
    ) -> Answer<NetworkResource> {
        // Earlier releases stored Docker's option and ignored it. An option of Weft's own turns it
        // into a policy, so that an upgrade does not cut the traffic of their networks.
        if Definition::is_built_in(&request.driver) && bridge::disables_icc(&request.options) {
            request.options.insert(ICC_OPTION.to_owned(), "false".to_owned());
        }
        // An existing network gains `--docker` once its other settings have matched.
        let existing = self.definitions.named(&request.name).await?;
        let adds_docker = is_provisioned(&request.options)
            && existing.is_some_and(|existing| !is_provisioned(&existing.options));
        if adds_docker {
            request.options.remove(DOCKER_OPTION);
        }
        let vnis = explicit_vnis(&request.options)?;
        let define = move |node: &mut Node, call, now| {
            node.define_network_with(id, (request, plaintext), vnis, call, now);
        };
        let Reply::Network(definition) = requests::submit(&self.core, define).await? else {
            return Err(AgentError::internal("unexpected reply to a network request"));
        };
        if definition.id == id {
            tracing::info!(network = %id, name = definition.name, "network created");
            self.settings.journal.note_network(&definition.name, "was created");
        }
        if adds_docker {
            let id = definition.id;
            let added = self.core.write(move |state| access::add_docker(state, id));
            added.await?.map_err(|error| record_error("the flag --docker", &error))?;
        }
        self.core.read(move |state| resource(state, &definition)).await
    }

    fn check_mtu(&self, request: &NetworkCreate) -> Answer<()> {
        let maximum = self.uplink.largest_mtu(&request.driver);
        let is_encrypted = request.driver == Definition::ENCRYPTED_OVERLAY;
        let overhead = if is_encrypted { "VXLAN and WireGuard" } else { "VXLAN" };
        match request.mtu {
            Some(mtu) if mtu > maximum => {
                let message = format!(
                    "MTU `{mtu}` is too large for this host's uplink with the overhead of \
                     {overhead}"
                );
                Err(AgentError::with_code(ErrorCode::MtuTooLarge { maximum }, message)
                    .with_hint(format!("use at most {maximum}, or omit --mtu")))
            }
            Some(mtu) if mtu < 68 => {
                Err(AgentError::invalid(format!("MTU `{mtu}` is too small for IPv4"))
                    .with_hint("use at least 68, or 1280 with IPv6"))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(crate) async fn delete(&self, network: &NetworkRef) -> Answer<()> {
        let definition = self.definitions.resolve(network).await?;
        self.check_not_accessed(&definition).await?;
        // For a Swarm network, check here whether peers still use it. Peers refuse the deletion of
        // any other network that they use, but not of a Swarm network.
        if swarm_network_id(&definition).is_some() {
            let (network, own) = (definition.id, self.core.node_id().await?);
            let mut nodes = self.definitions.attached_members(network).await?;
            nodes.retain(|node| *node != own);
            if !nodes.is_empty() {
                let error = ProposalError::InUse { network, nodes };
                return Err(requests::proposal_error(&self.core, error).await);
            }
        }
        self.delete_definition(&definition).await?;
        self.remove_waiting(&definition.name).await
    }

    /// Refuses to delete an exposed network, or one with a published service.
    async fn check_not_accessed(&self, network: &Definition) -> Answer<()> {
        let (id, name) = (network.id, network.name.clone());
        self.core
            .read(move |state| {
                if let Some((_, service)) = access::by_service(state).keys().find(|key| key.0 == id)
                {
                    let error = format!("network `{name}` has the published service `{service}`");
                    let hint = format!("run `weft service rm {service} --network {name}` first");
                    return Err(AgentError::forbidden(error).with_hint(hint));
                }
                if let Some((_, host)) = access::exposures(state).keys().find(|key| key.0 == id) {
                    let error =
                        format!("network `{name}` is exposed on `{}`", state.member_name(*host));
                    let hint = format!("run `weft unexpose {name}` on that node first");
                    return Err(AgentError::forbidden(error).with_hint(hint));
                }
                Ok(())
            })
            .await?
    }

    /// Deletes a network without local endpoints, if the peers accept.
    pub(crate) async fn delete_definition(&self, definition: &Definition) -> Answer<()> {
        let id = definition.id;
        requests::submit(&self.core, move |node, call, now| node.abandon_network(id, call, now))
            .await?;
        let _pools = self.third_party.lock_pools(definition.id).await;
        self.third_party.record_pools_to_release(definition).await?;
        let outcome = self.propose_deletion(definition).await;
        self.third_party.release_pools_locked(definition.id).await;
        outcome
    }

    /// Deletes a network that the Swarm has removed, even if nodes have endpoints in it.
    pub(crate) async fn delete_removed(&self, definition: &Definition) -> Answer<()> {
        match self.propose_deletion(definition).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            outcome => outcome,
        }
    }

    async fn propose_deletion(&self, definition: &Definition) -> Answer<()> {
        let network = definition.id;
        let delete = move |node: &mut Node, now| node.with_db(now, |db| db.undefine(network, now));
        if let Err(error) = requests::propose(&self.core, delete).await? {
            return Err(requests::proposal_error(&self.core, error).await);
        }
        tracing::info!(network = %definition.id, name = definition.name, "network deleted");
        self.settings.journal.note_network(&definition.name, "was deleted");
        Ok(())
    }

    /// Creates a network, or returns the existing one with the same name and matching settings.
    pub(crate) async fn get_or_create(&self, request: NetworkCreate) -> Answer<Definition> {
        let made = self.create(request).await?;
        self.definitions.get(made.id).await?.ok_or_else(|| {
            AgentError::transient(format!("network `{}` was deleted concurrently", made.name))
        })
    }

    /// Deletes an unused network. Returns `false` if any node still uses the network. For a Swarm
    /// network, only live nodes count.
    pub(crate) async fn delete_if_unused(&self, network: NetworkId) -> Answer<bool> {
        // Give the hosts that expose the network time to detach, once no engine uses it.
        let is_done = move |state: &State| !access::waiting::is_being_released(state, network);
        self.core.wait_until(RELEASE_TIMEOUT, is_done).await?;
        if self.core.read_endpoints(move |all| all.in_use(network)).await? {
            return Ok(false);
        }
        // Do not propose the deletion while a peer is attached. The peer would refuse the proposal,
        // and while the proposal was pending, nothing new could attach to the network.
        let has_peers = move |state: &State| {
            let is_swarms = state.definition(network).and_then(swarm_network_id).is_some();
            let is_failed = |id| state.member(id).is_some_and(|member| !member.state.is_live());
            state
                .attached(network)
                .into_iter()
                .any(|id| id != state.id() && !(is_swarms && is_failed(id)))
        };
        if self.core.read(has_peers).await? {
            return Ok(false);
        }
        let deletion = async {
            let definition =
                self.definitions.resolve(&NetworkRef::new(network.to_string())).await?;
            self.delete_definition(&definition).await
        };
        match deletion.await {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
            Err(error) if error.kind() == ErrorKind::Forbidden => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Decides whether the requested network is encrypted. If the request does not specify it, an
    /// existing network keeps its setting and a new one gets the default. A name that
    /// `weft network encrypt` has encrypted overrides the request.
    async fn resolve_encryption(&self, mut request: NetworkCreate) -> Answer<NetworkCreate> {
        let requested = network_options::settle_encryption(&mut request)?;
        let existing = self.definitions.named(&request.name).await?;
        let is_required = self.definitions.requires_encryption(&request.name).await?;
        if let (Some(requested), Some(existing)) = (requested, &existing)
            && Definition::is_built_in(&existing.driver)
            && requested != existing.is_encrypted()
            && !is_required
        {
            return Err(encryption::mismatch_error(existing));
        }
        if is_required && request.driver == Definition::OVERLAY {
            Definition::ENCRYPTED_OVERLAY.clone_into(&mut request.driver);
        }
        let by_default = self.wireguard.encrypts_by_default().await?;
        match requested {
            Some(true) => {}
            // Remove the option that disables encryption from the request. Keep the option only if
            // the existing network has it too, so that the settings still match: older releases
            // stored the option in the network's definition.
            Some(false) => request.options.retain(|key, value| {
                let is_kept = existing.as_ref().is_some_and(|n| n.options.contains_key(key));
                is_kept
                    || network_options::encryption(key, value)
                        == network_options::EncryptionRequest::Unsaid
            }),
            None if request.driver == Definition::OVERLAY
                && existing.map_or(by_default, |n| n.is_encrypted()) =>
            {
                Definition::ENCRYPTED_OVERLAY.clone_into(&mut request.driver);
            }
            None => {}
        }
        Ok(request)
    }

    /// Removes what would wait for the next network of this name.
    pub(crate) async fn remove_waiting(&self, name: &str) -> Answer<()> {
        let network = name.to_owned();
        let removed = self.core.write(move |state| {
            let policies = policies::waiting::remove_all(state, &network);
            [policies, access::waiting::remove(state, &network, |_| true)].concat()
        });
        removed.await?.map_err(|error| {
            AgentError::internal(format!(
                "network `{name}` was removed, but its policies or exposures remain: {error}"
            ))
        })
    }
}

/// Validates the syntax of a network's name.
pub(crate) fn check_network_name(name: &str) -> Answer<()> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(AgentError::invalid(format!("network name `{name}` has {} bytes", name.len()))
            .with_hint(format!("use 1 to {NAME_BYTES_MAX} bytes")));
    }
    let fits = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if !name.chars().all(fits) || !name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return Err(AgentError::invalid(format!("network name `{name}` is not allowed"))
            .with_hint("use letters, digits, `_`, `.` and `-`, and begin with a letter or digit"));
    }
    Ok(())
}

/// Runs the checks that need no cluster state.
fn validate(request: &NetworkCreate) -> Answer<()> {
    check_network_name(&request.name)?;
    explicit_vnis(&request.options)?;
    if Definition::is_built_in(&request.driver) {
        network_options::check(&request.options)?;
    }
    if request.options.contains_key(third_party::CHOICE) {
        return Err(AgentError::invalid(format!(
            "option `{}` is reserved for the agent",
            third_party::CHOICE
        ))
        .with_hint("pass IPAM driver options with --ipam-opt"));
    }
    for (index, subnet) in request.subnets.iter().enumerate() {
        validate_subnet(subnet)?;
        let mut before = request.subnets[..index].iter();
        let overlapping = before.find(|other| overlap(other.pool, subnet.pool));
        if let Some(other) = overlapping {
            return Err(AgentError::invalid(format!(
                "subnets `{}` and `{}` overlap",
                other.pool, subnet.pool
            )));
        }
    }
    Ok(())
}

fn explicit_vnis(options: &BTreeMap<String, String>) -> Answer<Vec<Vni>> {
    let Some(list) = options.get(VXLAN_IDS) else { return Ok(Vec::new()) };
    let parse = |part: &str| {
        part.trim().parse::<u32>().ok().and_then(|number| Vni::new(number).ok()).ok_or_else(|| {
            AgentError::invalid(format!("option `{VXLAN_IDS}` has an invalid VNI `{part}`"))
                .with_hint("use numbers from 1 to 16777215, separated by commas")
        })
    };
    list.split(',').map(parse).collect()
}

/// Builds the API resource for a network, with its local endpoints.
fn resource(state: &State, definition: &Definition) -> NetworkResource {
    let definition = with_docker_flag(state, definition);
    NetworkResource {
        frozen: state.is_frozen(definition.id),
        endpoints: state.endpoints().of(definition.id).map(Endpoint::resource).collect(),
        name: definition.name,
        id: definition.id,
        driver: definition.driver,
        ipam: definition.ipam,
        subnets: definition.subnets,
        options: definition.options,
        mtu: definition.mtu,
        internal: definition.internal,
        creator: definition.stamp.node,
        detail: None,
    }
}

fn network_detail(state: &State, id: NetworkId, records: &[(Entry, PeerRecord)]) -> NetworkDetail {
    let nodes = state
        .attached(id)
        .into_iter()
        .map(|id| {
            let member = state.member(id);
            AttachedNode {
                id,
                name: member.map(|member| member.name.clone()).unwrap_or_default(),
                address: member.map(|member| member.addr.ip()),
                encrypted: None,
            }
        })
        .collect();
    let peers = records
        .iter()
        .filter_map(|(entry, record)| {
            Some(NetworkPeer {
                endpoint: entry.key.parse().ok()?,
                addresses: record.v4.into_iter().chain(record.v6).collect(),
                mac: Some(record.mac),
                vtep: Some(record.vtep),
                node: entry.owner,
            })
        })
        .collect();
    NetworkDetail { nodes, peers }
}
