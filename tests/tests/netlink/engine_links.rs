//! The policy filters on the veths that Docker gives containers.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::sync::Arc;

use tempfile::TempDir;
use weft_api::{EndpointId, NetworkId};
use weft_datapath::executor::Executor;
use weft_datapath::filters::{EngineSandboxes, Trigger, engine_interfaces};
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, run_in};
use weft_planner::names;
use weft_planner::op::{EndpointLink, KernelOp};
use weft_policy::{Mode, Table, Topology, Via};

use crate::bed::{Host, Testbed, Underlay, mac, path_of, sh};

const BLUE: NetworkId = NetworkId::from_bytes([1; 16]);
const WEB: EndpointId = EndpointId::from_bytes([2; 16]);
/// The handles of the filters in both directions.
const FILTERED: [&str; 2] = ["0x1"; 2];
const CLOSED: [&str; 2] = ["0xffff"; 2];

type Open = fn(&str) -> Result<Option<Namespace>, NetlinkError>;

const OPENS: Open = |key| Namespace::open(key).map(Some);
const FAILS: Open = |_| Namespace::open("an invalid path\0").map(Some);

/// A container in a network whose policy covers all interfaces, with a veth on `docker_gwbridge`.
struct Fixture {
    bed: Testbed,
    key: String,
    has_left: bool,
    sandbox: Namespace,
}

impl Fixture {
    async fn new() -> Self {
        let (mut bed, sandbox) = (Testbed::new(1, Underlay::V4).await, make_anonymous().unwrap());
        let (host, namespace) = (&mut bed.hosts[0], names::namespace(BLUE));
        let link = EndpointLink { port: names::port(WEB), ..host.endpoint_link(10, &sandbox) };
        let ops = vec![
            KernelOp::EnsureNamespace { name: namespace.clone() },
            KernelOp::EnsureBridge { namespace: namespace.clone(), bridge: host.bridge() },
            KernelOp::EnsureEndpoint { namespace, link },
        ];
        set_policy(host);
        host.apply(ops).await;
        let key = path_of(&sandbox).display().to_string();
        sh(&host.namespace, "ip link add docker_gwbridge up type bridge");
        sh(&host.namespace, &format!("ip link add veth1 type veth peer eth1 netns {key}"));
        sh(&host.namespace, "ip link set veth1 up master docker_gwbridge");
        sh(&sandbox, "ip link set eth1 up");
        Self { bed, key, has_left: false, sandbox }
    }

    /// Returns the error that `weft doctor` would report.
    async fn sync(&mut self, open: Open, trigger: Trigger) -> Option<String> {
        let endpoints = Vec::from_iter((!self.has_left).then_some((BLUE, WEB, &*self.key)));
        let closed = Vec::from_iter(self.has_left.then_some((mac(1, 10), &*self.key)));
        let executor = &mut self.bed.hosts[0].executor;
        executor.sync_engine_links(&EngineSandboxes { endpoints, closed, open }, trigger).await;
        executor.filters().policy_status().error
    }

    fn handles(&self) -> Vec<String> {
        handles_in(&self.bed.hosts[0].namespace)
    }
}

/// Swarm's ingress network, and Docker's directory of namespaces.
struct Ingress {
    overlay: Namespace,
    _balancer: Namespace,
    _directory: TempDir,
}

impl Ingress {
    /// Connects the fixture's container. `overlay_path` is relative to Docker's directory.
    fn new(fixture: &mut Fixture, overlay_path: &str) -> Self {
        let (overlay, balancer) = (make_anonymous().unwrap(), make_anonymous().unwrap());
        let connect = |side: &Namespace, bridge: &str, veth: &str, to: &Namespace, name: &str| {
            let peer = format!("peer {name} netns {}", path_of(to).display());
            sh(side, &format!("ip link add {veth} up master {bridge} type veth {peer}"));
            sh(to, &format!("ip link set {name} up"));
        };
        sh(&overlay, "ip link add br0 up type bridge");
        connect(&overlay, "br0", "veth0", &balancer, "eth0");
        connect(&overlay, "br0", "veth1", &fixture.sandbox, "eth2");
        connect(&fixture.bed.hosts[0].namespace, "docker_gwbridge", "veth2", &balancer, "eth1");

        let directory = tempfile::tempdir().unwrap();
        let add = |path: &str, namespace: &Namespace| {
            let path = directory.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            symlink(path_of(namespace), &path).unwrap();
            path.display().to_string()
        };
        add(overlay_path, &overlay);
        add("ingress_sbox", &balancer);
        fixture.key = add("0123456789ab", &fixture.sandbox);
        Self { overlay, _balancer: balancer, _directory: directory }
    }
}

