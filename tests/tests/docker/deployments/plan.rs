//! Generates the steps for a seed.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

use super::model::{BLOG, DB, HOSTS, Label, Mode, Model, Policy, SHOP, WEB};

/// A run of this many steps also removes everything halfway, to measure the agents' resources.
const LONG_RUN: usize = 20;

/// An edit of one service in a stack file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Change {
    Scale(usize),
    Image,
    Port,
    PublicPort,
    Alias,
    Rename,
    StopSeconds(u8),
    UpdateOrder,
    Toggle(Label),
    /// Moves Weft's labels between `labels` and `deploy.labels`.
    MoveLabels,
    FixedVip(u8),
}

/// An operation or a fault. Stacks, services and hosts are numbered from 0, and a stack's number
/// comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    Deploy(usize),
    Remove(usize),
    /// Removes a stack, and deploys it after this many milliseconds.
    Redeploy(usize, u64),
    /// Removes a stack, and deploys the other stack immediately.
    Replace(usize),
    Update(usize, usize, Change),
    RollBack(usize),
    /// Starts an update, and rolls it back after this many milliseconds.
    AbortUpdate(usize, usize, Change, u64),
    /// One container of a service exits with an error.
    Crash(usize, usize),
    SetPolicy(usize, Option<Policy>),
    ToggleExposure(usize, usize),
    RestartAgent(usize),
    KillAgent(usize),
    RestartEngine(usize),
    ChangeLeader,
    Reboot(usize),
    /// A host loses power, and stays off during the next steps.
    PowerOff(usize),
    PowerOn,
    /// Removes all stacks, policies and exposures.
    RemoveAll,
}

impl Step {
    pub(super) fn is_fault(self) -> bool {
        matches!(
            self,
            Self::Crash(..)
                | Self::RestartAgent(_)
                | Self::KillAgent(_)
                | Self::RestartEngine(_)
                | Self::ChangeLeader
                | Self::Reboot(_)
                | Self::PowerOff(_)
        )
    }
}

const OPENING: [Step; 3] = [
    Step::Deploy(SHOP),
    Step::SetPolicy(SHOP, Some(Policy::ByName)),
    Step::ToggleExposure(SHOP, 1),
];

/// Returns `count` random steps, between a fixed opening and the removal of everything. A Swarm
/// gets the same steps on Weft and on Docker's overlay.
pub(super) fn generate(mode: Mode, seed: u64, count: usize) -> Vec<Step> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let (mut model, mut steps) = (Model::new(mode, seed), Vec::new());
    let mut push = |model: &mut Model, step| {
        model.apply(step);
        steps.push(step);
    };
    for step in OPENING.into_iter().chain([Step::Redeploy(SHOP, 0)]) {
        push(&mut model, step);
    }
    // One agent is never restarted, so that its leaks accumulate.
    let steady = rng.random_range(0..HOSTS);
    for number in 1..=count {
        let mut candidates = (0..10_000).map(|_| random_step(&mut rng, number));
        let step = candidates.find(|step| is_possible(&model, *step, steady));
        push(&mut model, step.expect("a possible step"));
        if number == count || (count >= LONG_RUN && number == count / 2) {
            if model.powered_off.is_some() {
                push(&mut model, Step::PowerOn);
            }
            push(&mut model, Step::RemoveAll);
        }
    }
    steps
}

/// Returns the steps that remove and deploy one stack `count` times.
pub(super) fn redeployments(count: usize) -> Vec<Step> {
    let mut steps = OPENING.to_vec();
    for number in 0..count {
        if count >= LONG_RUN && number == count / 2 {
            steps.push(Step::RemoveAll);
            steps.extend(OPENING);
        }
        steps.push(Step::Redeploy(SHOP, [0, 2000, 500][number % 3]));
    }
    steps.push(Step::RemoveAll);
    steps
}

fn pick<T: Copy>(rng: &mut ChaCha8Rng, weighted: &[(usize, T)]) -> T {
    let all = weighted.iter().flat_map(|&(weight, one)| std::iter::repeat_n(one, weight));
    let all: Vec<T> = all.collect();
    all[rng.random_range(0..all.len())]
}

