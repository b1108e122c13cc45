//! `weft policy`.

mod dry_run;

use std::collections::BTreeSet;
use std::path::Path;

use weft_agent_client::client::{Client, Detail};
use weft_agent_client::failed_nodes::abridged_to;
use weft_agent_client::failure::Failure;
use weft_agent_client::policy::{
    Applied, ApplyRequest, CheckRequest, CheckResult, LearnRequest, PolicySummary, file,
};
use weft_agent_client::progress::with_progress;
use weft_agent_client::text;
use weft_collections::SortedSet;
use weft_policy::{Mode, Policy, Verdict};

use crate::cli::{
    PolicyApplyArgs, PolicyAuditArgs, PolicyCheckArgs, PolicyCommand, PolicyInspectArgs,
    PolicyLearnArgs, PolicyLsArgs, PolicyName, PolicyRmArgs,
};
use crate::commands::flows;
use crate::commands::output::{self, printable};

/// Runs a subcommand of `weft policy`.
pub(crate) async fn exec(command: PolicyCommand) -> Result<(), Failure> {
    match command {
        PolicyCommand::Apply(args) => apply(args).await,
        PolicyCommand::Ls(args) => list(args).await,
        PolicyCommand::Inspect(args) => inspect(args).await,
        PolicyCommand::Rm(args) => remove(args).await,
        PolicyCommand::Check(args) => check(args).await,
        PolicyCommand::Audit(args) => audit(args).await,
        PolicyCommand::Learn(args) => learn(args).await,
    }
}

fn read(path: &Path) -> Result<Policy, Failure> {
    let is_stdin = path == Path::new("-");
    let shown = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
    let decoded = text::read(if is_stdin { Path::new("/dev/stdin") } else { path })
        .map_err(|error| Failure::usage(printable(&format!("cannot read `{shown}`: {error}"))))?;
    let stem = path.file_stem().and_then(|stem| stem.to_str()).filter(|_| path.is_file());
    file::parse(&decoded.text, stem.filter(|_| !is_stdin)).map_err(|error| {
        let failure = Failure::usage(printable(&format!("{shown}, {error}")));
        error.hint.iter().fold(failure, |failure, hint| failure.with_hint(printable(hint)))
    })
}

async fn apply(args: PolicyApplyArgs) -> Result<(), Failure> {
    let mut policy = read(&args.file)?;
    if args.audit {
        policy.mode = Mode::Audit;
    }
    let client = args.connection.client();
    let request =
        ApplyRequest { policy, dry_run: args.dry_run, before_network: args.before_network };
    let applied = with_progress("waiting for all nodes", client.apply_policy(&request)).await?;
    let Policy { name, network, mode, .. } = &request.policy;
    let policy = format!("policy `{name}` of network `{network}`");
    if args.dry_run {
        let edit = match mode {
            _ if applied.waiting => format!("{policy} would wait for the network, and"),
            Mode::Enforce => policy,
            Mode::Audit => format!("enforcing {policy}"),
        };
        return dry_run::print(&args.output, &edit, applied);
    }
    if args.output.json {
        return output::json(&applied);
    }
    report(&applied);
    let state = match mode {
        _ if applied.waiting => "is waiting for the network",
        Mode::Enforce => "is enforced",
        Mode::Audit => "is in audit mode; `weft flows --denied` lists what it would deny",
    };
    output::say(&printable(&format!("{policy} {state}")));
    Ok(())
}

fn report(applied: &Applied) {
    applied.warnings.iter().for_each(output::warn);
    flows::warn_of(&applied.pending, "does not have the change yet");
}

async fn list(args: PolicyLsArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let mut all = client.policies().await?;
    if let Some(network) = &args.network {
        let is_listed = all.iter().any(|policy| policy.network == *network);
        let name = if is_listed {
            network.clone()
        } else {
            client.network(network, Detail::Plain).await?.name
        };
        all.retain(|policy| policy.network == name);
    }
    let errors = all.iter().filter_map(|one| Some((&one.network, one.error.as_ref()?)));
    for (network, error) in errors.collect::<SortedSet<_>>() {
        output::warn(format!("the policy table of network `{network}` is outdated: {error}"));
    }
    let header = ["NAME", "NETWORK", "MODE", "ALLOW", "DENY", "APPLIED ON", "STATE"];
    output::list(&args.output, &all, &header, |policy| {
        let conflict = if policy.overruled.is_empty() { "" } else { " (conflict)" };
        vec![
            policy.name.clone(),
            policy.network.clone(),
            policy.mode.name().to_owned(),
            policy.allow_rules.to_string(),
            policy.deny_rules.to_string(),
            format!("{}{conflict}", policy.applied_on),
            if policy.waiting { "waiting" } else { "active" }.to_owned(),
        ]
    })
}

