//! Runs the planner against both the fake kernel and Linux. Plans are applied, read back unchanged,
//! and repaired after drift.
#![expect(clippy::unwrap_used, reason = "a test may panic on any error")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use weft_api::{Definition, EndpointId, Mac, NetworkId, NodeId, Stamp, Subnet, Vni};
use weft_datapath::executor::Executor;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, release_directory, run_in};
use weft_datapath::kernel::sandbox::{self, Interface};
use weft_planner::fake_kernel::FakeKernel;
use weft_planner::observed::Observed;
use weft_planner::op::{FdbEntry, KernelOp, Neighbour, Place};
use weft_planner::publish::{Protocol, PublishedPort};
use weft_planner::{
    Addresses, ContainerEnd, DefaultRoute, Event, HandOver, Host, PEER_TABLE, PeerRecord, Planner,
    Repair, Sandbox, SyncState, names,
};

/// One host's data plane, with one sandbox.
enum DataPlane {
    Fake(FakeKernel),
    Linux { executor: Box<Executor>, sandbox: Namespace, run_dir: tempfile::TempDir },
}

impl Drop for DataPlane {
    fn drop(&mut self) {
        match self {
            Self::Fake(_) => {}
            // `drop` cannot report an error.
            Self::Linux { run_dir, .. } => drop(release_directory(run_dir.path().join("netns"))),
        }
    }
}

impl DataPlane {
    fn linux() -> Self {
        assert!(
            nix::unistd::geteuid().is_root(),
            "these tests create network namespaces: run them as root"
        );
        let run_dir = tempfile::tempdir().unwrap();
        let host = make_anonymous().unwrap();
        let executor = Box::new(Executor::new_in(host, run_dir.path()).unwrap());
        Self::Linux { executor, sandbox: make_anonymous().unwrap(), run_dir }
    }

    fn sandbox(&self) -> PathBuf {
        use std::os::fd::{AsFd, AsRawFd};
        match self {
            Self::Fake(_) => PathBuf::from("/run/netns/sandbox"),
            Self::Linux { sandbox, .. } => {
                let fd = sandbox.as_fd().as_raw_fd();
                PathBuf::from(format!("/proc/{}/fd/{fd}", std::process::id()))
            }
        }
    }

    async fn apply(&mut self, ops: Vec<KernelOp>) {
        let failures = match self {
            Self::Fake(kernel) => format!("{:?}", kernel.apply_all(&ops)),
            Self::Linux { executor, .. } => format!("{:?}", executor.apply(ops.clone()).await),
        };
        assert_eq!(failures, "[]", "{ops:#?}");
    }

    async fn observe(&mut self) -> Observed {
        match self {
            Self::Fake(kernel) => kernel.observe(),
            Self::Linux { executor, .. } => executor.observe().await.unwrap(),
        }
    }

    /// Acts as a container engine: moves a veth end from the host to the sandbox, renames it and
    /// sets it up.
    async fn take(&mut self, host_link: &str, address: &str) {
        let path = self.sandbox();
        match self {
            Self::Fake(kernel) => {
                assert!(kernel.take(host_link, &path), "{host_link} is on the host")
            }
            Self::Linux { executor, sandbox, .. } => {
                let mut outside = Connection::open(executor.host()).await.unwrap();
                let wanted = Interface {
                    ifname: "eth0".to_owned(),
                    mac: None,
                    mtu: None,
                    addresses: vec![address.parse().unwrap()],
                    routes: Vec::new(),
                };
                let from = (&mut outside, executor.host());
                sandbox::move_in(from, host_link, sandbox, &wanted).await.unwrap();
            }
        }
    }

