//! Compares real lookups and connections with the model, once a step has taken effect.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use simple_dns::RCODE;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::lookup::{self, Answer, SERVER};

use super::containers::Container;
use super::model::{Model, Servers};
use super::plan::{CLIENT, Mode, PORT, Private, ServiceId};
use super::{Outcome, ensure};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The kernel completes a handshake without scheduling a process, so load does not delay it.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(150);
/// Enough for one of all clients to select a wrong backend.
const REQUESTS_MIN: usize = 8;
const REQUESTS_MAX: usize = 80;

/// Returns the identity of the server that responds, from the calling thread's namespace.
fn request(to: SocketAddr) -> io::Result<String> {
    request_within(to, CONNECT_TIMEOUT)
}

pub(super) fn request_within(to: SocketAddr, timeout: Duration) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Connects to a balanced address until the servers in `awaited` have responded. Returns the
/// servers that have responded, or none if the first connection fails.
fn sample(to: SocketAddr, awaited: &Servers) -> Outcome<Servers> {
    let mut seen = Servers::new();
    for sent in 1..=REQUESTS_MAX {
        match request(to) {
            Ok(server) => seen.insert(server),
            Err(_) if sent == 1 => break,
            Err(error) => return Err(format!("request {sent} to {to} has failed: {error}")),
        };
        // A virtual IP may belong to only one of the awaited projects.
        let project = |server: &String| server.split('/').next().map(str::to_owned);
        let projects = BTreeSet::from_iter(seen.iter().map(project));
        let mut missing = awaited.difference(&seen);
        if sent >= REQUESTS_MIN && !missing.any(|server| projects.contains(&project(server))) {
            break;
        }
    }
    Ok(seen)
}

/// Checks that exactly these servers respond at a balanced address.
pub(super) fn reaches(from: &Namespace, to: SocketAddr, expected: &Servers) -> Outcome {
    let mut seen = Servers::new();
    let requests = || {
        for _ in 0..REQUESTS_MAX / REQUESTS_MIN {
            seen.extend(sample(to, expected)?);
            if seen.is_empty() || seen.is_superset(expected) {
                break;
            }
        }
        Outcome::Ok(())
    };
    run_in(from, requests).expect("the namespace")?;
    ensure(seen == *expected, || format!("{seen:?} respond at {to}, instead of {expected:?}"))
}

pub(super) fn resolve(from: &Namespace, name: &str) -> Outcome<Answer> {
    let answer = lookup::Client::inside(from, SERVER, None).and_then(|it| it.ask(name, TIMEOUT));
    answer.map_err(|error| error.to_string())?.ok_or(format!("no answer for `{name}`"))
}

/// One container's view of the network.
struct Client<'a> {
    model: &'a Model,
    own: &'a Container,
    containers: &'a [Container],
    dns: lookup::Client,
    /// The servers that have responded at each address.
    responses: BTreeMap<IpAddr, Servers>,
    has_tested_isolation: bool,
    virtual_ips: Vec<(ServiceId, IpAddr)>,
}

/// Checks a container's lookups and connections. Returns the virtual IPs of its project.
pub(super) fn check(
    model: &Model,
    own: &Container,
    containers: &[Container],
) -> Outcome<Vec<(ServiceId, IpAddr)>> {
    let dns = lookup::Client::inside(&own.namespace, SERVER, None);
    let mut client = Client {
        model,
        own,
        containers,
        dns: dns.map_err(|error| error.to_string())?,
        responses: BTreeMap::new(),
        has_tested_isolation: false,
        virtual_ips: Vec::new(),
    };
    let check_all = move || {
        for (query, name) in client.queries() {
            let checked = client.check(&query, &name);
            checked.map_err(|error| format!("{} asks for `{query}`: {error}", own.identity))?;
        }
        Ok(client.virtual_ips)
    };
    run_in(&own.namespace, check_all).expect("the namespace")
}

