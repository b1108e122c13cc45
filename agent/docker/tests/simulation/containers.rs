//! What a model engine does: its plugin calls and events, in the order of real engines.

use std::collections::BTreeMap;
use std::ops::Range;

use ipnetwork::IpNetwork;
use serde_json::{Value, json};
use weft_api::{EndpointId, Mac};
use weft_node::endpoints::{
    AddressPlan, AttachedFor, CreateEndpoint, EgressProvider, End, EndpointCommand, EngineEndpoint,
    FamilyPolicy, Hold, Leave, Place, PlacedBy,
};

use crate::engine::{Attachment, Container, Event, Network, Phase, State, long_id};
use crate::world::World;

pub(crate) const SIGHUP: i32 = 1;
pub(crate) const SIGTERM: i32 = 15;
/// How often an engine looks whether `CreateEndpoint` has returned.
const POLLS_MAX: u32 = 30;

/// A container's host and key.
pub(crate) type Id = (usize, u64);

impl World {
    pub(crate) fn container(&mut self, (host, key): Id) -> &mut Container {
        self.engines[host].containers.get_mut(&key).expect("the container exists")
    }

    /// Schedules work that is dropped if the container's current run ends first.
    pub(crate) fn during_run(
        &mut self,
        id: Id,
        delay_ms: Range<u64>,
        work: impl FnOnce(&mut Self) + 'static,
    ) {
        let run = self.container(id).run;
        self.after(delay_ms, move |world| {
            let container = world.engines[id.0].containers.get(&id.1);
            if container.is_some_and(|it| it.run == run && it.state != State::Exited) {
                work(world);
            }
        });
    }

    pub(crate) fn create_container(&mut self, host: usize, container: Container) -> Id {
        let key = self.serial();
        let name = format!("{}{key}", container.name);
        self.engines[host].containers.insert(key, Container { key, name, ..container });
        self.container_event((host, key), "create");
        (host, key)
    }

    pub(crate) fn start(&mut self, id: Id, network: Network, address: Option<IpNetwork>) {
        let run = self.serial();
        let container = self.container(id);
        (container.state, container.run) = (State::Starting, run);
        container.health = container.health.map(|_| "starting");
        self.connect(id, network, address);
    }

    /// Creates an endpoint, and joins it to the container's sandbox.
    pub(crate) fn connect(&mut self, id: Id, network: Network, address: Option<IpNetwork>) {
        let (host, bytes) = (id.0, self.random_id());
        let endpoint = EndpointId::from_bytes(bytes);
        let definition = self.node(host).and_then(|node| node.definition(network.target));
        if let Some(definition) = definition.cloned()
            && self.plugin_call(host, "CreateEndpoint")
        {
            let given: Vec<_> = address.iter().map(IpNetwork::ip).collect();
            let unasked = address.map_or(FamilyPolicy::Given, |_| FamilyPolicy::LeftOut);
            let request = CreateEndpoint {
                id: endpoint,
                network: network.target,
                name: Some(endpoint.short()),
                addresses: AddressPlan::of(&definition, &given, &[], unasked).expect("it fits"),
                mac: Some(Mac::from_bytes([2, bytes[1], bytes[2], bytes[3], bytes[4], bytes[5]])),
                options: BTreeMap::new(),
                engine: Some(EngineEndpoint {
                    engine_network: network.id.clone(),
                    engine_endpoint: endpoint.to_string(),
                    borrowed: Vec::new(),
                    named: Vec::new(),
                    published: None,
                }),
                container: None,
                place: None,
            };
            self.nodes.create_endpoint(host, request);
        }
        let attachment = Attachment { network, endpoint, address: None };
        self.container(id).attachments.push(attachment.clone());
        self.during_run(id, 2..30, move |world| world.join(id, attachment, POLLS_MAX));
    }

