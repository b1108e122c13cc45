//! Takes the steps of a plan, and restores the services if the network cannot be replaced.

mod containers;
mod network;
mod placeholder;
mod services;
mod wait;

use weft_agent_client::docker_names::ADOPTION;
use weft_agent_client::failure::Failure;

use super::engine::{self, Method, Pending};
use super::plan::{Plan, Step};
use super::swarm::Driver;
use crate::Outcome;
use crate::node::LocalNode;

/// Moves the network, and waits until the services run again.
pub(super) async fn run(node: &mut LocalNode, plan: &Plan) -> Outcome {
    let Err((step, failure)) = take_steps(node, plan).await else { return Ok(()) };
    if step == Step::SaveRecord {
        return Err(failure);
    }
    let origin = plan.origin();
    // A removed Weft network is not created again, because the operator wants to leave it.
    let can_return = origin == Driver::Overlay || step != Step::CreateNetwork;
    if step.follows_replacement() || origin == plan.target || !can_return {
        return Err(unfinished(&failure, plan));
    }
    // The restoration can depend on the same remedy.
    let hint = failure.hint().unwrap_or("remove the cause");
    node.show_progress(&format!("restoring the services, because {failure}; {hint}"));
    match recover(node, plan).await {
        Ok(()) => {
            Err(Failure::failed(format!("{failure}; the services run in their old network again"))
                .with_hint(hint))
        }
        Err(second) => {
            let both = format!("{failure}; restoring the services has failed too: {second}");
            let hint = second.hint().unwrap_or("remove the cause");
            Err(unfinished(&Failure::failed(both).with_hint(hint), plan))
        }
    }
}

async fn recover(node: &mut LocalNode, failed: &Plan) -> Outcome {
    let swarm = engine::swarm(node, &failed.new.name, failed.origin()).await?;
    let Some(plan) = Plan::recovery(&swarm, failed)? else { return Ok(()) };
    take_steps(node, &plan).await.map_err(|(_, failure)| failure)
}

fn unfinished(failure: &Failure, plan: &Plan) -> Failure {
    let remedy = failure.hint().map(|hint| format!("{hint}; then ")).unwrap_or_default();
    let undo = if plan.target == Driver::Weft { ", or add --undo to return" } else { "" };
    Failure::failed(format!("the move is unfinished: {failure}"))
        .with_hint(format!("{remedy}run `{}`{undo}", plan.record.command()))
}

/// Returns the first step that has failed. Once the new network exists, one failure does not keep
/// the other services and containers down.
async fn take_steps(node: &mut LocalNode, plan: &Plan) -> Result<(), (Step, Failure)> {
    let mut outcome = Ok(());
    for &step in &plan.steps {
        if outcome.is_err() && step == Step::RemoveRecord {
            break;
        }
        match take(node, plan, step, outcome.is_err()).await {
            Err(failure) if !step.follows_replacement() => return Err((step, failure)),
            // The later step repeats these, so only its result counts.
            Err(failure) if is_repeated(step) => node.show_progress(&format!("warning: {failure}")),
            Err(failure) => outcome = outcome.and(Err((step, failure))),
            Ok(()) => {}
        }
    }
    outcome
}

fn is_repeated(step: Step) -> bool {
    matches!(step, Step::ConnectFixedContainers | Step::StartServices | Step::ConnectContainers)
}

fn take<'a>(node: &'a mut LocalNode, plan: &'a Plan, step: Step, has_failed: bool) -> Pending<'a> {
    match step {
        Step::SaveRecord => Box::pin(save_record(node, plan)),
        Step::StopServices => Box::pin(async {
            // An interrupted run can leave the placeholder in the network that is now the old one.
            placeholder::remove(node).await?;
            services::stop(node, plan).await
        }),
        Step::DisconnectContainers => Box::pin(containers::disconnect(node, plan)),
        Step::AwaitStopped => Box::pin(services::await_stopped(node, plan)),
        Step::DetachServices => Box::pin(services::detach(node, plan)),
        Step::RemoveNetwork => Box::pin(network::remove(node, plan)),
        Step::CreateNetwork => Box::pin(network::create(node, plan)),
        Step::SkipAddresses(count) => Box::pin(placeholder::skip_addresses(node, plan, count)),
        Step::RemovePlaceholder => Box::pin(placeholder::remove(node)),
        Step::ConnectFixedContainers => Box::pin(containers::connect(node, plan, |it| it.is_fixed)),
        Step::StartServices => Box::pin(services::start(node, plan)),
        Step::ConnectContainers => Box::pin(containers::connect(node, plan, |it| !it.is_fixed)),
        Step::AwaitServices => Box::pin(services::await_up(node, plan)),
        Step::ReleaseServices => Box::pin(services::release(node, plan, !has_failed)),
        Step::RestartContainers => Box::pin(containers::connect(node, plan, |_| true)),
        Step::RemoveRecord => Box::pin(remove_record(node, plan)),
    }
}

async fn save_record(node: &mut LocalNode, plan: &Plan) -> Outcome {
    let path = match plan.record.version {
        Some(version) => format!("/configs/{ADOPTION}/update?version={version}"),
        None => "/configs/create".to_owned(),
    };
    node.step(format!("saving the attachments in the config `{ADOPTION}`"));
    engine::require(node, Method::Post(Some(&plan.record.config_spec())), &path).await.map(drop)
}

async fn remove_record(node: &mut LocalNode, plan: &Plan) -> Outcome {
    let host = &plan.record.host;
    if *host != node.host.name && !plan.record.containers.is_empty() {
        let error = format!("the services have moved, but not the containers on `{host}`");
        return Err(Failure::failed(error).with_hint(format!(
            "start `{host}` and continue there, or run `docker config rm {ADOPTION}` if it is gone"
        )));
    }
    node.step(format!("removing the config `{ADOPTION}`"));
    engine::request(node, Method::Delete, &format!("/configs/{ADOPTION}")).await.map(drop)
}
