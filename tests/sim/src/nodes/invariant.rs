//! The invariants, and the report of a violation.

use std::fmt;

/// An invariant. docs/contributing/testing.md lists when each is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// No IP address is assigned to two existing endpoints.
    OneEndpointAnAddress,
    /// No host forwards to or resolves two running containers with the same address.
    OneReachableHolder,
    /// Without `--force`, no two groups remove each other, and a removal has one author.
    NoMutualRemoval,
    /// If all disposable nodes fail at once, three permanent nodes remove them without an operator,
    /// and a new disposable node can allocate.
    GroupFailureHeals,
    /// A released address is not reused during the reuse delay, unless the node has no other free
    /// address.
    AddressesRest,
    /// A request for a specific unused address is not refused as "in use".
    NamedIsGiven,
    /// No endpoint stays half-created or half-deleted, in memory or on disk, and each client call
    /// gets exactly one response.
    EndpointsSettle,
    /// No address stays allocated to an endpoint that will never exist.
    AddressesReturn,
    /// No driver is asked to join a joined endpoint, or to delete a deleted object.
    AskedOnce,
    /// Every address, pool and VNI has exactly one owner, which is a cluster member.
    RangesPartition,
    /// At most one node's disk records that node as the owner of an address, pool or VNI.
    OneDurableOwner,
    /// A stored cluster-wide record is never replaced by an older version.
    VersionsGrow,
    /// Deleted objects never reappear, nor do nodes that left or were removed with `weft forget`.
    NothingResurrects,
    /// Nothing that a node writes after its eviction, and no node that joins with the revoked key,
    /// reaches a node that has the new key.
    EvictionIsFinal,
    /// The records that count against the limit depend only on what exists now.
    NothingAccumulates,
    /// Each name and pool belongs to one network. If a partition produced two conflicting networks,
    /// one of them accepts no new endpoints.
    OneNetworkAName,
    /// A VNI is never reused for another network.
    VniForEver,
    /// A successful proposal (a change that peers must accept, such as creating a network) is on
    /// the disk of every node that had to accept it.
    ProposalsKnown,
    /// No frame of one network arrives in another.
    NetworksApart,
    /// No packet of an encrypted network leaves a host in plaintext.
    EncryptedStaysSo,
    /// Without partitions, each replicated table contains exactly the entries that live nodes own.
    EntriesWhole,
    /// After convergence, each kernel has exactly the entries that the remote endpoints need.
    KernelAsPlanned,
    /// Each resolver has all endpoint names and each virtual IP's backends, and no stale records.
    ResolverKnows,
    /// Restarting any agents in any order removes no running container's forwarding entry, name or
    /// backend, and an agent selects the same backends after its restart as before.
    RestartsLoseNothing,
    /// Queues are bounded.
    QueuesBounded,
    /// After convergence, every node's state equals the state that the reference model expects.
    NodesEqualModel,
    /// No agent panics, raises an alarm, or fails to start from its disk.
    NoFault,
}

impl Invariant {
    /// All invariants.
    pub const ALL: [Self; 27] = [
        Self::OneEndpointAnAddress,
        Self::OneReachableHolder,
        Self::NoMutualRemoval,
        Self::GroupFailureHeals,
        Self::AddressesRest,
        Self::NamedIsGiven,
        Self::EndpointsSettle,
        Self::AddressesReturn,
        Self::AskedOnce,
        Self::RangesPartition,
        Self::OneDurableOwner,
        Self::VersionsGrow,
        Self::NothingResurrects,
        Self::EvictionIsFinal,
        Self::NothingAccumulates,
        Self::OneNetworkAName,
        Self::VniForEver,
        Self::ProposalsKnown,
        Self::NetworksApart,
        Self::EncryptedStaysSo,
        Self::EntriesWhole,
        Self::KernelAsPlanned,
        Self::ResolverKnows,
        Self::RestartsLoseNothing,
        Self::QueuesBounded,
        Self::NodesEqualModel,
        Self::NoFault,
    ];
}

/// A violation of an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The violated invariant.
    pub invariant: Invariant,
    /// A description of the violation.
    pub what: String,
}

impl Violation {
    pub(super) fn new(invariant: Invariant, what: impl Into<String>) -> Self {
        Self { invariant, what: what.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.invariant, self.what)
    }
}

/// The result of a check.
pub(super) type Check = Result<(), Violation>;

pub(super) fn ensure(holds: bool, invariant: Invariant, what: impl FnOnce() -> String) -> Check {
    if holds { Ok(()) } else { Err(Violation::new(invariant, what())) }
}

/// A failed run: the violation, and the events that preceded it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The run's seed.
    pub seed: u64,
    /// The violation.
    pub violation: Violation,
    /// The preceding actions, one per line.
    pub history: Vec<String>,
    /// The last events between the hosts involved.
    pub diagram: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, violation, history, diagram } = self;
        writeln!(f, "seed {seed}: {violation}")?;
        writeln!(
            f,
            "replay: cargo run -p weft-sim --bin sim -- --seed {seed}  # add the same knobs"
        )?;
        writeln!(f, "\npreceding actions:\n{}", history.join("\n"))?;
        write!(f, "\nthe last events:\n{diagram}")
    }
}