    fn join(&mut self, id: Id, attachment: Attachment, polls: u32) {
        let (host, endpoint) = (id.0, attachment.endpoint);
        let made = self.node(host).and_then(|node| node.endpoints().get(endpoint)?.address);
        let is_running = self.engines[host].phase == Phase::Running;
        if made.is_none() && polls > 0 && is_running && self.node(host).is_some() {
            return self.during_run(id, 50..51, move |world| world.join(id, attachment, polls - 1));
        }
        if made.is_some() && is_running {
            let place = Place {
                key: attachment.sandbox(),
                ifname: "eth0".to_owned(),
                is_named: true,
                default_route: true,
                there: Vec::new(),
                id: endpoint.to_string(),
                boot: Some(host.to_string()),
                placed_by: PlacedBy::Engine,
            };
            self.endpoint_call(host, "Join", endpoint, EndpointCommand::Join(Box::new(place)));
        }
        let joined = self.node(host).and_then(|node| node.endpoints().get(endpoint));
        let is_joined = joined.is_some_and(|it| it.sandbox.is_some());
        let is_starting = self.container(id).state == State::Starting;
        if !is_joined {
            return if is_starting { self.exit(id) } else { self.disconnect(id, endpoint) };
        }
        self.agent(host).orphans.handle_join(endpoint);
        self.note_activity(host);
        let mut all = self.container(id).attachments.iter_mut();
        all.find(|it| it.endpoint == endpoint).expect("it is being connected").address = made;
        self.network_event(id, "connect", &attachment.network);
        if is_starting {
            self.during_run(id, 10..300, move |world| {
                world.container(id).state = State::Running;
                world.container_event(id, "start");
                world.task_started(id);
            });
        }
    }

    pub(crate) fn disconnect(&mut self, id: Id, endpoint: EndpointId) {
        let all = &mut self.container(id).attachments;
        let Some(attachment) = all.extract_if(.., |it| it.endpoint == endpoint).next() else {
            return;
        };
        let host = id.0;
        self.engines[host].released.insert(endpoint);
        let is_lost = self.chance(self.faults.lost_call);
        if is_lost {
            self.note(host, format!("a call for endpoint {} is lost", endpoint.short()));
        }
        if is_lost && self.chance(0.5) && self.node(host).is_some() {
            self.nodes.vanish(host, endpoint);
        } else if attachment.address.is_some() {
            self.endpoint_call(host, "Leave", endpoint, EndpointCommand::Leave(Leave::Any));
        }
        if !is_lost {
            self.endpoint_call(host, "DeleteEndpoint", endpoint, EndpointCommand::End(End::Always));
        }
        if attachment.address.is_some() {
            self.network_event(id, "disconnect", &attachment.network);
        }
    }

    pub(crate) fn signal(&mut self, id: Id, signal: i32) {
        let attributes = json!({"signal": signal.to_string()});
        self.emit(id.0, Event::new("container", "kill", &long_id(id.1), &attributes));
        if signal == SIGTERM {
            self.container(id).is_stopping = true;
            self.during_run(id, 1..1500, move |world| world.exit(id));
        }
    }

    pub(crate) fn exit(&mut self, id: Id) {
        let container = self.container(id);
        let exited: Vec<_> = container.attachments.iter().map(|it| it.endpoint).collect();
        let has_run = std::mem::take(&mut container.state) == State::Running;
        (container.is_paused, container.is_stopping) = (false, false);
        let event = Event::new("container", "die", &long_id(id.1), &json!({}));
        let mut die = has_run.then(|| Event { exited: exited.clone(), ..event });
        if let Some(die) = die.take_if(|_| !self.engines[id.0].is_modern) {
            self.emit(id.0, die);
        }
        exited.into_iter().for_each(|endpoint| self.disconnect(id, endpoint));
        die.into_iter().for_each(|die| self.emit(id.0, die));
    }

    pub(crate) fn remove(&mut self, id: Id) {
        self.container_event(id, "destroy");
        self.engines[id.0].containers.remove(&id.1);
    }

    pub(crate) fn rename(&mut self, id: Id) {
        self.container(id).name = format!("renamed{}", self.serial());
        self.container_event(id, "rename");
    }

    pub(crate) fn set_health(&mut self, id: Id, status: &'static str) {
        self.container(id).health = Some(status);
        self.container_event(id, &format!("health_status: {status}"));
    }

    pub(crate) fn toggle_pause(&mut self, id: Id) {
        self.container(id).is_paused ^= true;
        let action = if self.container(id).is_paused { "pause" } else { "unpause" };
        self.container_event(id, action);
    }