/// Lists the handles of the filters on a namespace's `veth1`.
fn handles_in(namespace: &Namespace) -> Vec<String> {
    let script = "tc filter show dev veth1 ingress; tc filter show dev veth1 egress";
    let list = || Command::new("sh").args(["-ec", script]).output();
    let listing = String::from_utf8(run_in(namespace, list).unwrap().unwrap().stdout).unwrap();
    let handles = listing.split(" handle ").skip(1).filter_map(|it| it.split(' ').next());
    handles.map(str::to_owned).collect()
}

fn set_policy(host: &mut Host) {
    let table = Table::closed(&Topology::default(), Mode::Enforce, Some(Mode::Enforce));
    host.executor.filters_mut().set_policies([(BLUE, Arc::new(table))].into());
}

#[tokio::test]
async fn a_sandbox_that_cannot_be_opened_is_reported_and_retried_and_loses_no_filter() {
    let mut fixture = Fixture::new().await;
    assert!(fixture.sync(FAILS, Trigger::Request).await.is_some());
    assert_eq!(fixture.sync(OPENS, Trigger::Request).await, None);
    assert_eq!(fixture.handles(), FILTERED);

    fixture.has_left = true;
    assert!(fixture.sync(FAILS, Trigger::Request).await.is_some());
    assert_eq!(fixture.handles(), FILTERED);
    assert_eq!(fixture.sync(OPENS, Trigger::Request).await, None);
    assert_eq!(fixture.handles(), CLOSED);
}

#[tokio::test]
async fn an_agent_that_cannot_read_its_predecessors_filters_removes_none() {
    let mut fixture = Fixture::new().await;
    assert_eq!(fixture.sync(OPENS, Trigger::Request).await, None);
    let host = &mut fixture.bed.hosts[0];
    // The executor cannot enter a namespace of another kind.
    let pin = host.executor.pin_path("a");
    sh(&host.namespace, &format!("touch {0}; mount --bind /proc/self/ns/uts {0}", pin.display()));
    let run_dir = pin.ancestors().nth(2).unwrap();
    host.executor = Executor::new_in(host.namespace.try_clone().unwrap(), run_dir).unwrap();
    set_policy(host);
    fixture.sync(OPENS, Trigger::Scan).await;
    assert_eq!(fixture.handles(), FILTERED);
}

#[tokio::test]
async fn a_scan_restores_filters_and_reports_a_qdisc_that_cannot_hold_them() {
    let mut fixture = Fixture::new().await;
    assert_eq!(fixture.sync(OPENS, Trigger::Request).await, None);
    sh(&fixture.bed.hosts[0].namespace, "tc filter del dev veth1 egress");
    assert_eq!(fixture.sync(OPENS, Trigger::Scan).await, None);
    assert_eq!(fixture.handles(), FILTERED);

    let replace = "tc qdisc del dev veth1 clsact; tc qdisc add dev veth1 ingress";
    sh(&fixture.bed.hosts[0].namespace, replace);
    assert!(fixture.sync(OPENS, Trigger::Scan).await.unwrap().contains("`ingress` qdisc"));
}

#[tokio::test]
async fn the_ingress_network_is_filtered_before_and_since_engine_29_10() {
    for overlay_path in ["1-kq8zmxcw3f", "overlay/0-kq8zmxcw3fj1d7y0t5h2v9b6n"] {
        let mut fixture = Fixture::new().await;
        let ingress = Ingress::new(&mut fixture, overlay_path);
        assert_eq!(fixture.sync(OPENS, Trigger::Request).await, None);
        assert_eq!(handles_in(&ingress.overlay), FILTERED, "{overlay_path}");

        let sandbox = Namespace::open(&fixture.key).unwrap();
        let interfaces = engine_interfaces(&[&sandbox]).await.unwrap();
        assert!(interfaces.values().any(|via| *via == Via::Mesh), "{overlay_path}");
    }
}

#[tokio::test]
async fn an_ingress_network_that_is_not_found_is_reported() {
    let mut fixture = Fixture::new().await;
    let ingress = Ingress::new(&mut fixture, "an/unknown/place");
    assert!(fixture.sync(OPENS, Trigger::Request).await.unwrap().contains("ingress network"));
    assert_eq!(fixture.handles(), FILTERED);
    let sandbox = Namespace::open(&fixture.key).unwrap();
    assert!(engine_interfaces(&[&sandbox]).await.is_err());

    sh(&ingress.overlay, "ip link del veth0");
    assert_eq!(fixture.sync(OPENS, Trigger::Request).await, None);
}
