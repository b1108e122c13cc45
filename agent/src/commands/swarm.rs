//! `weft swarm`.

use serde_json::json;
use weft_agent_client::failure::Failure;
use weft_agent_client::token::{TokenSource, read_credential};
use weft_agent_swarm::adoption::{Adoption, Driver, Request};
use weft_agent_swarm::setup::Entry;
use weft_agent_swarm::{LocalNode, deployment, installer, migration, relay, setup};

use crate::cli::{SwarmAdoptArgs, SwarmCommand, SwarmNodeArgs, SwarmSetupArgs};
use crate::commands::{join, output, plaintext};

const READY: &str = "ready: use `weft network create NAME --docker` on a manager; the Swarm takes \
                     up to 20 s to notice the plugin";

/// Runs a `weft swarm` subcommand, and prints each step as it starts.
pub(crate) async fn exec(command: SwarmCommand) -> Result<(), Failure> {
    match command {
        SwarmCommand::Setup(args) => {
            let entry = entry(&args)?;
            let next = if args.init {
                "ready; on each other node, run `weft swarm setup --token-file FILE` with the \
                 output of `weft invite`"
            } else {
                READY
            };
            let set_up = async |node: &mut LocalNode| {
                if let Some(seconds) = args.forget_after_seconds {
                    setup::make_disposable(node, &args.config, seconds).await?;
                }
                setup::run(node, &args.config, entry).await
            };
            on_node(&args.node, next, set_up).await?;
            plaintext::warn_after_join(&args.node.connection.client()).await;
            join::check_tunnels(&args.node.connection.client()).await;
            Ok(())
        }
        SwarmCommand::Adopt(args) => {
            let done = format!("the network uses {}", if args.undo { "overlay" } else { "Weft" });
            on_node(&args.node, &done, async |node| adopt(node, &args).await).await
        }
        SwarmCommand::Migrate(args) => {
            let done = "this node uses the agent from the Weft package";
            on_node(&args.node, done, async |node| migration::run(node, &args.config).await).await
        }
        SwarmCommand::Deploy(args) => {
            let deploy = async |node: &mut LocalNode| {
                deployment::deploy(node, &args.image, args.encrypted).await
            };
            on_node(&args.node, READY, deploy).await?;
            plaintext::warn_after_join(&args.node.connection.client()).await;
            Ok(())
        }
        SwarmCommand::Remove(args) => {
            let remove = async |node: &mut LocalNode| match deployment::remove(node).await? {
                true => Ok(()),
                false => relay::remove(node).await,
            };
            on_node(&args, "the plugin is not installed any more", remove).await
        }
        SwarmCommand::Task(args) => {
            let task = async |node: &mut LocalNode| match args.remove {
                true => installer::remove(node).await,
                false => installer::run(node, args.first_node.as_deref()).await,
            };
            on_node(&args.node, "the task is finished", task).await
        }
    }
}

async fn adopt(node: &mut LocalNode, args: &SwarmAdoptArgs) -> Result<(), Failure> {
    let target = if args.undo { Driver::Overlay } else { Driver::Weft };
    let request = Request { network: args.network.clone(), target, is_forced: args.force };
    let Some(adoption) = Adoption::check(node, request).await? else { return Ok(()) };
    output::say(adoption.summary());
    adoption.warnings().iter().for_each(output::warn);
    if !args.yes {
        output::say("continue? [y/N]");
        let answer = std::io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
        if !matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
            return Err(Failure::failed("not confirmed; nothing was changed")
                .with_hint("answer `y`, or add --yes"));
        }
    }
    if let Some(advice) = adoption.run(node).await? {
        output::say(&advice);
    }
    Ok(())
}

fn entry(args: &SwarmSetupArgs) -> Result<Entry, Failure> {
    if args.token_file.is_none() {
        let init = Entry::Init { encrypted: args.encrypted };
        return Ok(if args.init { init } else { Entry::Member });
    }
    let (token, warning) = read_credential(&TokenSource::given(args.token_file.clone()))?;
    if let Some(warning) = warning {
        output::say(&format!("warning: {warning}"));
    }
    Ok(Entry::Join(token))
}

async fn on_node(
    args: &SwarmNodeArgs,
    done: &str,
    command: impl AsyncFnOnce(&mut LocalNode) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut node = LocalNode::connect(&args.engine, &args.connection.socket, output::say).await?;
    command(&mut node).await?;
    if args.output.json {
        return output::json(&json!({"steps": node.steps()}));
    }
    output::say(done);
    Ok(())
}