    /// Adds an entry to the neighbour cache of endpoint 1.
    fn remember(&mut self, other: &Neighbour) {
        match self {
            Self::Fake(kernel) => {
                kernel.remember(&names::namespace(nid(1)), &names::port(eid(1)), other);
            }
            Self::Linux { sandbox, .. } => {
                let Neighbour { ip, mac } = other;
                ip_neighbour(sandbox, &format!("replace {ip} lladdr {mac} dev eth1 nud reachable"));
            }
        }
    }

    /// The MAC of `ip` in the neighbour cache of endpoint 1.
    fn remembers(&self, ip: IpAddr) -> Option<Mac> {
        match self {
            Self::Fake(kernel) => {
                kernel.remembers(&names::namespace(nid(1)), &names::port(eid(1)), ip)
            }
            Self::Linux { sandbox, .. } => {
                let shown = ip_neighbour(sandbox, &format!("show {ip}"));
                let mac = shown.split_whitespace().skip_while(|word| *word != "lladdr").nth(1);
                mac.map(|mac| mac.parse().unwrap())
            }
        }
    }

    /// Simulates the container's exit, which deletes its interface.
    async fn end_container(&mut self) {
        let path = self.sandbox();
        match self {
            Self::Fake(kernel) => kernel.vanish_sandbox(&path),
            Self::Linux { sandbox, .. } => {
                let mut inside = Connection::open(sandbox).await.unwrap();
                link::remove(&mut inside, "eth0").await.unwrap();
            }
        }
    }

    /// Applies the pending operations and returns the number of failures.
    async fn failures(&mut self, planner: &mut Planner) -> usize {
        let ops: Vec<_> = std::iter::from_fn(|| planner.poll_output()).collect();
        match self {
            Self::Fake(kernel) => kernel.apply_all(&ops).len(),
            Self::Linux { executor, .. } => executor.apply(ops).await.len(),
        }
    }

    async fn apply_plan(&mut self, planner: &mut Planner) {
        let ops = std::iter::from_fn(|| planner.poll_output()).collect();
        self.apply(ops).await;
    }

    async fn reconcile(&mut self, planner: &Planner) -> Repair {
        let repair = planner.reconcile(&self.observe().await, SyncState::Complete);
        self.apply(repair.ops.clone()).await;
        repair
    }
}

