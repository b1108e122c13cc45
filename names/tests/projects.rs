//! Names in networks whose names belong to projects.

use std::net::IpAddr;

use weft_api::{EndpointId, NetworkId};
use weft_names::{
    ContainerRecord, Directory, Membership, NameKind, ProjectNames, ProjectService, ProjectUpdate,
    ServiceRecord, SwarmRecord, Transport, Update, View, ViewNetwork,
};

const SHARED: NetworkId = NetworkId::from_bytes([1; 16]);
const PRIVATE: NetworkId = NetworkId::from_bytes([2; 16]);
const BLOG_WEB: u8 = 1;
const WIKI_WEB: u8 = 3;
const PROXY: u8 = 9;

fn ip(last: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, last])
}

fn endpoint(number: u8) -> EndpointId {
    EndpointId::from_bytes([number; 16])
}

/// A resolver's state. A container's number is the last byte of its address.
struct Resolver(Directory);

impl Resolver {
    /// Has `blog` (1, 2) and `wiki` (3, 4), each with `web` and `db`, and a proxy outside them.
    fn new() -> Self {
        let mut this = Self(Directory::default());
        this.apply(ProjectUpdate::Networks([SHARED, PRIVATE].into()));
        for (first, project) in [(BLOG_WEB, "blog"), (WIKI_WEB, "wiki")] {
            this.compose(SHARED, first, (project, "web"), &[], &[]);
            this.compose(SHARED, first + 1, (project, "db"), &[], &[]);
        }
        this.add(SHARED, PROXY, Membership::default(), vec!["proxy".to_owned()], &[]);
        this
    }

    fn apply(&mut self, update: ProjectUpdate) {
        self.0.apply(Update::Projects(update));
    }

    fn add(
        &mut self,
        network: NetworkId,
        number: u8,
        of: Membership,
        names: Vec<String>,
        serves: &[u8],
    ) {
        self.apply(ProjectUpdate::Member(network, endpoint(number), of));
        let serves = serves.iter().copied().map(ip).collect();
        let record = ContainerRecord { names, addresses: vec![ip(number)], serves };
        let endpoint = endpoint(number);
        self.0.apply(Update::Container { network, endpoint, record, is_unreachable: false });
    }

    fn compose(
        &mut self,
        network: NetworkId,
        number: u8,
        (project, service): (&str, &str),
        aliases: &[&str],
        serves: &[u8],
    ) {
        let own =
            [format!("{project}-{service}-1"), service.to_owned(), format!("{project}_{service}")];
        let names = own.into_iter().chain(aliases.iter().map(|it| (*it).to_owned())).collect();
        let of = Membership { project: project.parse().ok(), service: Some(service.to_owned()) };
        self.add(network, number, of, names, serves);
    }

    fn task(&mut self, number: u8, stack: &str, service: &str) {
        let own = [format!("{stack}_{service}"), service.to_owned()];
        let names = own.iter().flat_map(|name| [format!("tasks.{name}"), name.clone()]);
        let names = [format!("{}.1.x", own[0])].into_iter().chain(names).collect();
        let of = Membership { project: stack.parse().ok(), service: None };
        self.0.apply(Update::TaskReadiness(SHARED, endpoint(number), Some(true)));
        self.add(SHARED, number, of, names, &[number + 100]);
    }

    /// Stops a project's container, whose names the project keeps.
    fn stop(&mut self, number: u8, project: &str, service: &str) {
        let unique = [
            (format!("{project}-{service}-1"), NameKind::Container),
            (format!("{project}_{service}"), NameKind::Service),
        ];
        let names = names_in(SHARED, service, &unique);
        self.apply(ProjectUpdate::Names(project.parse().expect("a name"), names));
        self.0.apply(Update::ContainerRemoved { network: SHARED, endpoint: endpoint(number) });
    }

    fn service(&mut self, project: &str, name: &str, address: u8) {
        let (name, project, addresses) = (name.to_owned(), project.parse().ok(), vec![ip(address)]);
        self.apply(ProjectUpdate::Service(ProjectService {
            network: SHARED,
            name,
            project,
            addresses,
        }));
    }