impl Client<'_> {
    fn project(&self) -> Option<usize> {
        self.own.service.map(|id| id.0)
    }

    /// Returns each query with the name that decides its answer. The proxy and the projects'
    /// clients ask for all names, and the other containers for their own project's services.
    fn queries(&self) -> Vec<(String, String)> {
        let plan = &self.model.plan;
        if let Some((project, _)) = self.own.service.filter(|id| id.1 != CLIENT) {
            let mut ids = plan.ids_of(project);
            ids.retain(|id| self.model.exists(*id));
            let names = ids.into_iter().map(|id| plan.service(id).name.clone());
            return names.map(|name| (name.clone(), name)).collect();
        }
        let mut queries = Vec::new();
        for name in BTreeSet::from_iter(plan.ids().into_iter().flat_map(|id| plan.names(id))) {
            let holders = plan.holders(&name);
            let own = self.project().and_then(|project| plan.own_holder(project, &name));
            let is_private = own.is_some_and(|id| plan.service(id).is_private);
            // Only a Weft network with project names gives a Compose service a qualified name.
            let is_on_bridge = is_private
                && own.is_some_and(|id| plan.projects[id.0].private != Some(Private::Weft));
            let is_qualified = holders.iter().any(|id| plan.qualified_name(*id) == name);
            if plan.mode == Mode::Compose
                && is_qualified
                && (self.model.shares_names || is_on_bridge)
            {
                continue;
            }
            queries.push((name.clone(), name.clone()));
            if holders.len() > 1 && !is_private {
                queries.push((format!("{name}.{}", plan.network), name.clone()));
            }
            let is_host_name = |id: &ServiceId| plan.service(*id).host_name.as_ref() == Some(&name);
            if plan.mode == Mode::Swarm && holders.len() > 1 && !holders.iter().any(is_host_name) {
                queries.push((format!("tasks.{name}"), name));
            }
        }
        queries
    }

    fn check(&mut self, query: &str, name: &str) -> Outcome {
        let answer = self.dns.ask(query, TIMEOUT).map_err(|error| error.to_string())?;
        let Answer { code, addresses, .. } = answer.ok_or("no answer")?;
        let expected_code = if addresses.is_empty() { RCODE::NameError } else { RCODE::NoError };
        ensure(code == expected_code, || format!("the answer is {code:?} with {addresses:?}"))?;
        let mut checked = Ok(());
        for expected in self.model.expected(self.project(), name).iter().rev() {
            checked = self.leads_to(&addresses, expected);
            if checked.is_ok() {
                break;
            }
        }
        checked.map_err(|error| format!("the answer is {addresses:?}: {error}"))?;
        match self.model.own_service(self.project(), name) {
            Some(id) if query == self.model.plan.service(id).name => {
                self.check_form(id, &addresses)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Prefers the client's host, because the bridges of all hosts have the same subnets.
    fn container_at(&self, address: IpAddr) -> Option<&Container> {
        let owners = self.containers.iter().filter(|it| it.addresses.contains(&address));
        owners.min_by_key(|it| it.host != self.own.host)
    }

    /// Checks that each address leads to expected servers, and all of them together to all.
    fn leads_to(&mut self, addresses: &[IpAddr], expected: &Servers) -> Outcome {
        let listed = addresses.iter().filter_map(|it| self.container_at(*it));
        if let Some(wrong) = listed.into_iter().find(|it| !expected.contains(&it.identity)) {
            return Err(format!("it includes {}, instead of only {expected:?}", wrong.identity));
        }
        let plan = &self.model.plan;
        let is_foreign = |server: &String| plan.project_of(server) != self.project();
        if plan.is_isolated && self.project().is_some() && expected.iter().any(is_foreign) {
            return self.is_denied(*addresses.first().ok_or("the name does not resolve")?);
        }
        let mut seen = Servers::new();
        for &address in addresses {
            let servers = self.servers_at(address, expected)?;
            ensure(expected.is_empty() || !servers.is_empty(), || format!("{address} is dead"))?;
            seen.extend(servers);
        }
        ensure(seen == *expected, || format!("{seen:?} respond, instead of {expected:?}"))
    }

    /// Each denial takes a timeout, so a client tests only one.
    fn is_denied(&mut self, address: IpAddr) -> Outcome {
        if std::mem::replace(&mut self.has_tested_isolation, true) {
            return Ok(());
        }
        let response = request((address, PORT).into());
        ensure(response.is_err(), || format!("the policy has admitted a request: {response:?}"))
    }

    fn servers_at(&mut self, address: IpAddr, awaited: &Servers) -> Outcome<Servers> {
        if let Some(known) = self.responses.get(&address) {
            return Ok(known.clone());
        }
        let to = SocketAddr::new(address, PORT);
        let servers = match self.container_at(address) {
            Some(_) => request(to).into_iter().collect(),
            None => sample(to, awaited)?,
        };
        self.responses.insert(address, servers.clone());
        Ok(servers)
    }

    /// Checks that a project's own service has a virtual IP only if the project has declared one.
    fn check_form(&mut self, id: ServiceId, addresses: &[IpAddr]) -> Outcome {
        let (plan, service) = (&self.model.plan, self.model.plan.service(id));
        // The name of a container on a host without power may keep its last address.
        let is_off = self.model.powered_off.is_some_and(|host| service.hosts.contains(&host));
        let runs = !self.model.running_hosts(id).is_empty();
        let are_virtual = addresses.iter().map(|it| self.container_at(*it).is_none());
        let are_virtual = Vec::from_iter(are_virtual);
        if !service.has_virtual_ip() {
            return ensure(!are_virtual.contains(&true) || (is_off && !runs), || {
                format!("{addresses:?} are not the addresses of its containers")
            });
        }
        // With a private network, the answer comes from whichever network is searched first.
        if runs && plan.projects[id.0].private.is_none() {
            ensure(are_virtual == [true], || format!("{addresses:?} is not one virtual IP"))?;
            self.virtual_ips.push((id, addresses[0]));
        }
        Ok(())
    }
}
