//! Deliberate bugs that test the simulator's checks. Each invariant must catch at least one.
//!
//! The production code has no hooks for them. Instead, the simulated disk, kernel, controller or
//! network misbehaves.

use ipnetwork::IpNetwork;
use weft_api::{Definition, NetworkId, NodeId, Space, Vni, Write};
use weft_collections::SortedMap;
use weft_ipam::read_ranges;
use weft_networkdb::RecordKind;
use weft_node::endpoints::Endpoint;
use weft_planner::op::{KernelOp, Origin};

use super::Nodes;
use super::invariant::Invariant;

/// A deliberate bug that the simulator injects to test its own checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutation {
    /// The disk gives an endpoint the address of another endpoint in its network.
    HandsOutTwice,
    /// Released addresses have no reuse delay.
    SkipsRest,
    /// Every request for a specific address is refused as "in use".
    RefusesNamed,
    /// The driver never reports that it created an endpoint.
    NeverMakes,
    /// The driver never reports that an endpoint joined its sandbox.
    NeverJoins,
    /// The driver never reports that an endpoint left its sandbox.
    NeverLeaves,
    /// The driver never reports that it deleted an endpoint.
    NeverEnds,
    /// The disk keeps the record of a deleted endpoint.
    KeepsRecord,
    /// Reservations that engines abandoned never expire.
    ForgetsBookings,
    /// A driver is asked twice to join an endpoint.
    RepeatsWork,
    /// A node leaves the cluster without transferring its address ranges to a peer.
    LeavesWithoutHandOver,
    /// The disk loses the write that records a node's transfer of an address range to a peer.
    KeepsWhatItGave,
    /// The disk writes the first version of a cluster-wide record instead of the current version.
    WritesOldRecord,
    /// A table entry is delivered again after the entry was deleted.
    ReplaysRecord,
    /// The disk of a readmitted node keeps the networks from its lockout.
    KeepsRecordsFromOutside,
    /// The simulator hides a partition from the invariant checks, so it looks to them as if
    /// networks were created without the agreement of the other members.
    UnseenSplit,
    /// A network is reported with the VNI of another network.
    TellsVniTwice,
    /// The disk loses the record that a node has accepted a change proposed by a peer.
    LosesAcceptance,
    /// A tunnel device is created with another network's VNI.
    MixesNetworks,
    /// VXLAN devices are created in the host's namespace, so encrypted networks bypass WireGuard.
    SendsPlain,
    /// The driver omits the replicated table entry that announces a new endpoint to other nodes.
    ForgetsEntry,
    /// The executor does not remove FDB entries.
    ForgetsFdbDelete,
    /// The resolver is not notified of removed containers.
    ForgetsGone,
    /// The catalog is not stored.
    LosesCatalog,
    /// The driver does not receive the forwarding entries from the stored catalog.
    SkipsStoredEntries,
    /// The network repeats each datagram for ever.
    Floods,
    /// A network creation that the cluster refused is reported to the client as successful.
    AcknowledgesRefused,
    /// The disk cuts a record in half.
    DamagesRecord,
    /// A removal needs a majority of the local member list, instead of the voters.
    SkipsQuorum,
    /// A node does not announce its release, so disposable nodes keep their votes.
    HidesUpgrade,
    /// The driver also receives the entries of containers whose nodes have lost their addresses.
    ForwardsToDuplicates,
    /// The limit on records is so high that the cluster never archives its removal markers.
    NeverArchives,
    /// The disk loses the archive's pages, but still drops the markers.
    LosesArchive,
    /// A restored disk keeps its latest write counts, so that they do not reveal the restore.
    KeepsHistory,
    /// A member reports its switch to WireGuard before its data path has received the plan.
    ReportsSwitchEarly,
    /// The disk loses the records that encrypt a running network.
    LosesEncryption,
    /// The driver creates a network from a definition that was read before the switch.
    CreatesFromOldDefinition,
}