    /// Sends `CreateNetwork`. Returns whether the call has succeeded.
    pub(crate) fn hold(&mut self, host: usize, network: &Network) -> bool {
        let is_known = self.node(host).is_some_and(|it| it.definition(network.target).is_some());
        if !is_known || !self.plugin_call(host, "CreateNetwork") {
            return false;
        }
        let hold = Hold {
            engine_network: network.id.clone(),
            network: network.target,
            way_out: EgressProvider::Engine,
            attached_for: AttachedFor::Endpoints,
            options: Value::Null,
        };
        self.nodes.call_node(host, |node, call, now| node.hold_network(hold, call, now));
        self.emit(host, Event::new("network", "create", &network.id, &json!({})));
        true
    }

    /// `DELETE /networks/ID`, which fails while the network has containers.
    pub(crate) fn remove_network(&mut self, host: usize, id: &str) {
        if self.engines[host].attachments().any(|it| it.network.id == id) {
            return;
        }
        self.engines[host].networks.retain(|network| network.id != id);
        if !self.chance(self.faults.lost_call) && self.plugin_call(host, "DeleteNetwork") {
            self.nodes.call_node(host, |node, call, now| node.release_hold(id, call, now));
        }
        self.emit(host, Event::new("network", "destroy", id, &json!({})));
    }

    /// Stops an engine, and starts it again some seconds later.
    pub(crate) fn stop_engine(&mut self, host: usize) {
        self.note(host, "the engine begins to stop");
        self.engines[host].phase = Phase::Stopping;
        if self.engines[host].is_modern {
            self.close_idle(host);
        }
        let engine = &self.engines[host];
        let all = engine.containers.values().filter(|it| it.state != State::Exited);
        let stopped = all.filter(|it| !engine.has_live_restore || it.state == State::Starting);
        let stopped: Vec<_> = stopped.map(|it| (host, it.key)).collect();
        for &id in &stopped {
            match self.container(id).state {
                State::Running => self.signal(id, SIGTERM),
                State::Starting | State::Exited => self.exit(id),
            }
        }
        self.after(1500..4000, move |world| {
            world.note(host, "the engine has stopped");
            world.engines[host].phase = Phase::Stopped;
            world.close_idle(host);
            world.close_stream(host);
            world.after(100..6000, move |world| world.restart_engine(host, stopped));
        });
    }

    fn restart_engine(&mut self, host: usize, stopped: Vec<Id>) {
        self.note(host, "the engine starts");
        let engine = &mut self.engines[host];
        (engine.phase, engine.run, engine.events) = (Phase::Running, engine.run + 1, Vec::new());
        // An engine loads a driver only when it needs it.
        if self.chance(0.7) {
            self.request_capabilities(host);
        }
        for id in stopped.into_iter() {
            let has_policy = self.engines[host].containers.get(&id.1).map(|it| it.task.is_none());
            if let (Some(true), Some(blue)) = (has_policy, self.engines[host].network("blue")) {
                self.start(id, blue, None);
            }
        }
    }

    pub(crate) fn request_capabilities(&mut self, host: usize) {
        let now = self.now();
        self.plugin_call(host, "GetCapabilities");
        if let Some(agent) = &mut self.agents[host] {
            agent.orphans.handle_start(now);
            self.note_activity(host);
        }
    }

    /// Records a call. Returns whether the agent can serve it.
    pub(crate) fn plugin_call(&mut self, host: usize, name: &'static str) -> bool {
        let now = self.now();
        self.engines[host].calls.push(name);
        self.agents[host].iter_mut().for_each(|agent| agent.orphans.handle_call(now));
        self.node(host).is_some()
    }

    fn endpoint_call(
        &mut self,
        host: usize,
        name: &'static str,
        endpoint: EndpointId,
        command: EndpointCommand,
    ) {
        if self.plugin_call(host, name) {
            let now = self.now();
            self.agent(host).orphans.handle_endpoint_call(endpoint, now);
            self.nodes.call_node(host, |node, call, now| {
                node.order(endpoint, command, Some(call), now);
            });
        }
    }

    fn container_event(&mut self, (host, key): Id, action: &str) {
        self.emit(host, Event::new("container", action, &long_id(key), &json!({})));
    }

    fn network_event(&mut self, (host, key): Id, action: &str, network: &Network) {
        let attributes = json!({"container": long_id(key), "name": network.name});
        self.emit(host, Event::new("network", action, &network.id, &attributes));
    }
}