    fn resolve_in(&self, view: &View, name: &str) -> Option<Vec<u8>> {
        let response = self.0.answer_in(&weft_names::ask(1, name)?, view, Transport::Udp, 0)?;
        let all = weft_names::addresses(&response)?;
        Some((0..=u8::MAX).filter(|last| all.contains(&ip(*last))).collect())
    }

    /// Returns no address if the client gets an error, and `None` if the query is forwarded.
    fn resolve(&self, client: u8, name: &str) -> Option<Vec<u8>> {
        let view = view(client);
        let withheld = || self.0.withheld(&weft_names::ask(1, name)?, &view).map(|_| Vec::new());
        self.resolve_in(&view, name).or_else(withheld)
    }

    #[track_caller]
    fn expect(&self, client: u8, name: &str, addresses: &[u8]) {
        assert_eq!(self.resolve(client, name).as_deref(), Some(addresses), "{name} for {client}");
    }
}

fn names_in(network: NetworkId, alias: &str, unique: &[(String, NameKind)]) -> ProjectNames {
    let all = unique.iter().map(|(name, _)| name.clone()).chain([alias.to_owned()]).collect();
    ProjectNames {
        all,
        networks: [(network, unique.iter().cloned().collect())].into_iter().collect(),
    }
}

fn view(client: u8) -> View {
    let mut shared = ViewNetwork::weft(SHARED, "apps".to_owned());
    shared.endpoint = Some(endpoint(client));
    shared.subnets.push("10.0.0.0/24".parse().expect("a subnet"));
    View::new(vec![shared, ViewNetwork::weft(PRIVATE, "private".to_owned())])
}

#[test]
fn each_project_gets_its_own_container_and_other_clients_get_all() {
    let mut resolver = Resolver::new();
    for name in ["db", "DB.apps"] {
        resolver.expect(BLOG_WEB, name, &[2]);
        resolver.expect(WIKI_WEB, name, &[4]);
        resolver.expect(PROXY, name, &[2, 4]);
    }
    resolver.expect(BLOG_WEB, "wiki_db", &[4]);
    resolver.expect(BLOG_WEB, "proxy", &[PROXY]);
    resolver.apply(ProjectUpdate::Networks([].into()));
    resolver.expect(BLOG_WEB, "db", &[2, 4]);
}

#[test]
fn a_stopped_container_hides_other_projects_until_its_project_loses_the_name() {
    let mut resolver = Resolver::new();
    resolver.stop(2, "blog", "db");
    resolver.expect(BLOG_WEB, "db", &[]);
    resolver.expect(BLOG_WEB, "db.apps", &[]);
    resolver.expect(PROXY, "db", &[4]);
    assert_eq!(resolver.resolve(BLOG_WEB, "example.com"), None);
    resolver.apply(ProjectUpdate::Names("blog".parse().unwrap(), ProjectNames::default()));
    resolver.expect(BLOG_WEB, "db", &[4]);
}

#[test]
fn another_projects_alias_does_not_take_a_qualified_name() {
    let mut resolver = Resolver::new();
    let aliases = ["db.apps", "blog_web.apps", "blog-db-1.apps", "tasks.db.apps", "other.apps"];
    resolver.compose(SHARED, 5, ("shop", "web"), &aliases, &[]);
    resolver.expect(BLOG_WEB, "DB.apps", &[2]);
    resolver.expect(PROXY, "blog_web.apps", &[BLOG_WEB]);
    resolver.expect(PROXY, "blog-db-1.apps", &[2]);
    assert_ne!(resolver.resolve(BLOG_WEB, "tasks.db.apps"), Some(vec![5]));
    let unidentified = 77;
    resolver.expect(unidentified, "db.apps", &[]);
    // The alias still works in its own project, and where it takes no project's name.
    resolver.expect(5, "db.apps", &[5]);
    resolver.expect(PROXY, "other.apps", &[5]);

    resolver.stop(BLOG_WEB, "blog", "web");
    resolver.expect(PROXY, "blog_web.apps", &[]);
    resolver.apply(ProjectUpdate::Networks([].into()));
    resolver.expect(WIKI_WEB, "db.apps", &[5]);
}

