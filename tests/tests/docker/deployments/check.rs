//! Compares what clients in containers, on hosts and outside observe with the model.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::SystemTime;

use nix::sched::{CloneFlags, setns};
use weft_datapath::kernel::namespace::Namespace;

use super::client::{TIMEOUT, reaches, request, resolve};
use super::cluster::{Cluster, Outcome, Replica, ensure, text};
use super::files::fixed_vip;
use super::model::{
    ADMIN_PORT, BLOG, DB, FIXED_ALIASES, Label, Mode, Model, SHOP, WEB, other_name,
};

/// A check that runs on its own thread, in a client's namespace.
struct Probe<'a> {
    title: String,
    namespace: &'a Namespace,
    check: Box<dyn FnOnce() -> Outcome + Send + 'a>,
}

/// The addresses that a name must have.
#[derive(Debug, Clone, Copy)]
enum Answer {
    Containers,
    Vip(Option<IpAddr>),
    /// With Compose, a service outlives the labels that created it.
    Either,
}

impl<'a> Probe<'a> {
    fn inside(from: &'a Replica, to: &str, check: impl FnOnce() -> Outcome + Send + 'a) -> Self {
        let title = format!("{} on h{} to {to}", from.name, from.host + 1);
        Self { title, namespace: &from.namespace, check: Box::new(check) }
    }

    fn run(self) -> Option<String> {
        setns(self.namespace, CloneFlags::CLONE_NEWNET).expect("the namespace");
        (self.check)().err().map(|difference| format!("{}: {difference}", self.title))
    }
}

fn ids(replicas: &[&Replica]) -> BTreeSet<String> {
    replicas.iter().map(|one| one.id.clone()).collect()
}

fn backends(all: &[Replica], stack: usize, service: usize) -> Vec<&Replica> {
    all.iter().filter(|one| (one.stack, one.service) == (stack, service)).collect()
}

impl Cluster {
    pub(super) async fn clients_agree(&mut self) {
        self.until(async || {
            let all = self.replicas()?;
            self.updates_are_complete()?;
            let mut probes = Vec::new();
            for from in &all {
                probes.extend(self.by_name(from, &all));
                probes.extend(by_address(&self.model, from, &all));
                probes.push(self.was_never_unprotected(from));
            }
            if self.model.mode != Mode::Overlay {
                for host in self.model.live_hosts() {
                    probes.extend(self.published_ports(host, &all));
                    probes.extend(self.exposures(host, &all));
                }
            }
            let differences: Vec<String> = thread::scope(|scope| {
                let threads: Vec<_> =
                    probes.into_iter().map(|probe| scope.spawn(|| probe.run())).collect();
                threads.into_iter().filter_map(|one| one.join().expect("a probe")).collect()
            });
            ensure(differences.is_empty(), || differences.join("\n"))
        })
        .await;
        let is_enforced = self.model.mode != Mode::Overlay && self.model.powered_off.is_none();
        for (stack, since) in self.model.stacks.iter().zip(&mut self.protected_since) {
            if is_enforced && stack.policy.is_some() {
                since.get_or_insert_with(SystemTime::now);
            }
        }
    }

    /// The right containers can also be running because the Swarm has yet to stop them.
    fn updates_are_complete(&self) -> Outcome {
        if self.model.mode == Mode::Compose {
            return Ok(());
        }
        let tasks = self.manager().cli.list("/tasks").ok_or("the Swarm has no leader")?;
        tasks.iter().try_for_each(|task| {
            let (desired, state) = (text(&task["DesiredState"]), text(&task["Status"]["State"]));
            let is_pending = ["ready", "running"].contains(&desired) && state != "running";
            ensure(!is_pending, || format!("task {} is {state}", task["ID"]))
        })
    }