/// Returns `given`, or else the only network that has a matching policy.
async fn network_of(
    client: &Client,
    given: Option<String>,
    (matches, if_none): (impl Fn(&PolicySummary) -> bool, String),
) -> Result<String, Failure> {
    if let Some(network) = given {
        return Ok(network);
    }
    let all = client.policies().await?.into_iter().filter(matches);
    let networks: BTreeSet<String> = all.map(|policy| policy.network).collect();
    match &Vec::from_iter(networks)[..] {
        [only] => Ok(only.clone()),
        [] => Err(Failure::failed(if_none).with_hint("`weft policy ls` lists the policies")),
        several => Err(Failure::usage(format!("several networks match: {}", several.join(", ")))
            .with_hint("choose one with `--network`")),
    }
}

async fn locate(client: &Client, name: PolicyName) -> Result<(String, String), Failure> {
    let PolicyName { network, policy } = name;
    let search =
        (|one: &PolicySummary| one.name == policy, format!("there is no policy `{policy}`"));
    Ok((network_of(client, network, search).await?, policy))
}

async fn inspect(args: PolicyInspectArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let (network, name) = locate(&client, args.name).await?;
    let policy = client.policy(&network, &name).await?;
    output::text_or_json(&args.output, &policy.to_string(), &policy)
}

async fn remove(args: PolicyRmArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let (network, name) = locate(&client, args.name).await?;
    let policy = format!("policy `{name}` of network `{network}`");
    if args.dry_run {
        let predicting = client.predict_removal(&network, &name);
        let predicted = with_progress("querying all nodes", predicting).await?;
        return dry_run::print(&args.output, &format!("removing {policy}"), predicted);
    }
    let applied =
        with_progress("waiting for all nodes", client.remove_policy(&network, &name)).await?;
    if args.output.json {
        return output::json(&applied);
    }
    report(&applied);
    output::say(&format!("{policy} is removed"));
    Ok(())
}

async fn check(args: PolicyCheckArgs) -> Result<(), Failure> {
    let (to, port) = args.server()?;
    let client = args.connection.client();
    let search = (|one: &PolicySummary| !one.waiting, "no network has a policy".to_owned());
    let network = network_of(&client, args.network, search).await?;
    let request = CheckRequest { from: args.from, to, port };
    let all = with_progress("querying all nodes", client.check_policy(&network, &request)).await?;
    let few = |names: &[String]| abridged_to(names, if names.len() > 2 { 1 } else { 2 });
    output::list(&args.output, &all, &["FROM", "TO", "VERDICT", "REASON"], |row: &CheckResult| {
        let doubt = if row.prediction.uncertain.is_some() { " (uncertain)" } else { "" };
        let row = &row.prediction;
        let verdict = format!("{}{doubt}", row.verdict.words());
        vec![few(&row.from), few(&row.to), verdict, row.reason.clone()]
    })?;
    if all.iter().any(|row| row.prediction.verdict == Verdict::Denied) {
        let CheckRequest { from, to, port } = request;
        return Err(Failure::failed(format!("{port} from `{from}` to `{to}` is denied")));
    }
    Ok(())
}

async fn audit(args: PolicyAuditArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let network = client.network(&args.network, Detail::Plain).await?.name;
    for policy in client.policies().await?.iter().filter(|it| it.network == network) {
        output::say(&format!("policy `{}` stays in {} mode", policy.name, policy.mode.name()));
    }
    let applied = with_progress("waiting for all nodes", client.audit(&network)).await?;
    if args.output.json {
        return output::json(&applied);
    }
    report(&applied);
    output::say(&format!("the connections of `{network}` are recorded; `weft flows` lists them"));
    Ok(())
}

async fn learn(args: PolicyLearnArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let learning = client.learn_policy(&args.network, LearnRequest { egress: args.egress });
    let learned = with_progress("querying all nodes", learning).await?;
    learned.warnings.iter().for_each(output::warn);
    flows::warn_of(&learned.missing, "reported no flows, so rules may be missing");
    // The file outlives the warnings.
    let comment = |name: &String| {
        format!("# Depends on policy `{}`, which allows other recorded flows.\n", printable(name))
    };
    let comments: String = learned.depends_on.iter().map(comment).collect();
    output::text_or_json(&args.output, &format!("{comments}{}", learned.policy), &learned.policy)
}
