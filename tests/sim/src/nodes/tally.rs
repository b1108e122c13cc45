//! Counters of the actions and faults in a run. Tests use them to check that a run did something,
//! and that each fault setting has an effect.

macro_rules! tally {
    ($($(#[doc = $doc:literal])+ $field:ident,)+) => {
        /// The counters of a run.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct Tally {
            $($(#[doc = $doc])+ pub $field: u64,)+
        }

        impl Tally {
            /// Returns each counter with its name.
            pub fn rows(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($field), self.$field),)+]
            }

            /// Adds the counters of another run. For maximums, the greater value is kept.
            pub fn add(&mut self, other: &Self) {
                let most = (self.in_flight_max, self.drift_ms_max, self.records_max);
                $(self.$field += other.$field;)+
                self.in_flight_max = most.0.max(other.in_flight_max);
                self.drift_ms_max = most.1.max(other.drift_ms_max);
                self.records_max = most.2.max(other.records_max);
            }
        }
    };
}

tally! {
    /// Hosts that were destroyed and replaced.
    replacements,
    /// Failures of all disposable nodes at once.
    group_failures,
    /// Nodes that the voters removed.
    removals,
    /// Addresses that two members had at once, on different sides of a partition.
    duplicates,
    /// Completed evictions.
    evictions,
    /// New records that an evicted node, or a node with the revoked key, wrote.
    writes_after_eviction,
    /// Locked-out nodes that replaced their records with the cluster's.
    readmissions,
    /// Events processed.
    events,
    /// Endpoints whose record was committed.
    endpoints,
    /// Endpoints that requested an address that another endpoint had used.
    named,
    /// Endpoints given an address during its reuse delay, because their node had no other.
    reused,
    /// Driver operations that were delayed.
    works_late,
    /// Driver operations that failed.
    works_refused,
    /// Calls that an engine repeated.
    calls_repeated,
    /// Calls that an engine omitted.
    forgotten_calls,
    /// Container network namespaces that were deleted while their endpoints were still attached.
    vanished,
    /// Networks created.
    networks,
    /// The most records that counted against the limit, after the switch to the archive.
    records_max,
    /// The size of the records of range owners at the end of a run with `networks`.
    range_bytes,
    /// Network deletions, summed over all hosts.
    deletes,
    /// Attempts to create the same network name on two hosts at once.
    concurrent_creates,
    /// Network deletions that began while another host attached to or deleted the same network.
    concurrent_deletes,
    /// Proposals (changes that peers must accept) that were checked against the peers' disks.
    proposals_checked,
    /// Frames followed from endpoint to endpoint.
    frames,
    /// Frames that arrived.
    frames_arrived,
    /// Datagrams lost.
    lost,
    /// Datagrams that arrived twice.
    duplicated,
    /// Datagrams that were reordered.
    overtaken,
    /// Datagrams that took more than 5 ms.
    delayed,
    /// Datagrams dropped because the link between two hosts was cut.
    cut,
    /// The number of times that traffic between two hosts was blocked in one direction.
    one_way_cuts,
    /// Partitions into two sides.
    splits,
    /// Disconnects and reconnects of flapping hosts.
    flaps,
    /// Events deferred by a stall.
    stalled,
    /// The largest clock offset, in ms.
    drift_ms_max,
    /// Agents crashed.
    crashes,
    /// Agents crashed between two inputs.
    crashes_between,
    /// Agents crashed before a commit: the writes are lost.
    commits_unwritten,
    /// Agents crashed during a commit: the partial commit is discarded.
    commits_torn,
    /// Agents crashed after a commit, before any of its outputs.
    commits_untold,
    /// Agents crashed after a commit and some of its outputs.
    commits_half_told,
    /// Disk writes that a crash lost. The agent had sent no packet or response since making them.
    commits_lost,
    /// Restarts of all hosts at once.
    full_restarts,
    /// Hosts that joined.
    joined,
    /// Joins begun during a partition.
    joins_in_splits,
    /// Nodes that left.
    left,
    /// Nodes that were forgotten.
    forgotten,
    /// Nodes that were removed with `weft forget --force`.
    forced,
    /// Nodes that restarted after `weft forget` had removed them, and learned of their removal.
    returned,
    /// Disks lost.
    disks_lost,
    /// Disks rolled back.
    disks_rolled_back,
    /// Disks cloned.
    disks_cloned,
    /// Nodes that detected that their disk was rolled back or cloned.
    rolled_back,
    /// Runs of `weft network encrypt` that succeeded.
    encryptions,
    /// Runs of `weft network encrypt` that failed before they changed a network.
    encryptions_refused,
    /// Runs of `weft network encrypt` that had to be repeated after an interruption.
    encryptions_repeated,
    /// Unencrypted VXLAN devices that were replaced while their containers ran.
    tunnels_switched,
    /// The peak number of queued events.
    in_flight_max,
}