    fn by_name<'a>(&'a self, from: &'a Replica, all: &'a [Replica]) -> Vec<Probe<'a>> {
        let (model, stack) = (&self.model, &self.model.stacks[from.stack]);
        let (mut names, mut unknown) = (Vec::new(), model.used_names.clone());
        for (index, service) in stack.services.iter().enumerate() {
            let to = backends(all, from.stack, index);
            let mut add = |name: &str, answer| names.push((name.to_owned(), answer, to.clone()));
            let (name, alias) = match (model.mode == Mode::Compose, service.has_vip(model.mode)) {
                (true, true) => (Answer::Vip(service.fixed_vip.map(fixed_vip)), Answer::Containers),
                (true, false) => (Answer::Either, Answer::Containers),
                (false, true) => (Answer::Vip(None), Answer::Vip(None)),
                (false, false) => (Answer::Containers, Answer::Containers),
            };
            add(&service.name, name);
            add(&service.alias, alias);
            add(&format!("{}.{}", FIXED_ALIASES[index], stack.network()), alias);
            if model.mode != Mode::Compose || service.has_vip(model.mode) {
                add(&format!("tasks.{}", service.name), Answer::Containers);
            }
            if model.mode != Mode::Compose {
                add(&self.name(from.stack, index), name);
            }
            if let Some(first) = to.first() {
                let namesakes = to.iter().copied().filter(|one| one.name == first.name);
                names.push((first.name.clone(), Answer::Containers, namesakes.collect()));
            }
            unknown.retain(|name| *name != service.name && *name != service.alias);
            if model.mode == Mode::Swarm && !service.is_dnsrr {
                // Weft forwards unknown names to the engine, which keeps a virtual IP's former
                // aliases. `listings_agree` checks that Weft's own records do not.
                unknown.remove(&other_name(&service.alias));
            }
        }
        names.extend(unknown.into_iter().map(|name| {
            let answer = if name.contains("-alias") { Answer::Containers } else { Answer::Either };
            (name, answer, Vec::new())
        }));
        if model.mode == Mode::Compose && model.powered_off.is_some() {
            // A failed host may only have lost its agent, so Weft returns its containers for names
            // that no other container has.
            names.retain(|(.., to)| !to.is_empty());
        }
        let probe = |(name, answer, to): (String, Answer, Vec<&'a Replica>)| {
            Probe::inside(from, &name.clone(), move || check_name(model, from, &name, answer, &to))
        };
        names.into_iter().map(probe).collect()
    }

    fn was_never_unprotected<'a>(&'a self, from: &'a Replica) -> Probe<'a> {
        let since = self.protected_since[from.stack];
        Probe::inside(from, "itself", move || {
            let reached = request(([127, 0, 0, 1], ADMIN_PORT).into(), TIMEOUT)?.admin_reached;
            let (name, ago) = (&from.name, reached.elapsed().unwrap_or_default());
            let is_protected = since.is_none_or(|since| reached < since);
            assert!(is_protected, "{name} opened a connection that the policy denies {ago:?} ago");
            Ok(())
        })
    }

    fn published_ports(&self, host: usize, all: &[Replica]) -> Vec<Probe<'_>> {
        let mut probes = Vec::new();
        for (stack, index) in [(SHOP, WEB), (SHOP, DB), (BLOG, WEB), (BLOG, DB)] {
            let service = &self.model.stacks[stack].services[index];
            let mut to = backends(all, stack, index);
            if service.has(Label::PreferLocal) && to.iter().any(|one| one.host == host) {
                to.retain(|one| one.host == host);
            }
            if !self.model.is_public(stack, index) {
                to.clear();
            }
            let count = if service.has(Label::Sticky) { to.len().min(1) } else { to.len() };
            for (port, count) in [(service.public_port, count), (service.public_port ^ 1, 0)] {
                let address = SocketAddr::new(self.docker.testbed.hosts[host].address(), port);
                let allowed = ids(&to);
                probes.push(Probe {
                    title: format!("outside to {}", self.name(stack, index)),
                    namespace: &self.outside.namespace,
                    check: Box::new(move || reaches(&[address], &allowed, count)),
                });
            }
        }
        probes
    }

    fn exposures<'a>(&'a self, host: usize, all: &'a [Replica]) -> Vec<Probe<'a>> {
        let probe = |to: &'a Replica| {
            let stack = &self.model.stacks[to.stack];
            let (is_exposed, port) =
                (stack.exposed.contains(&host), stack.services[to.service].port);
            let is_allowed = self.model.connects(to.stack, None, to.service, port);
            let connects = is_exposed && is_allowed;
            let check = move || reaches(&[(to.address, port).into()], &ids(&[to]), connects.into());
            // A host can also have a route to its own containers, and through Weft's gateway or a
            // published service. Only a policy then guarantees that it cannot connect.
            let has_route = to.stack == BLOG
                || to.host == host
                || stack.services.iter().any(|service| service.is_published(self.model.mode));
            (is_exposed || !has_route || !is_allowed).then(|| Probe {
                title: format!("h{} to {}", host + 1, to.name),
                namespace: &self.docker.testbed.hosts[host].namespace,
                check: Box::new(check),
            })
        };
        all.iter().filter_map(probe).collect()
    }
}

fn check_name(
    model: &Model,
    from: &Replica,
    name: &str,
    answer: Answer,
    to: &[&Replica],
) -> Outcome {
    let found = resolve(&from.namespace, name)?;
    let containers: BTreeSet<IpAddr> = to.iter().map(|one| one.address).collect();
    let Some(service) = to.first().map(|one| one.service) else {
        // With Compose, a service's virtual IP outlives its containers.
        let may_be_vip = model.mode == Mode::Compose && !matches!(answer, Answer::Containers);
        let is_right = found.len() <= usize::from(may_be_vip);
        return ensure(is_right, || format!("resolves to {found:?}, but must not"));
    };
    let is_vip = found.len() == 1 && found.is_disjoint(&containers);
    let is_right = match answer {
        Answer::Containers => found == containers,
        Answer::Vip(fixed) => is_vip && fixed.is_none_or(|fixed| found.contains(&fixed)),
        Answer::Either => is_vip || found == containers,
    };
    ensure(is_right, || format!("resolves to {found:?}, not to {answer:?} of {containers:?}"))?;
    let port = model.stacks[from.stack].services[service].port;
    let connects = model.connects(from.stack, Some(from.service), service, port);
    // `by_address` covers the containers' addresses. No policy separates a container from itself.
    if !is_vip || (!connects && from.service == service) {
        return Ok(());
    }
    let found: Vec<_> = found.into_iter().map(|vip| SocketAddr::new(vip, port)).collect();
    reaches(&found, &ids(to), if connects { to.len() } else { 0 })
}

fn by_address<'a>(model: &Model, from: &'a Replica, all: &'a [Replica]) -> Vec<Probe<'a>> {
    let mut probes = Vec::new();
    for to in all.iter().filter(|to| to.id != from.id) {
        for port in [model.stacks[to.stack].services[to.service].port, ADMIN_PORT] {
            let connects = from.stack == to.stack
                && model.connects(to.stack, Some(from.service), to.service, port);
            let check = move || reaches(&[(to.address, port).into()], &ids(&[to]), connects.into());
            probes.push(Probe::inside(from, &format!("{} on h{}", to.name, to.host + 1), check));
        }
    }
    probes
}
