//! Measures Weft with real agents and a real kernel, and prints one table. Needs root.
//!
//! Every host is a network namespace in a lab that this program creates and removes; nothing
//! outside the labs is changed. A part that exceeds its time limit is reported as not measured.

mod addresses;
mod attach;
mod background;
mod bed;
mod cni;
mod docker;
mod entries;
mod failover;
mod forwarding;
mod idle;
mod insight;
mod joining;
mod kernel_watch;
mod maps;
mod metrics;
mod names;
mod nat;
mod networks;
mod page;
mod peers;
mod process;
mod race;
mod repair;
mod scale;
mod services;
mod strangers;
mod table;
mod trace;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use bed::Fixtures;
use table::{Row, Table};

/// Time limit for one part of the benchmark, including the setup of its test cluster.
const PART_MAX: Duration = Duration::from_secs(1800);

const USAGE: &str = "\
usage: bench --weft PROGRAM [--baseline PROGRAM] [--markdown FILE] [--only|--skip PART]...
       bench --weft PROGRAM --path NAME,CLIENT_NETNS,SERVER_NETNS,ADDRESS:PORT...
parts: entries attach peers addresses race paths policy idle metrics insight background trace
       networks page strangers docker names forwarding maps services cni repair failover
       half-failures nat probing observation projects encryption scale";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Entries,
    Attach,
    Peers,
    Addresses,
    Race,
    Paths,
    Policy,
    Idle,
    Networks,
    Metrics,
    Insight,
    Background,
    Trace,
    Page,
    Strangers,
    Docker,
    Names,
    Forwarding,
    Maps,
    Services,
    Cni,
    Repair,
    Failover,
    HalfFailures,
    Nat,
    Probing,
    Observation,
    Projects,
    Encryption,
    Scale,
}

/// The parts of the benchmark and their names, in the order of the result table.
const PARTS: [(&str, Part); 30] = [
    ("entries", Part::Entries),
    ("attach", Part::Attach),
    ("peers", Part::Peers),
    ("addresses", Part::Addresses),
    ("race", Part::Race),
    ("paths", Part::Paths),
    ("policy", Part::Policy),
    ("idle", Part::Idle),
    ("networks", Part::Networks),
    ("metrics", Part::Metrics),
    ("insight", Part::Insight),
    ("background", Part::Background),
    ("trace", Part::Trace),
    ("page", Part::Page),
    ("strangers", Part::Strangers),
    ("docker", Part::Docker),
    ("names", Part::Names),
    ("forwarding", Part::Forwarding),
    ("maps", Part::Maps),
    ("services", Part::Services),
    ("cni", Part::Cni),
    ("repair", Part::Repair),
    ("failover", Part::Failover),
    ("half-failures", Part::HalfFailures),
    ("nat", Part::Nat),
    ("probing", Part::Probing),
    ("observation", Part::Observation),
    ("projects", Part::Projects),
    ("encryption", Part::Encryption),
    ("scale", Part::Scale),
];

