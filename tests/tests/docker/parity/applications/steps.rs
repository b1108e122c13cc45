//! The programs, and the steps that a seed generates.

use std::fmt;
use std::time::Duration;

use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const STEPS: usize = 3;

/// A container. `start.sh` has its configuration.
pub(super) struct Program {
    pub(super) name: &'static str,
    /// The host in the deployment with Weft.
    pub(super) host: usize,
    /// The containers whose addresses the program keeps.
    pub(super) servers: &'static [&'static str],
    pub(super) label: Option<&'static str>,
}

const fn program(name: &'static str, host: usize, servers: &'static [&'static str]) -> Program {
    Program { name, host, servers, label: None }
}

pub(super) static PROGRAMS: [Program; 9] = [
    program("nginx", 0, &["app", "api", "web"]),
    program("app", 0, &[]),
    Program { label: Some("weft.publish=3306:3306"), ..program("db", 0, &[]) },
    program("redis", 0, &[]),
    program("haproxy", 1, &["app", "api", "db"]),
    program("api", 1, &[]),
    Program { label: Some("weft.service=web:8080"), ..program("web", 1, &[]) },
    program("replica", 1, &["redis"]),
    program("sentinel", 1, &["redis", "replica"]),
];

impl fmt::Debug for Program {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name)
    }
}

#[derive(Debug)]
pub(super) struct Start {
    pub(super) program: &'static Program,
    /// A new container replaces the stopped one, as with `docker compose up --force-recreate`.
    pub(super) is_new: bool,
    /// The time before the container starts.
    pub(super) pause: Duration,
    /// The time from then until its program starts.
    pub(super) delay: Duration,
}

/// Stops some containers of one host, and starts them in this order. Each host orders its addresses
/// like a bridge of its own, so a step on both hosts would have no counterpart on a single bridge.
#[derive(Debug)]
pub(super) struct Step {
    /// `stop` or `kill`.
    pub(super) command: &'static str,
    pub(super) starts: Vec<Start>,
}

impl Step {
    pub(super) fn restart(program: &'static Program) -> Self {
        let (pause, delay) = Default::default();
        Self { command: "stop", starts: vec![Start { program, is_new: false, pause, delay }] }
    }
}

fn start(program: &'static Program, rng: &mut ChaCha8Rng) -> Start {
    let mut time = || Duration::from_millis(*[0, 0, 0, 200, 1200].choose(rng).expect("a time"));
    let (pause, delay) = (time(), time());
    Start { program, is_new: rng.random_bool(0.4), pause, delay }
}

pub(super) fn first_starts(seed: u64) -> Vec<Start> {
    let rng = &mut ChaCha8Rng::seed_from_u64(!seed);
    let mut all =
        Vec::from_iter(PROGRAMS.iter().map(|it| Start { is_new: true, ..start(it, rng) }));
    all.shuffle(rng);
    all
}

/// Each step includes a server. The first step has no other container.
pub(super) fn generate(seed: u64) -> Vec<Step> {
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let is_server = |one: &&Program| PROGRAMS.iter().any(|it| it.servers.contains(&one.name));
    let servers = Vec::from_iter(PROGRAMS.iter().filter(is_server));
    let step = |number: usize| {
        let server = *servers.choose(rng).expect("a server");
        let mut group = Vec::from_iter(PROGRAMS.iter());
        group.retain(|other| other.host == server.host && other.name != server.name);
        group.shuffle(rng);
        group.truncate(rng.random_range(0..=number));
        group.push(server);
        group.shuffle(rng);
        let command = if rng.random_bool(0.3) { "kill" } else { "stop" };
        Step { command, starts: group.into_iter().map(|program| start(program, rng)).collect() }
    };
    (0..STEPS).map(step).collect()
}