#[test]
fn an_own_container_in_a_later_network_precedes_another_projects() {
    let mut resolver = Resolver::new();
    resolver.0.apply(Update::ContainerRemoved { network: SHARED, endpoint: endpoint(2) });
    resolver.compose(PRIVATE, 5, ("blog", "db"), &[], &[]);
    resolver.expect(BLOG_WEB, "db", &[5]);
}

#[test]
fn the_engine_may_answer_a_withheld_name_only_from_its_own_networks() {
    let mut resolver = Resolver::new();
    resolver.stop(2, "blog", "db");
    let (mut view, mut bridge) = (view(BLOG_WEB), ViewNetwork::engine("bridge".to_owned()));
    bridge.names.push("blog_default".to_owned());
    view.networks.push(bridge);
    let withheld = resolver.0.withheld(&weft_names::ask(0, "db").unwrap(), &view).unwrap();
    let probes = withheld.alternatives.iter().map(|(probe, _)| Some(probe.clone()));
    assert!(probes.eq(["db", "db.blog_default"].map(|name| weft_names::ask(0, name))));
    assert!(withheld.accepts(&[[172, 18, 0, 2].into()]));
    assert!(!withheld.accepts(&[ip(4)]) && !withheld.accepts(&[]));
}

#[test]
fn a_link_to_a_stopped_container_does_not_lead_to_another_project() {
    let (mut resolver, mut view) = (Resolver::new(), view(BLOG_WEB));
    view.networks[0].links.insert("database".to_owned(), "db".to_owned());
    assert_eq!(resolver.resolve_in(&view, "database"), Some(vec![2]));
    resolver.stop(2, "blog", "db");
    for name in ["database", "database.apps"] {
        assert_eq!(resolver.resolve_in(&view, name), None);
        assert!(resolver.0.withheld(&weft_names::ask(0, name).unwrap(), &view).is_some(), "{name}");
    }
}

#[test]
fn a_bridge_does_not_lead_a_project_to_its_standby() {
    let mut resolver = Resolver::new();
    let (set, names) = ("bridge".to_owned(), ["db".to_owned()].into());
    resolver.0.apply(Update::EngineNames { set, names });
    let withheld = ((SHARED, "db".to_owned()), vec!["blog".parse().unwrap()]);
    resolver.0.apply(Update::WithheldNames(vec![withheld]));
    let [blog, wiki] = [BLOG_WEB, WIKI_WEB].map(|client| {
        let (mut view, mut bridge) = (view(client), ViewNetwork::engine("bridge".to_owned()));
        bridge.names.push("default".to_owned());
        view.networks.insert(0, bridge);
        view
    });
    let query = |name| weft_names::ask(0, name).unwrap();
    assert_eq!(resolver.resolve_in(&blog, "db"), Some(vec![2]));
    assert!(resolver.0.probe(&query("db"), &blog).is_none());
    assert!(resolver.0.is_for_engine(&query("db"), &wiki));
    resolver.stop(2, "blog", "db");
    for name in ["db", "db.default"] {
        assert!(resolver.0.withheld(&query(name), &blog).unwrap().alternatives.is_empty());
    }
}

#[test]
fn an_alias_never_takes_another_projects_unique_names() {
    let mut resolver = Resolver::new();
    resolver.compose(SHARED, 5, ("wiki", "copy"), &["blog-web-1", "blog_web"], &[]);
    for name in ["blog-web-1", "blog_web"] {
        resolver.expect(PROXY, name, &[BLOG_WEB]);
        resolver.expect(WIKI_WEB, name, &[5]);
    }
    resolver.add(SHARED, 6, Membership::default(), vec!["blog_web".to_owned()], &[]);
    resolver.expect(PROXY, "blog_web", &[BLOG_WEB]);
    resolver.stop(BLOG_WEB, "blog", "web");
    resolver.expect(PROXY, "blog-web-1", &[]);
    resolver.expect(PROXY, "blog_web", &[]);
}

#[test]
fn a_service_named_after_an_alias_does_not_take_another_projects_unique_name() {
    let mut resolver = Resolver::new();
    resolver.compose(SHARED, 5, ("blog_pr", "web"), &[], &[105]);
    resolver.service("blog_pr", "web", 105);
    resolver.compose(SHARED, 6, ("blog", "copy"), &["pr_web"], &[106]);
    resolver.service("blog", "pr_web", 106);
    resolver.expect(PROXY, "blog_pr_web", &[105]);
    resolver.stop(5, "blog_pr", "web");
    resolver.expect(PROXY, "blog_pr_web", &[105]);
}