struct Arguments {
    weft: PathBuf,
    /// The last release, built with the same profile as `weft`.
    baseline: Option<PathBuf>,
    markdown: Option<PathBuf>,
    parts: Vec<(&'static str, Part)>,
    paths: Vec<race::prepared::Path>,
}

fn main() -> ExitCode {
    let arguments = match arguments(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("bench: {error:#}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn arguments(mut given: impl Iterator<Item = String>) -> anyhow::Result<Arguments> {
    let (mut weft, mut markdown, mut parts, mut paths) = (None, None, Vec::new(), Vec::new());
    let (mut baseline, mut skipped) = (None, Vec::new());
    while let Some(flag) = given.next() {
        let value = given.next().with_context(|| format!("`{flag}` needs a value"))?;
        match flag.as_str() {
            "--weft" => weft = Some(PathBuf::from(value)),
            "--baseline" => baseline = Some(PathBuf::from(value)),
            "--markdown" => markdown = Some(PathBuf::from(value)),
            "--path" => paths.push(race::prepared::Path::parse(&value)?),
            "--only" => parts.push(part_named(&value)?),
            "--skip" => skipped.push(part_named(&value)?),
            _ => anyhow::bail!("`{flag}` is unknown"),
        }
    }
    if parts.is_empty() && paths.is_empty() {
        parts.extend(PARTS);
    }
    parts.retain(|part| !skipped.contains(part));
    let weft = weft.context("`--weft` is missing")?;
    let weft = weft.canonicalize().with_context(|| format!("program `{}`", weft.display()))?;
    Ok(Arguments { weft, baseline, markdown, parts, paths })
}

fn part_named(name: &str) -> anyhow::Result<(&'static str, Part)> {
    let known = PARTS.into_iter().find(|(known, _)| *known == name);
    known.with_context(|| format!("no part is named `{name}`"))
}

fn run(arguments: Arguments) -> anyhow::Result<()> {
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "creating network namespaces requires root\nhint: run it with sudo"
    );
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let mut table = runtime.block_on(async {
        let beds = Fixtures::new(arguments.weft.clone());
        tokio::select! {
            table = measure(&beds, &arguments) => {
                beds.sweep().await;
                Ok(table)
            }
            _ = tokio::signal::ctrl_c() => {
                beds.sweep().await;
                Err(anyhow::anyhow!("stopped by Ctrl-C"))
            }
        }
    })?;
    if !arguments.paths.is_empty() {
        table.add(runtime.block_on(race::prepared::measure(&arguments.paths))?);
    }
    std::io::stdout().write_all(table.text().as_bytes()).context("cannot print the table")?;
    if let Some(path) = arguments.markdown {
        std::fs::write(&path, table.markdown())
            .with_context(|| format!("cannot write `{}`", path.display()))?;
    }
    Ok(())
}

async fn measure(beds: &Fixtures, arguments: &Arguments) -> Table {
    let mut table = Table::default();
    for (name, part) in &arguments.parts {
        eprintln!("bench: {name} ...");
        table.note_load();
        let begin = Instant::now();
        // Use a separate task, so that a panic fails only this part and cleanup still runs.
        let work = tokio::spawn(one(*part, beds.clone(), arguments.baseline.clone()));
        let abort = work.abort_handle();
        let rows = match tokio::time::timeout(PART_MAX, work).await {
            Ok(Ok(Ok(rows))) => rows,
            Ok(Ok(Err(error))) => vec![Row::broken(name, &format!("{error:#}"))],
            Ok(Err(error)) => vec![Row::broken(name, &error.to_string())],
            Err(_) => {
                abort.abort();
                vec![Row::broken(name, &format!("not done after {} s", PART_MAX.as_secs()))]
            }
        };
        beds.sweep().await;
        table.add(rows);
        eprintln!("bench: {name} took {:.1} s", begin.elapsed().as_secs_f64());
    }
    table
}

async fn one(part: Part, beds: Fixtures, baseline: Option<PathBuf>) -> anyhow::Result<Vec<Row>> {
    match part {
        Part::Entries => entries::measure(&beds).await,
        Part::Attach => attach::measure(&beds).await,
        Part::Peers => peers::measure().await,
        Part::Addresses => addresses::measure(&beds).await,
        Part::Race => race::measure().await,
        Part::Paths => race::paths::measure().await,
        Part::Policy => race::policy::measure().await,
        Part::Idle => idle::measure(&beds).await,
        Part::Networks => networks::measure().await,
        Part::Metrics => metrics::measure().await,
        Part::Insight => insight::measure().await,
        Part::Background => background::measure().await,
        Part::Trace => trace::measure().await,
        Part::Page => page::measure().await,
        Part::Strangers => strangers::measure(&beds).await,
        Part::Docker => docker::measure().await,
        Part::Names => names::measure().await,
        Part::Forwarding => forwarding::measure().await,
        Part::Maps => maps::measure().await,
        Part::Services => services::measure(&beds).await,
        Part::Cni => cni::measure().await,
        Part::Repair => repair::measure().await,
        Part::Failover => failover::measure().await,
        Part::HalfFailures => failover::half_failures::measure().await,
        Part::Nat => nat::measure().await,
        Part::Probing => background::measure_probing().await,
        Part::Observation => race::observation::measure().await,
        Part::Projects => race::projects::measure(baseline).await,
        Part::Encryption => race::encryption::measure().await,
        Part::Scale => scale::measure(&beds).await,
    }
}