fn random_step(rng: &mut ChaCha8Rng, number: usize) -> Step {
    let (stack, host) = (rng.random_range(0..2), rng.random_range(0..HOSTS));
    let service = pick(rng, &[(2, WEB), (1, DB)]);
    let pause = pick(rng, &[(2, 0), (1, 500), (1, 3000)]);
    let policy = pick(rng, &[(1, None), (2, Some(Policy::ByName)), (2, Some(Policy::ByLabel))]);
    let changes = [
        (6, Change::Scale(rng.random_range(1..=4 - 2 * service))),
        (3, Change::Image),
        (3, Change::Port),
        (3, Change::PublicPort),
        (3, Change::Alias),
        (3, Change::Rename),
        (4, Change::StopSeconds(pick(rng, &[(3, 0), (1, 2), (1, 8)]))),
        (1, Change::UpdateOrder),
        (2, Change::Toggle(Label::Service)),
        (2, Change::Toggle(Label::Publish)),
        (1, Change::Toggle(Label::From)),
        (1, Change::Toggle(Label::Sticky)),
        (1, Change::Toggle(Label::PreferLocal)),
        (1, Change::Toggle(Label::Misspelt)),
        (2, Change::Toggle(Label::Trusted)),
        (3, Change::MoveLabels),
        (3, Change::FixedVip(130 + (number % 120) as u8)),
    ];
    let change = pick(rng, &changes);
    let steps = [
        (12, Step::Deploy(stack)),
        (3, Step::Remove(stack)),
        (10, Step::Redeploy(stack, pause)),
        (5, Step::Replace(stack)),
        (50, Step::Update(stack, service, change)),
        (10, Step::RollBack(stack)),
        (5, Step::AbortUpdate(stack, service, change, pause)),
        (5, Step::Crash(stack, service)),
        (7, Step::SetPolicy(stack, policy)),
        (5, Step::ToggleExposure(stack, host)),
        (3, Step::RestartAgent(host)),
        (3, Step::KillAgent(host)),
        (2, Step::RestartEngine(host)),
        (2, Step::ChangeLeader),
        (2, Step::Reboot(host)),
        (3, Step::PowerOff(host)),
        (18, Step::PowerOn),
    ];
    pick(rng, &steps)
}

fn is_possible(model: &Model, step: Step, steady: usize) -> bool {
    let is_deployed = |stack: usize| model.stacks[stack].is_deployed;
    let (all_up, is_swarm) = (model.powered_off.is_none(), model.mode != Mode::Compose);
    let can_change = |stack: usize, service: usize, change| {
        let before = &model.stacks[stack].services[service];
        let mut after = before.clone();
        after.change(change);
        is_deployed(stack)
            && after != *before
            && (is_swarm || !matches!(change, Change::MoveLabels | Change::UpdateOrder))
            && (stack == BLOG || after.fixed_vip.is_none())
    };
    match step {
        Step::Deploy(stack) => !is_deployed(stack),
        Step::Remove(stack) | Step::Redeploy(stack, _) => is_deployed(stack),
        Step::Replace(stack) => is_deployed(stack) && !is_deployed(1 - stack),
        Step::Update(stack, service, change) => can_change(stack, service, change),
        Step::AbortUpdate(stack, service, change, _) => {
            change != Change::Rename && can_change(stack, service, change)
        }
        Step::RollBack(stack) => model.stacks[stack].previous.is_some(),
        Step::Crash(stack, service) => model.running(stack, service) > 0,
        Step::SetPolicy(stack, policy) => model.stacks[stack].policy != policy,
        Step::ToggleExposure(stack, host) => {
            model.powered_off != Some(host)
                && (is_deployed(stack) || model.stacks[stack].exposed.contains(&host))
        }
        Step::RestartAgent(host) | Step::KillAgent(host) => {
            host != steady && model.powered_off != Some(host)
        }
        Step::ChangeLeader => all_up && is_swarm,
        Step::Reboot(host) => all_up && host != steady,
        Step::PowerOff(host) => all_up && host != steady && model.only_manager != Some(host),
        Step::PowerOn => !all_up,
        Step::RestartEngine(_) | Step::RemoveAll => all_up,
    }
}
