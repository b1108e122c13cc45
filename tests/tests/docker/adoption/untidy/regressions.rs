//! Fixed plans, one for each way in which a move has damaged a Swarm.

mod tier_long {
    use crate::adoption::untidy::plan::Direction::{Adopt, ForcedUndo, Undo};
    use crate::adoption::untidy::plan::Step::{Add, Deploy, Protect, Recreate};
    use crate::adoption::untidy::plan::{
        Direction, Interruption, Layout, Move, Outage, Step, Workload,
    };

    fn run(workers: usize, steps: &[Step]) {
        let create = Step::Create(Layout { managers: 1, workers, operator: 0 });
        crate::adoption::untidy::run("plan", &[&[create], steps].concat());
    }

    fn plain(direction: Direction) -> Step {
        Step::Move(Move { direction, outage: None, interruption: None })
    }

    /// After the second change, the first service is stopped.
    fn interrupted(direction: Direction, interruption: Interruption) -> Step {
        Step::Move(Move { direction, outage: None, interruption: Some((interruption, 2)) })
    }

    #[test]
    fn undo_without_the_leaders_agent_leaves_no_service_stopped() {
        let undo = Move { direction: Undo, outage: Some(Outage::Agent(0)), interruption: None };
        run(0, &[Deploy, plain(Adopt), Step::Move(undo)]);
    }

    #[test]
    fn a_paused_update_keeps_its_working_version_in_both_directions() {
        let paused = Add(Workload::Paused);
        run(0, &[Deploy, paused, plain(Adopt), paused, plain(Undo)]);
    }

    #[test]
    fn doctor_fails_if_a_redeployment_ends_a_policy_and_warns_after_undo() {
        run(0, &[Deploy, plain(Adopt), Protect, Recreate, plain(Undo)]);
    }

    #[test]
    fn a_lost_terminal_does_not_interrupt_a_move() {
        let (adopt, undo) = (Interruption::Hangup, Interruption::ClosedTerminal);
        run(0, &[Deploy, interrupted(Adopt, adopt), interrupted(Undo, undo)]);
    }

    #[test]
    fn doctors_hint_finishes_a_killed_move() {
        let kill = Interruption::Kill;
        run(0, &[Deploy, interrupted(Adopt, kill), interrupted(Undo, kill)]);
    }

    #[test]
    fn doctors_hint_finishes_a_move_of_the_last_release() {
        run(0, &[Deploy, interrupted(Adopt, Interruption::KillLastRelease)]);
    }

    #[test]
    fn a_finished_service_does_not_run_again_even_with_force() {
        let [finished, job] = [Workload::Finished, Workload::Job].map(Add);
        run(0, &[Deploy, finished, plain(Adopt), finished, job, plain(ForcedUndo)]);
    }

    #[test]
    fn running_containers_keep_their_fixed_addresses() {
        let [low, high] = [2, 200].map(|byte| Add(Workload::Fixed(byte)));
        run(0, &[low, high, Deploy, plain(Adopt), plain(Undo)]);
    }

    #[test]
    fn a_stopped_container_keeps_its_fixed_address() {
        run(0, &[Add(Workload::FixedStopped(3)), Deploy, plain(Adopt), plain(Undo)]);
    }

    #[test]
    fn services_stay_with_their_local_volumes() {
        let volume = Add(Workload::Volume);
        run(1, &[Deploy, volume, volume, volume, plain(Adopt), plain(Undo)]);
    }
}
