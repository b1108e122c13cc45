use serde_json::{Value, from_value, json};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const LIST: Request = Request::Part(Part::Services);

/// A follower of a manager whose services have the ids `0`, `1` and so on.
struct Manager {
    follower: Follower,
    services: usize,
    now: Instant,
}

impl Manager {
    #[expect(clippy::disallowed_methods, reason = "virtual time needs an origin")]
    fn new(services: usize) -> Self {
        let mut manager = Self { follower: Follower::default(), services, now: Instant::now() };
        manager.follower.start(manager.now);
        assert!(manager.serve().contains(&LIST));
        // The membership is read again after a second or more.
        manager.now += SECOND / 10;
        manager
    }

    /// Responds to all requests that are due, and returns those for services.
    fn serve(&mut self) -> Vec<Request> {
        let mut requests = Vec::new();
        while let Some(ticket) = self.follower.poll_request(self.now) {
            let response = self.response(&ticket.request);
            requests.push(ticket.request.clone());
            self.follower.handle_response(ticket, Ok(response), self.now);
        }
        requests.retain(|request| matches!(request, Request::Service(_)) || *request == LIST);
        requests
    }

    fn response(&self, request: &Request) -> Response {
        let service = |id: &str| decode::<Service>(json!({"ID": id, "Spec": {}}));
        match request {
            Request::Events => Response::Events,
            Request::ProjectContainers => Response::Containers(Vec::new()),
            Request::ProjectContainer(_) => Response::Container(None),
            Request::Containers => Response::Containers(Vec::new()),
            Request::Container(_) => Response::Container(None),
            Request::Service(id) => Response::Service(Some(Box::new(service(id)))),
            Request::Part(Part::Membership) => Response::Membership(decode(
                json!({"NodeID": "node", "ControlAvailable": true, "LocalNodeState": "active"}),
            )),
            Request::Part(Part::Networks) => Response::Networks(Vec::new()),
            Request::Part(Part::Plugins) => Response::Plugins(Vec::new()),
            Request::Part(Part::Nodes) => Response::Nodes(Vec::new()),
            Request::Part(Part::Services) => {
                Response::Services((0..self.services).map(|id| service(&id.to_string())).collect())
            }
            Request::Part(Part::SwarmListing | Part::HasUnallocated) => panic!("{request:?}"),
        }
    }

    fn announce(&mut self, action: &str, id: &str) {
        let event = decode(json!({"Type": "service", "Action": action, "Actor": {"ID": id}}));
        self.follower.handle_event(event, false, self.now);
    }

    fn refresh(&mut self, id: &str) {
        self.follower.refresh_service(id.to_owned(), self.now, self.now);
    }
}

fn decode<T: serde::de::DeserializeOwned>(value: Value) -> T {
    from_value(value).expect("a valid object")
}

#[test]
fn an_update_reads_only_its_service() {
    let mut manager = Manager::new(1000);
    manager.announce("update", "7");
    assert_eq!(manager.serve(), [Request::Service("7".to_owned())]);
}

#[test]
fn a_refresh_reads_one_service_once() {
    let mut manager = Manager::new(1000);
    manager.refresh("7");
    assert_eq!(manager.serve(), [Request::Service("7".to_owned())]);
    manager.refresh("7");
    assert!(manager.serve().is_empty());
    assert!(manager.follower.snapshot().has_read_service("7", manager.now));
    assert!(!manager.follower.snapshot().has_read_service("8", manager.now));
}

#[test]
fn a_refresh_repeats_an_older_request_in_flight() {
    let mut manager = Manager::new(10);
    manager.announce("update", "7");
    let ticket = manager.follower.poll_request(manager.now).unwrap();
    manager.now += SECOND;
    manager.refresh("7");
    let response = manager.response(&ticket.request);
    manager.follower.handle_response(ticket, Ok(response), manager.now);
    assert!(!manager.follower.snapshot().has_read_service("7", manager.now));
    assert_eq!(manager.serve(), [Request::Service("7".to_owned())]);
}

#[test]
fn a_removed_service_is_not_requested() {
    let mut manager = Manager::new(10);
    manager.announce("remove", "7");
    manager.now += SECOND;
    manager.refresh("7");
    assert!(manager.serve().is_empty());
    assert_eq!(manager.follower.snapshot().services.get().unwrap().len(), 9);
}

#[test]
fn a_failed_refresh_makes_the_services_unknown_until_a_list() {
    let mut manager = Manager::new(1000);
    manager.refresh("7");
    let ticket = manager.follower.poll_request(manager.now).unwrap();
    let failure = Failure { kind: FailureKind::Response, reason: "no leader".to_owned() };
    manager.follower.handle_response(ticket, Err(failure), manager.now);
    assert!(manager.follower.snapshot().services.get().is_none());
    manager.now += SECOND * 5;
    assert_eq!(manager.serve(), [LIST]);
    assert_eq!(manager.follower.snapshot().services.get().unwrap().len(), 1000);
}

#[test]
fn the_interval_between_lists_grows_with_the_services() {
    for (services, seconds) in [(0, 30), (100, 30), (400, 120), (1000, 300), (2000, 300)] {
        let mut manager = Manager::new(services);
        manager.now += SECOND * (seconds - 1);
        assert!(manager.serve().is_empty(), "{services} services");
        manager.now += SECOND;
        assert_eq!(manager.serve(), [LIST], "{services} services");
    }
}

#[test]
fn a_created_container_is_inspected_repeatedly_until_it_has_run() {
    let inspections = |starts_at_s: u32| {
        let (mut manager, mut times) = (Manager::new(0), Vec::new());
        let actor = json!({"ID": "c", "Attributes": {COMPOSE_ONE_OFF: "False"}});
        let event = decode(json!({"Type": "container", "Action": "create", "Actor": actor}));
        manager.follower.handle_event(event, false, manager.now);
        for second in 0..100 {
            let now = manager.now + SECOND * second;
            // A list without the container would cause inspections too, so none gets a response.
            while let Some(ticket) = manager.follower.poll_request(now) {
                if ticket.request != Request::ProjectContainer("c".to_owned()) {
                    continue;
                }
                let network_id = if second < starts_at_s { "" } else { "n" };
                let in_project = Some(ProjectContainer {
                    name: "shop-db-1".to_owned(),
                    project: "shop".parse().unwrap(),
                    names: Default::default(),
                    unique: Default::default(),
                    networks: vec![("apps".to_owned(), network_id.to_owned())],
                });
                let found = Box::new(Container { in_project, ..Container::default() });
                manager.follower.handle_response(ticket, Ok(Response::Container(Some(found))), now);
                times.push(second);
            }
        }
        times
    };
    assert_eq!(inspections(2), [0, 1, 3]);
    assert_eq!(inspections(u32::MAX), [0, 1, 3, 7, 15, 31]);
}
