//! Runs checks in one deployment, and replaces the addresses in their results by names.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use super::check::{Check, Client, Flow, Target};
use super::deployment::{Deployment, REPLICAS};
use super::probe::{Control, ECHO_PORT, NO_REPLY};
use super::scenario::{REPLICA_NETWORK, Resolver, Scenario};

pub(super) struct Observer<'d> {
    pub(super) deployment: &'d mut Deployment,
    /// All addresses of each container, including the one on `docker_gwbridge`.
    addresses: BTreeMap<usize, Vec<Ipv4Addr>>,
    flows: BTreeMap<Flow, Control>,
    /// The flows that were opened and got a reply since the scenario's last step.
    new_flows: BTreeMap<Flow, Control>,
}

fn network_of(address: Ipv4Addr) -> Option<usize> {
    let [first, _, network, _] = address.octets();
    (first == 10).then_some(network.into())
}

impl<'d> Observer<'d> {
    pub(super) fn new(deployment: &'d mut Deployment) -> Self {
        let (addresses, flows, new_flows) = Default::default();
        Self { deployment, addresses, flows, new_flows }
    }

    pub(super) fn read_addresses(&mut self, scenario: &Scenario) {
        for index in
            (0..scenario.containers.len()).filter(|one| !scenario.containers[*one].is_paused)
        {
            let mut control = self.deployment.control(Client::Container(index));
            control.send("addresses");
            let addresses = control.receive().split_whitespace().flat_map(str::parse).collect();
            self.addresses.insert(index, addresses);
        }
    }

    /// Keeps the flows `old` open, adds `new` from the latest checks, and closes all others.
    pub(super) fn keep_flows(&mut self, old: &[Flow], new: &[Flow]) {
        self.flows.retain(|flow, _| old.contains(flow));
        self.new_flows.retain(|flow, _| new.contains(flow));
        self.flows.append(&mut self.new_flows);
    }

    /// Runs all checks concurrently.
    pub(super) fn observe(
        &mut self,
        scenario: &Scenario,
        checks: &[Check],
        timeout: Duration,
    ) -> Vec<String> {
        let start = |check| self.start(scenario, check, timeout);
        let controls: Vec<Control> = checks.iter().map(start).collect();
        checks.iter().zip(controls).map(|(check, control)| self.finish(check, control)).collect()
    }

    fn start(&mut self, scenario: &Scenario, check: &Check, timeout: Duration) -> Control {
        let timeout = timeout.as_millis();
        let mut control = None;
        let command = match check {
            Check::Resolve(_, Resolver::Busybox, name) => format!("nslookup {name}"),
            Check::Resolve(_, _, name) => format!("getaddrinfo {name}"),
            Check::ResolveAtStartup(_) => "startup".to_owned(),
            Check::Open(flow) => {
                format!("{} {} {timeout}", flow.protocol, self.destination(scenario, flow.target))
            }
            Check::Reuse(flow) => {
                control = Some(self.flows.remove(flow).expect("an open flow"));
                format!("{} - 0 {timeout}", flow.protocol)
            }
        };
        let mut control = control.unwrap_or_else(|| self.deployment.control(check.client()));
        control.send(&command);
        control
    }

    fn finish(&mut self, check: &Check, mut control: Control) -> String {
        let response = control.receive();
        let mut words: Vec<String> =
            response.split_whitespace().map(|word| self.name(word)).collect();
        match check {
            Check::Resolve(..) | Check::ResolveAtStartup(_) => {
                words.sort();
                if words.len() > 1 && words.iter().all(|word| word == "unknown@replicas") {
                    let share = if words.len() == REPLICAS { "all" } else { "some" };
                    return format!("{share} replicas");
                }
                words.join(" ")
            }
            Check::Open(flow) => {
                if words != [NO_REPLY] {
                    self.new_flows.insert(*flow, control);
                }
                words.join(" sees ")
            }
            Check::Reuse(flow) => {
                self.flows.insert(*flow, control);
                words.swap_remove(0)
            }
        }
    }

    /// Returns the address and the port, separated by a space.
    pub(super) fn destination(&self, scenario: &Scenario, target: Target) -> String {
        match target {
            Target::Endpoint(index, network) => {
                let all = &self.addresses[&index];
                let address = all.iter().find(|address| network_of(**address) == Some(network));
                format!("{} {ECHO_PORT}", address.expect("an address in each network"))
            }
            Target::Published(index) => {
                let container = &scenario.containers[index];
                let port = container.published_port.expect("a published port");
                format!("{} {port}", self.deployment.host(container.engine).address())
            }
            Target::Lan => format!("{} {ECHO_PORT}", self.deployment.lan_address),
        }
    }

    /// If `word` is an IP address, returns the name of the container or host that has it. Returns
    /// any other word unchanged.
    fn name(&self, word: &str) -> String {
        let Ok(address) = word.parse::<Ipv4Addr>() else { return word.to_owned() };
        let owner = self.addresses.iter().find(|(_, all)| all.contains(&address));
        let is_gateway = address.octets()[3] == 1 || address.is_link_local();
        let is_uplink = (0..2).any(|engine| self.deployment.host(engine).address() == address);
        match (owner, network_of(address)) {
            (Some((index, _)), Some(network)) => format!("c{index}@n{network}"),
            _ if address == self.deployment.lan_address => Client::Lan.to_string(),
            _ if is_gateway || is_uplink => Client::Host.to_string(),
            (None, Some(REPLICA_NETWORK)) => "unknown@replicas".to_owned(),
            _ => word.to_owned(),
        }
    }
}
