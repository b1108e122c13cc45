//! Generates the projects and the steps of a seed. Odd seeds use a Swarm.

use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::model::{Model, State};
use super::plan::{
    CLIENT, HOSTS, MANAGER, Mode, PORTS_PER_PLAN, Plan, Private, Project, Publish, Service,
    ServiceId, Step,
};

const PROJECTS: [&str; 4] = ["shop", "blog", "wiki", "mail"];
/// The names that projects choose independently of each other.
const COMMON_NAMES: [&str; 4] = ["db", "web", "cache", "api"];

/// The names include the seed, so that nothing remains of an earlier seed on the same hosts.
pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut ChaCha8Rng::seed_from_u64(seed);
    let mode = if seed.is_multiple_of(2) { Mode::Compose } else { Mode::Swarm };
    let count = random.random_range(2..=PROJECTS.len());
    let mut plan = Plan::new(mode, &[]);
    plan.network = format!("apps{seed}");
    plan.first_port += u16::try_from(seed % 500).expect("a small number") * PORTS_PER_PLAN;
    plan.proxy_host = random.random_range(0..HOSTS);
    plan.is_isolated = random.random_bool(0.35);
    for name in &PROJECTS[..count] {
        plan.projects.push(project(random, mode, &format!("{name}{seed}")));
    }
    for id in plan.ids().into_iter().filter(|id| id.1 != CLIENT) {
        add_names(random, &mut plan, id);
    }
    for project in 0..count {
        add_impostor(random, &mut plan, project);
    }
    plan
}

fn project(random: &mut ChaCha8Rng, mode: Mode, name: &str) -> Project {
    let drivers: &[Private] = match mode {
        Mode::Compose => &[Private::Weft, Private::Bridge, Private::InternalBridge],
        Mode::Swarm => &[Private::Weft, Private::Overlay],
    };
    let private = drivers.choose(random).copied().filter(|_| random.random_bool(0.35));
    let is_local = matches!(private, Some(Private::Bridge | Private::InternalBridge));
    let is_first = name.starts_with(PROJECTS[0]);
    let client_host = random.random_range(0..HOSTS);
    let mut services = Vec::new();
    for name in ["db", "web"] {
        let hosts = match random.random_range(0..5) {
            _ if is_local => vec![client_host],
            0 => (0..HOSTS).collect(),
            host => vec![host % HOSTS],
        };
        let mut service = Service::new(name, &hosts);
        service.is_private = name == "db" && private.is_some();
        service.is_only_created = random.random_bool(0.15);
        // The virtual IPs of Docker's overlay need IPVS, and a label needs a Weft network.
        if private != Some(Private::Overlay) && !(service.is_private && is_local) {
            service.is_balanced = random.random_bool(0.6);
            let can_publish = !service.is_private && (mode == Mode::Compose || service.is_balanced);
            let can_share = mode == Mode::Compose && name == "web";
            let publish = if can_share && random.random() { Publish::Shared } else { Publish::Own };
            service.publish = (can_publish && random.random_bool(0.6)).then_some(publish);
        }
        // The first project has both names, so that the others overlap with it.
        if service.is_private || is_first || random.random_bool(0.8) {
            services.push(service);
        }
    }
    Project { private, ..Project::new(name, client_host, &services) }
}

/// Returns a name that the project lacks: a common name, or another project's primary name.
fn unused_name(random: &mut ChaCha8Rng, plan: &Plan, project: usize) -> Option<String> {
    let common = COMMON_NAMES.map(str::to_owned).to_vec();
    let mut names = if random.random() { common } else { foreign_names(plan, project) };
    names.retain(|name| plan.own_holder(project, name).is_none());
    names.choose(random).cloned()
}

fn foreign_names(plan: &Plan, project: usize) -> Vec<String> {
    let mut others = plan.ids();
    others.retain(|id| id.0 != project && id.1 != CLIENT && !plan.service(*id).is_private);
    others.into_iter().flat_map(|id| plan.primary_names(id)).collect()
}