#[test]
fn each_project_has_its_own_virtual_ip() {
    let mut resolver = Resolver::new();
    resolver.service("blog", "db", 102);
    resolver.expect(BLOG_WEB, "db", &[102]);
    resolver.expect(2, "db", &[2]);
    resolver.expect(WIKI_WEB, "db", &[4]);
    resolver.expect(PROXY, "db", &[4]);
    resolver.compose(SHARED, 2, ("blog", "db"), &[], &[102]);
    resolver.expect(PROXY, "db", &[4, 102]);
    resolver.expect(PROXY, "blog_db", &[102]);
    resolver.expect(BLOG_WEB, "tasks.db", &[2]);
    resolver.stop(2, "blog", "db");
    resolver.expect(BLOG_WEB, "db", &[102]);
    resolver.expect(PROXY, "blog_db", &[102]);
    resolver.expect(PROXY, "db", &[4]);
    resolver.stop(4, "wiki", "db");
    resolver.expect(WIKI_WEB, "db", &[]);
}

#[test]
fn a_commands_service_covers_all_projects() {
    let mut resolver = Resolver::new();
    let (name, addresses) = ("db".to_owned(), vec![ip(100)]);
    resolver.0.apply(Update::Service(ServiceRecord { network: SHARED, name, addresses }));
    resolver.compose(SHARED, 4, ("wiki", "db"), &[], &[100]);
    resolver.expect(BLOG_WEB, "db", &[100]);
}

#[test]
fn stacks_have_their_own_aliases() {
    let mut resolver = Resolver::new();
    let services = [(10, "shop", "cache"), (11, "mail", "cache"), (12, "mail", "shop_cache")];
    let records = services.map(|(number, stack, service)| {
        resolver.task(number, stack, service);
        let (name, aliases) = (format!("{stack}_{service}"), vec![service.to_owned()]);
        SwarmRecord { network: SHARED, name, aliases, addresses: Some(vec![ip(number + 100)]) }
    });
    resolver.0.apply(Update::SwarmServices(records.into()));
    resolver.expect(10, "cache", &[110]);
    resolver.expect(12, "tasks.cache", &[11]);
    resolver.expect(PROXY, "cache", &[110, 111]);
    resolver.expect(PROXY, "shop_cache", &[110]);
    resolver.expect(PROXY, "tasks.shop_cache", &[10]);
}

#[test]
fn a_client_that_the_engine_has_not_reported_gets_only_unambiguous_names() {
    let (resolver, view) = (Resolver::new(), view(50));
    assert_eq!(resolver.resolve_in(&view, "proxy"), Some(vec![PROXY]));
    assert_eq!(resolver.resolve_in(&view, "db"), None);
    let query = weft_names::ask(0, "db").unwrap();
    assert_eq!(resolver.0.withheld(&query, &view).map(|it| it.response), weft_names::fail(&query));
}

#[test]
fn the_next_resolver_inherits_the_projects() {
    let (mut first, mut second) = (Resolver::new(), Resolver(Directory::default()));
    first.stop(2, "blog", "db");
    first.service("wiki", "db", 104);
    for update in first.0.snapshot() {
        second.0.apply(update);
    }
    second.expect(BLOG_WEB, "db", &[]);
    second.expect(WIKI_WEB, "db", &[104]);
    assert!(second.0.snapshot().eq(first.0.snapshot()));
}

#[test]
fn a_project_changes_no_answer_in_a_network_that_it_is_not_in() {
    let mut resolver = Resolver::new();
    let names = names_in(PRIVATE, "proxy", &[("my_proxy".to_owned(), NameKind::Service)]);
    resolver.apply(ProjectUpdate::Names("my".parse().unwrap(), names));
    resolver.add(SHARED, 6, Membership::default(), vec!["my_proxy".to_owned()], &[]);
    resolver.expect(BLOG_WEB, "my_proxy", &[6]);
    resolver.expect(50, "proxy", &[PROXY]);
}
