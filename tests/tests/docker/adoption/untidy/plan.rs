//! Generates the steps for a seed.

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

/// The nodes of a Swarm. The managers come first, and the first one starts as the leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) managers: usize,
    pub(super) workers: usize,
    /// The manager that has the standalone containers, and runs the commands.
    pub(super) operator: usize,
}

/// A user of the network besides the stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Workload {
    /// A service whose update is complete, so that it has a rollback target.
    Updated,
    /// A service whose update waits between its two tasks.
    Updating,
    /// A service with one working task, whose update to a crashing version is paused.
    Paused,
    RolledBack,
    Crashing,
    /// A service that has exited, and is not restarted.
    Finished,
    /// A job that has completed.
    Job,
    /// A service with a local volume, and without a constraint.
    Volume,
    Global,
    /// A running container with a dynamic address.
    Container,
    /// A running container with this last byte of a fixed address.
    Fixed(u8),
    FixedStopped(u8),
}

/// What is down during a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outage {
    Agent(usize),
    AllAgents,
    Node(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Direction {
    Adopt,
    Undo,
    ForcedUndo,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Interruption {
    Hangup,
    ClosedTerminal,
    Kill,
    /// After SIGKILL, the operator first tries the opposite direction.
    KillAndReverse,
    /// The killed command is that of the last release.
    KillLastRelease,
}

/// One `weft swarm adopt`, which is repeated after following the hint of each refusal.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Move {
    pub(super) direction: Direction,
    pub(super) outage: Option<Outage>,
    /// The interruption, and the number of the command's change at which it occurs.
    pub(super) interruption: Option<(Interruption, usize)>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Step {
    /// Creates the Swarm, and the stack's network without its services.
    Create(Layout),
    Add(Workload),
    /// Deploys the stack file, which is never edited.
    Deploy,
    /// Applies a policy, if the network uses Weft.
    Protect,
    /// Removes everything, and deploys the stack again. With a policy, doctor then asks for a move.
    Recreate,
    Move(Move),
}

const LAYOUTS: [(usize, usize); 6] = [(1, 1), (1, 1), (1, 1), (2, 0), (2, 0), (3, 0)];
const WORKLOADS: [Workload; 12] = [
    Workload::Updated,
    Workload::Updating,
    Workload::Paused,
    Workload::Paused,
    Workload::RolledBack,
    Workload::Crashing,
    Workload::Finished,
    Workload::Job,
    Workload::Volume,
    Workload::Volume,
    Workload::Global,
    Workload::Container,
];
const INTERRUPTIONS: [Interruption; 5] = [
    Interruption::Hangup,
    Interruption::ClosedTerminal,
    Interruption::Kill,
    Interruption::Kill,
    Interruption::KillAndReverse,
];

pub(super) fn generate(seed: u64, moves: usize) -> Vec<Step> {
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let (managers, workers) = pick(rng, &LAYOUTS);
    let layout = Layout { managers, workers, operator: rng.random_range(0..managers) };
    let mut steps = vec![Step::Create(layout)];
    // The low addresses are those that a new network assigns first, so they precede all tasks.
    let fixed = [Workload::Fixed(2), Workload::FixedStopped(4), Workload::Fixed(200)];
    if rng.random_bool(0.6) {
        steps.extend(fixed.into_iter().filter(|_| rng.random_bool(0.7)).map(Step::Add));
    }
    steps.push(Step::Deploy);
    let (mut is_adopted, mut users) = (false, steps.len() - 1);
    for number in 0..moves {
        if is_adopted && rng.random_bool(0.15) {
            steps.extend([Step::Protect, Step::Recreate]);
            users = 1;
            continue;
        }
        if is_adopted && rng.random_bool(0.4) {
            steps.push(Step::Protect);
        }
        if number > 0 && rng.random_bool(0.3) {
            steps.push(Step::Deploy);
        }
        let added = if number == 0 { rng.random_range(2..=3) } else { rng.random_range(0..=2) };
        steps.extend((0..added).map(|_| Step::Add(pick(rng, &WORKLOADS))));
        users += added;
        let planned = random_move(rng, layout, is_adopted, users);
        is_adopted ^= !matches!(planned.interruption, Some((Interruption::KillAndReverse, _)));
        steps.push(Step::Move(planned));
    }
    steps
}

fn random_move(rng: &mut ChaCha8Rng, layout: Layout, is_adopted: bool, users: usize) -> Move {
    let direction = match is_adopted {
        false => Direction::Adopt,
        true => pick(rng, &[Direction::Undo, Direction::Undo, Direction::ForcedUndo]),
    };
    // An outage is a likely reason for `--undo`.
    let has_outage = rng.random_bool(if is_adopted { 0.6 } else { 0.15 });
    let outage = has_outage.then(|| random_outage(rng, layout));
    // The command makes several changes for each user of the network.
    let change = rng.random_range(1..=4 + 3 * users);
    let interruption = rng.random_bool(0.65).then(|| (pick(rng, &INTERRUPTIONS), change));
    Move { direction, outage, interruption }
}

fn random_outage(rng: &mut ChaCha8Rng, layout: Layout) -> Outage {
    let nodes = layout.managers + layout.workers;
    // Two managers would lose their quorum.
    if layout.managers != 2 && rng.random_bool(0.35) {
        return Outage::Node((layout.operator + rng.random_range(1..nodes)) % nodes);
    }
    if rng.random_bool(0.25) {
        Outage::AllAgents
    } else {
        Outage::Agent(rng.random_range(0..nodes))
    }
}

fn pick<T: Copy>(rng: &mut ChaCha8Rng, all: &[T]) -> T {
    *all.choose(rng).expect("a choice")
}