impl Mutation {
    /// All deliberate bugs, at least one for each invariant.
    pub const ALL: [Self; 37] = [
        Self::HandsOutTwice,
        Self::SkipsRest,
        Self::RefusesNamed,
        Self::NeverMakes,
        Self::NeverJoins,
        Self::NeverLeaves,
        Self::NeverEnds,
        Self::KeepsRecord,
        Self::ForgetsBookings,
        Self::RepeatsWork,
        Self::LeavesWithoutHandOver,
        Self::KeepsWhatItGave,
        Self::WritesOldRecord,
        Self::ReplaysRecord,
        Self::KeepsRecordsFromOutside,
        Self::UnseenSplit,
        Self::TellsVniTwice,
        Self::LosesAcceptance,
        Self::MixesNetworks,
        Self::SendsPlain,
        Self::ForgetsEntry,
        Self::ForgetsFdbDelete,
        Self::ForgetsGone,
        Self::LosesCatalog,
        Self::SkipsStoredEntries,
        Self::Floods,
        Self::AcknowledgesRefused,
        Self::DamagesRecord,
        Self::SkipsQuorum,
        Self::HidesUpgrade,
        Self::ForwardsToDuplicates,
        Self::NeverArchives,
        Self::LosesArchive,
        Self::KeepsHistory,
        Self::ReportsSwitchEarly,
        Self::LosesEncryption,
        Self::CreatesFromOldDefinition,
    ];

    /// Returns the invariant whose check must detect this bug.
    pub const fn breaks(self) -> Invariant {
        match self {
            Self::HandsOutTwice | Self::KeepsRecord => Invariant::OneEndpointAnAddress,
            Self::SkipsQuorum => Invariant::NoMutualRemoval,
            Self::HidesUpgrade => Invariant::GroupFailureHeals,
            Self::ForwardsToDuplicates => Invariant::OneReachableHolder,
            Self::SkipsRest => Invariant::AddressesRest,
            Self::RefusesNamed => Invariant::NamedIsGiven,
            Self::NeverMakes | Self::NeverJoins | Self::NeverLeaves | Self::NeverEnds => {
                Invariant::EndpointsSettle
            }
            Self::ForgetsBookings => Invariant::AddressesReturn,
            Self::RepeatsWork => Invariant::AskedOnce,
            Self::LeavesWithoutHandOver => Invariant::RangesPartition,
            Self::KeepsWhatItGave => Invariant::OneDurableOwner,
            Self::WritesOldRecord | Self::LosesArchive => Invariant::VersionsGrow,
            Self::NeverArchives => Invariant::NothingAccumulates,
            Self::ReplaysRecord => Invariant::NothingResurrects,
            Self::KeepsRecordsFromOutside => Invariant::EvictionIsFinal,
            Self::UnseenSplit => Invariant::OneNetworkAName,
            Self::TellsVniTwice => Invariant::VniForEver,
            Self::LosesAcceptance => Invariant::ProposalsKnown,
            Self::MixesNetworks => Invariant::NetworksApart,
            Self::SendsPlain | Self::ReportsSwitchEarly | Self::CreatesFromOldDefinition => {
                Invariant::EncryptedStaysSo
            }
            Self::ForgetsEntry | Self::KeepsHistory => Invariant::EntriesWhole,
            Self::ForgetsFdbDelete => Invariant::KernelAsPlanned,
            Self::ForgetsGone => Invariant::ResolverKnows,
            Self::LosesCatalog | Self::SkipsStoredEntries => Invariant::RestartsLoseNothing,
            Self::Floods => Invariant::QueuesBounded,
            // The comparison with the model finds the lost records before a reboot needs them.
            Self::AcknowledgesRefused | Self::LosesEncryption => Invariant::NodesEqualModel,
            Self::DamagesRecord => Invariant::NoFault,
        }
    }
}

/// The deliberate bug (mutation) that is enabled in this run, and its state.
#[derive(Debug, Default)]
pub(super) struct Planted {
    pub(super) mutation: Option<Mutation>,
    /// The record key and address of one existing endpoint in each network.
    granted: SortedMap<NetworkId, (Vec<u8>, IpNetwork)>,
    vni: Option<Vni>,
    first: SortedMap<(usize, Vec<u8>), Vec<u8>>,
    writes: u64,
}