/// Runs `ip neighbour` in a sandbox.
fn ip_neighbour(sandbox: &Namespace, words: &str) -> String {
    let run = || Command::new("ip").arg("neighbour").args(words.split(' ')).output();
    let output = run_in(sandbox, run).unwrap().unwrap();
    assert!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn nid(n: u8) -> NetworkId {
    NetworkId::from_bytes([n; 16])
}

fn eid(n: u8) -> EndpointId {
    EndpointId::from_bytes([n; 16])
}

fn subnet(pool: &str, gateway: &str, vni: u32) -> Subnet {
    Subnet {
        pool: pool.parse().unwrap(),
        gateway: Some(gateway.parse().unwrap()),
        range: None,
        auxiliary: BTreeMap::new(),
        vni: Vni::new(vni).unwrap(),
    }
}

/// A network with two segments, the first dual-stack. Pools and VNIs are derived from `n`.
fn definition(n: u8) -> Definition {
    let vni = u32::from(n) * 10;
    Definition {
        id: nid(n),
        name: format!("net{n}"),
        driver: "overlay".to_owned(),
        ipam: "weft".to_owned(),
        subnets: vec![
            subnet(&format!("10.{n}.0.0/24"), &format!("10.{n}.0.1"), vni),
            subnet(&format!("fd0{n}::/64"), &format!("fd0{n}::1"), vni),
            subnet(&format!("10.{n}.1.0/24"), &format!("10.{n}.1.1"), vni + 1),
        ],
        options: BTreeMap::new(),
        mtu: None,
        internal: false,
        stamp: Stamp::default(),
    }
}

/// Creates a network with an endpoint in the sandbox, a published port, and a peer in each VXLAN
/// segment.
fn populate(planner: &mut Planner, n: u8, path: PathBuf) {
    let (ifname, default_route) = (format!("eth{n}"), DefaultRoute::Elsewhere);
    join(planner, n, Sandbox { path, ifname, default_route, routes: Vec::new() });
    let port = |host: &str, to: String| PublishedPort {
        protocol: Protocol::Tcp,
        host: host.parse().unwrap(),
        host_port: 8000 + u16::from(n),
        to: to.parse().unwrap(),
        port: 80,
    };
    let ports = [port("0.0.0.0", format!("10.{n}.0.10")), port("::", format!("fd0{n}::10"))];
    planner.publish(nid(n), eid(n), &ports).unwrap();
}

/// Creates a network with a local endpoint, and a remote endpoint in each VXLAN segment. `far`
/// selects how the local endpoint's interface gets into its container.
fn join(planner: &mut Planner, n: u8, far: impl Into<ContainerEnd>) {
    planner.create_network(&definition(n)).unwrap();
    let own = Addresses {
        v4: Some(format!("10.{n}.0.10/24").parse().unwrap()),
        v6: Some(format!("fd0{n}::10/64").parse().unwrap()),
        mac: Mac::from_bytes([2, 0, 0, 0, n, 10]),
        stamp: Stamp::default(),
        replaces: None,
    };
    planner.create_endpoint(nid(n), eid(n), own).unwrap();
    planner.join(nid(n), eid(n), far).unwrap();
    for (peer, v6) in [(0, Some(format!("fd0{n}::20").parse().unwrap())), (1, None)] {
        let record = PeerRecord {
            v4: Some(format!("10.{n}.{peer}.20/24").parse().unwrap()),
            v6,
            mac: Mac::from_bytes([2, 0, 0, 0, n, 20]),
            vtep: IpAddr::from([192, 0, 2, 20 + peer]),
            stamp: Stamp::default(),
            replaces: None,
        };
        let key = eid(100 + peer).to_string();
        planner.event_notify(Event::Create, nid(n), PEER_TABLE, &key, &record.encode()).unwrap();
    }
}

fn planner() -> Planner {
    Planner::new(Host {
        node: NodeId::default(),
        vtep: IpAddr::from([192, 0, 2, 1]),
        vxlan_port: 4789,
        uplink_mtu: 1500,
    })
}

fn disturbances() -> Vec<KernelOp> {
    let namespace = || names::namespace(nid(1));
    let link = |name: String| KernelOp::RemoveLink { place: Place::Network(namespace()), name };
    let device = || names::vxlan(Vni::new(10).unwrap());
    let (mac, unknown_mac) =
        (Mac::from_bytes([2, 0, 0, 0, 1, 20]), Mac::from_bytes([2, 0, 0, 0, 1, 99]));
    let vtep = IpAddr::from([192, 0, 2, 99]);
    let fdb = |mac| KernelOp::ReplaceFdb {
        namespace: namespace(),
        device: device(),
        entry: FdbEntry { mac, vtep },
    };
    let entry = Neighbour { ip: IpAddr::from([10, 1, 0, 99]), mac };
    vec![
        fdb(mac),
        fdb(unknown_mac),
        KernelOp::ReplaceNeighbour { namespace: namespace(), device: device(), entry },
        link(device()),
        link(names::vxlan(Vni::new(11).unwrap())),
        link(names::bridge(Vni::new(10).unwrap())),
        link(names::port(eid(1))),
        link(names::network_link(nid(1))),
        KernelOp::RemoveLink { place: Place::Host, name: names::host_link(nid(1)) },
        KernelOp::RemovePublished { endpoint: eid(1) },
        KernelOp::RemoveNamespace { name: namespace() },
    ]
}

async fn plan_is_applied_adopted_repaired_and_removed(mut plane: DataPlane) {
    let mut first = planner();
    populate(&mut first, 1, plane.sandbox());
    plane.apply_plan(&mut first).await;
    assert_eq!(plane.reconcile(&first).await, Repair::default());

    let mut restarted = planner();
    populate(&mut restarted, 1, plane.sandbox());
    while restarted.poll_output().is_some() {}
    assert_eq!(plane.reconcile(&restarted).await, Repair::default(), "adopted unchanged");

    for disturbance in disturbances() {
        plane.apply(vec![disturbance.clone()]).await;
        assert!(!plane.reconcile(&first).await.is_clean(), "{disturbance:?} is detected");
        assert_eq!(plane.reconcile(&first).await, Repair::default(), "after {disturbance:?}");
    }

    let mut crashed = planner();
    populate(&mut crashed, 2, plane.sandbox());
    plane.apply_plan(&mut crashed).await;
    assert!(!plane.reconcile(&first).await.is_clean(), "leftovers are detected");
    assert_eq!(plane.reconcile(&first).await, Repair::default(), "leftovers are gone");

    first.leave(nid(1), eid(1)).unwrap();
    plane.apply_plan(&mut first).await;
    assert_eq!(plane.observe().await, Observed::default());
}

async fn handed_link_is_moved_adopted_and_deleted_with_its_container(mut plane: DataPlane) {
    let mut first = planner();
    join(&mut first, 1, HandOver::First);
    plane.apply_plan(&mut first).await;
    let waits = plane.observe().await;
    assert!(waits.handed.contains(&names::handed(eid(1))));
    assert_eq!(first.vanished(&waits), []);
    assert_eq!(plane.reconcile(&first).await, Repair::default(), "a link on the host is not drift");
    plane.take(&names::handed(eid(1)), "10.1.0.10/24").await;
    let whole = plane.observe().await;
    assert_eq!(whole.handed, BTreeSet::new());
    assert_eq!(plane.reconcile(&first).await, Repair::default(), "a moved link is not drift");

    let mut restarted = planner();
    join(&mut restarted, 1, HandOver::Adopted);
    plane.apply_plan(&mut restarted).await;
    assert_eq!(plane.observe().await, whole, "adopted unchanged");
    assert_eq!(plane.reconcile(&restarted).await, Repair::default());
    let place = Place::Network(names::namespace(nid(1)));
    let name = names::bridge(Vni::new(10).unwrap());
    plane.apply(vec![KernelOp::RemoveLink { place, name }]).await;
    assert!(!plane.reconcile(&restarted).await.is_clean());
    assert_eq!(plane.observe().await, whole, "its port is back in its bridge");

    plane.end_container().await;
    assert_eq!(restarted.vanished(&plane.observe().await), [(nid(1), eid(1))]);
    assert_eq!(plane.reconcile(&restarted).await, Repair::default(), "nothing is recreated");
    let mut late = planner();
    join(&mut late, 1, HandOver::Adopted);
    assert_eq!(plane.failures(&mut late).await, 1, "nothing is there to adopt");
    late.leave(nid(1), eid(1)).unwrap();
    plane.apply_plan(&mut late).await;
    assert_eq!(plane.observe().await, Observed::default(), "nothing is left behind");

    let mut crashed = planner();
    join(&mut crashed, 2, HandOver::First);
    plane.apply_plan(&mut crashed).await;
    assert!(!plane.reconcile(&planner()).await.is_clean(), "an orphaned link is detected");
    assert_eq!(plane.observe().await, Observed::default(), "the orphaned link is deleted");
}

async fn cached_neighbour_gets_the_new_mac(mut plane: DataPlane) {
    let mut planner = planner();
    populate(&mut planner, 1, plane.sandbox());
    plane.apply_plan(&mut planner).await;
    let mac = |n| Mac::from_bytes([2, 0, 0, 0, 1, n]);
    let known: [IpAddr; 2] = ["10.1.0.20".parse().unwrap(), "fd01::20".parse().unwrap()];
    for ip in known {
        plane.remember(&Neighbour { ip, mac: mac(20) });
    }
    let mut notify = |event, endpoint: u8, v4: &str, v6: Option<&str>, mac| {
        let record = PeerRecord {
            v4: Some(v4.parse().unwrap()),
            v6: v6.map(|v6| v6.parse().unwrap()),
            mac,
            vtep: IpAddr::from([192, 0, 2, 20]),
            stamp: Stamp::default(),
            replaces: None,
        };
        let key = eid(endpoint).to_string();
        planner.event_notify(event, nid(1), PEER_TABLE, &key, &record.encode()).unwrap();
    };
    notify(Event::Create, 102, "10.1.0.30/24", None, mac(30));
    notify(Event::Update, 102, "10.1.0.30/24", None, mac(31));
    notify(Event::Delete, 100, "10.1.0.20/24", None, mac(20));
    notify(Event::Create, 103, "10.1.0.20/24", Some("fd01::20/64"), mac(21));
    plane.apply_plan(&mut planner).await;
    // Wait for the last announcements. Announcements arrive in order, so the earlier announcement
    // for 10.1.0.30 has then arrived too.
    let learnt = async {
        while known.iter().any(|ip| plane.remembers(*ip) != Some(mac(21))) {
            tokio::task::yield_now().await;
        }
    };
    let learnt = tokio::time::timeout(Duration::from_secs(2), learnt).await;
    assert!(learnt.is_ok(), "{:?}", known.map(|ip| plane.remembers(ip)));
    assert_eq!(plane.remembers("10.1.0.30".parse().unwrap()), None, "no new entry is created");
}

#[tokio::test]
async fn the_fake_kernel_announces_a_new_mac() {
    let plane = DataPlane::Fake(FakeKernel::new());
    cached_neighbour_gets_the_new_mac(plane).await;
}

#[tokio::test]
async fn linux_announces_a_new_mac() {
    cached_neighbour_gets_the_new_mac(DataPlane::linux()).await;
}

#[tokio::test]
async fn the_fake_kernel_hands_over() {
    let plane = DataPlane::Fake(FakeKernel::new());
    handed_link_is_moved_adopted_and_deleted_with_its_container(plane).await;
}

#[tokio::test]
async fn linux_hands_over() {
    handed_link_is_moved_adopted_and_deleted_with_its_container(DataPlane::linux()).await;
}

#[tokio::test]
async fn the_fake_kernel_applies_plans() {
    let plane = DataPlane::Fake(FakeKernel::new());
    plan_is_applied_adopted_repaired_and_removed(plane).await;
}

#[tokio::test]
async fn linux_applies_plans() {
    plan_is_applied_adopted_repaired_and_removed(DataPlane::linux()).await;
}

#[tokio::test]
async fn maintenance_repeats_a_failed_update_of_multihoming() {
    let (mut plane, mut planner) = (DataPlane::linux(), planner());
    for n in [1, 2] {
        populate(&mut planner, n, plane.sandbox());
    }
    let DataPlane::Linux { executor, .. } = &mut plane else { unreachable!() };
    // The update fails, because the networks' namespaces do not exist yet.
    executor.allow_multihoming(&planner, &BTreeMap::from([(eid(1), "app"), (eid(2), "app")])).await;
    let failures = executor.apply(std::iter::from_fn(|| planner.poll_output()).collect()).await;
    assert!(failures.is_empty(), "{failures:?}");
    executor.maintain(&planner, std::time::Instant::now()).await;
    for (n, other) in [(1, "10.2.0.10"), (2, "10.1.0.10")] {
        let network = Namespace::open(executor.pin_path(&names::namespace(nid(n)))).unwrap();
        let list = || Command::new("nft").args(["list", "table", "inet", "weft-guard"]).output();
        let rules = String::from_utf8(run_in(&network, list).unwrap().unwrap().stdout).unwrap();
        assert!(rules.contains(other), "{rules}");
    }
}