fn add_names(random: &mut ChaCha8Rng, plan: &mut Plan, id: ServiceId) {
    let (project, index) = id;
    if random.random_bool(0.5) {
        plan.projects[project].services[index].alias = unused_name(random, plan, project);
    }
    if random.random_bool(0.35) {
        plan.projects[project].services[index].host_name = unused_name(random, plan, project);
    }
    // An engine has each container name only once.
    let service = plan.service(id);
    let is_taken = plan.ids().into_iter().map(|other| plan.service(other)).any(|other| {
        other.container_name.as_ref() == Some(&service.name)
            && other.hosts.iter().any(|host| service.hosts.contains(host))
    });
    if plan.mode == Mode::Compose && !is_taken && random.random_bool(0.25) {
        plan.projects[project].services[index].container_name = Some(service.name.clone());
    }
}

/// Sometimes adds a service that is named like another project's `PROJECT_SERVICE`.
fn add_impostor(random: &mut ChaCha8Rng, plan: &mut Plan, project: usize) {
    let mut names = foreign_names(plan, project);
    names.retain(|name| name.contains('_') && plan.own_holder(project, name).is_none());
    names.shuffle(random);
    let project = &mut plan.projects[project];
    if let Some(name) = names.first().filter(|_| random.random_bool(0.15)) {
        let mut service = Service::new(name, &project.services[CLIENT].hosts);
        service.is_balanced = project.private != Some(Private::Overlay) && random.random();
        project.services.push(service);
    }
}

/// Returns `count` random steps, and then the steps after which everything runs again.
pub(super) fn steps(seed: u64, count: usize) -> Vec<Step> {
    let random = &mut ChaCha8Rng::seed_from_u64(seed);
    random.set_stream(1);
    let mut model = Model::new(plan(seed));
    (0..model.plan.projects.len()).for_each(|project| model.apply(Step::Up(project)));
    let mut steps = Vec::new();
    let mut take = |model: &mut Model, step| {
        model.apply(step);
        steps.push(step);
    };
    for _ in 0..count {
        let mut kinds = possible_steps(&model);
        kinds.retain(|kind| !kind.is_empty());
        let step = kinds.choose(random).and_then(|kind| kind.choose(random));
        take(&mut model, *step.expect("a possible step"));
    }
    if model.powered_off.is_some() {
        take(&mut model, Step::PowerOn);
    }
    for id in model.plan.ids() {
        if model.state(id) == State::Stopped {
            take(&mut model, Step::Start(id));
        }
    }
    steps
}

/// Groups the possible steps by their kind. Each group is equally likely.
fn possible_steps(model: &Model) -> Vec<Vec<Step>> {
    let plan = &model.plan;
    let (deployed, removed): (Vec<_>, Vec<_>) =
        (0..plan.projects.len()).partition(|project| model.exists((*project, CLIENT)));
    let mut ids = Vec::from_iter(deployed.iter().flat_map(|project| plan.ids_of(*project)));
    ids.retain(|id| model.powered_off.is_none_or(|off| !plan.service(*id).hosts.contains(&off)));
    let each = |step: fn(ServiceId) -> Step, applies: &dyn Fn(ServiceId) -> bool| {
        Vec::from_iter(ids.iter().copied().filter(|id| applies(*id)).map(step))
    };
    let hosts = |step: fn(usize) -> Step| Vec::from_iter(model.live_hosts().into_iter().map(step));
    let runs = |id| model.state(id) == State::Running;
    let mut kinds = vec![
        each(Step::Stop, &|id| runs(id) && id.1 != CLIENT),
        each(Step::Start, &|id| !runs(id)),
        each(Step::Restart, &runs),
        hosts(Step::RestartAgent),
    ];
    if model.powered_off.is_some() {
        kinds.extend([vec![Step::PowerOn], vec![Step::PowerOn], hosts(Step::Reboot)]);
        return kinds;
    }
    let mut power_offs = hosts(Step::PowerOff);
    power_offs.retain(|step| plan.mode == Mode::Compose || *step != Step::PowerOff(MANAGER));
    kinds.extend([
        each(Step::Recreate, &runs),
        each(Step::Remove, &|id| model.exists(id) && id.1 != CLIENT),
        each(Step::Create, &|id| !model.exists(id)),
        deployed.iter().filter(|_| deployed.len() > 1).map(|it| Step::Down(*it)).collect(),
        removed.into_iter().map(Step::Up).collect(),
        vec![Step::Rebuild],
        hosts(Step::Reboot),
        power_offs,
    ]);
    kinds
}