impl Planted {
    pub(super) fn is(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Applies the enabled deliberate bug to the definition of a newly active network.
    pub(super) fn mutate_definition(&mut self, mut definition: Definition) -> Definition {
        if self.is(Mutation::TellsVniTwice) {
            for subnet in &mut definition.subnets {
                subnet.vni = *self.vni.get_or_insert(subnet.vni);
            }
        }
        definition
    }

    /// Rewrites an endpoint's record to use the address of another endpoint in its network.
    fn double(&mut self, key: &[u8], value: &[u8]) -> Vec<u8> {
        let mut endpoint: Endpoint = serde_json::from_slice(value).expect("written by a node");
        let other = self.granted.entry(endpoint.network);
        endpoint.address = endpoint.address.map(|own| other.or_insert((key.to_vec(), own)).1);
        serde_json::to_vec(&endpoint).expect("it was read just now")
    }

    /// Applies the enabled deliberate bug to a disk write. Returns `None` if the write is lost.
    pub(super) fn write(
        &mut self,
        (host, node): (usize, Option<NodeId>),
        write: Write,
        old: Option<&[u8]>,
    ) -> Option<Write> {
        let is_ranges =
            write.space == Space::Records && write.key.first() == Some(&RecordKind::RANGES.0);
        match self.mutation {
            Some(Mutation::KeepsWhatItGave) if is_ranges => {
                let states = old.zip(write.value.as_deref()).zip(node);
                let gives =
                    states.is_some_and(|((old, new), node)| owns(new, node) < owns(old, node));
                (!gives).then_some(write)
            }
            Some(Mutation::WritesOldRecord) if is_ranges && write.value.is_some() => {
                self.writes += 1;
                let key = (host, write.key.clone());
                let value = write.value.clone().unwrap_or_default();
                let first = self.first.entry(key).or_insert(value);
                let value =
                    if self.writes.is_multiple_of(5) { Some(first.clone()) } else { write.value };
                Some(Write { value, ..write })
            }
            Some(Mutation::LosesArchive) if write.space == Space::Records => {
                (write.key[0] != RecordKind::ARCHIVED_NETWORKS.0).then_some(write)
            }
            Some(Mutation::LosesEncryption) if write.space == Space::Records => {
                let is_switch = write.key[0] == RecordKind::DEFINITION.0 && old.is_some();
                let is_requirement = write.key[1..].starts_with(&[&[0xff; 16][..], b"E"].concat());
                (!is_switch && !is_requirement || write.value.is_none()).then_some(write)
            }
            Some(Mutation::LosesAcceptance)
                if write.space == Space::Proposals && write.key.first() == Some(&b'h') =>
            {
                None
            }
            Some(Mutation::KeepsRecord) if Endpoint::is_key(&write.key) => {
                write.value.is_some().then_some(write)
            }
            Some(Mutation::HandsOutTwice) if Endpoint::is_key(&write.key) => {
                // Drop a deleted endpoint's address from the candidates for duplication. Using it
                // would violate the reuse delay, instead of the invariant that this deliberate bug
                // tests.
                self.granted.retain(|_, (key, _)| *key != write.key || write.value.is_some());
                let value = write.value.map(|value| self.double(&write.key, &value));
                Some(Write { value, ..write })
            }
            Some(Mutation::DamagesRecord) if write.space == Space::Members => {
                let cut = write.value.map(|value| value[..value.len() / 2].to_vec());
                Some(Write { value: cut, ..write })
            }
            _ => Some(write),
        }
    }
}

/// Returns how many values `node` owns in the encoded allocation ranges `ranges`.
fn owns(ranges: &[u8], node: NodeId) -> u128 {
    let spans = read_ranges(ranges).ok().flatten().unwrap_or_default();
    let own = spans.iter().filter(|span| span.owner == node);
    own.map(|span| span.last - span.first + 1).sum()
}

impl Nodes {
    /// Applies the enabled deliberate bug to a kernel operation. Returns `None` if the operation is
    /// dropped.
    pub(super) fn mutate_op(&self, host: usize, op: KernelOp) -> Option<KernelOp> {
        match (self.planted.mutation, op) {
            (Some(Mutation::ForgetsFdbDelete), KernelOp::RemoveFdb { .. }) => None,
            (Some(Mutation::MixesNetworks), KernelOp::EnsureVxlan { namespace, mut vxlan }) => {
                let here = &self.hosts[host].tunnels;
                let all = self.hosts.iter().flat_map(|host| &host.tunnels);
                let other =
                    all.into_iter().find(|(vni, of)| **of != namespace && !here.contains_key(vni));
                if let Some((vni, _)) = other {
                    vxlan.vni = *vni;
                }
                Some(KernelOp::EnsureVxlan { namespace, vxlan })
            }
            (Some(Mutation::SendsPlain), KernelOp::EnsureVxlan { namespace, mut vxlan }) => {
                vxlan.origin = Origin::Host;
                Some(KernelOp::EnsureVxlan { namespace, vxlan })
            }
            (_, op) => Some(op),
        }
    }
}
