//! Tests the core's iterations one at a time, with a real state file and a real socket.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot};
use weft_api::control::{EntryCreate, EntryUpdate, TableValue};
use weft_api::{Definition, NetworkId, Stamp, Subnet, Vni};
use weft_datapath::executor::Executor;
use weft_datapath::kernel::namespace;
use weft_ipam::{BlockPool, ClusterPools};
use weft_networkdb::Outcome;
use weft_node::{State, access};
use weft_planner::{Host, Planner};

use super::{Channels, Core, Inputs, refused};
use crate::app::controller::{self, Controller};
use crate::control::NetworkRef;
use crate::core::Settings;
use crate::core::gossip::streams::SharedSecrets;
use crate::core::store::Store;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::drivers::registry::Registry;

/// A core that processes one call at a time, and its components, without background tasks.
pub(crate) struct Fixture {
    directory: tempfile::TempDir,
    core: Core,
    inputs: Inputs,
    controller: Controller,
}

fn pools() -> ClusterPools {
    let block = |pool: &str, block_prefix| BlockPool { pool: pool.parse().unwrap(), block_prefix };
    ClusterPools {
        vnis: 1_000..=2_000,
        default4: block("10.200.0.0/16", 24),
        default6: block("fd00:77::/48", 64),
    }
}

fn definition() -> Definition {
    let subnet = Subnet {
        pool: "10.131.0.0/16".parse().unwrap(),
        gateway: Some(IpAddr::from([10, 131, 0, 1])),
        range: None,
        auxiliary: Default::default(),
        vni: Vni::new(77).unwrap(),
    };
    Definition {
        id: NetworkId::from_bytes([5; 16]),
        name: "blue".to_owned(),
        driver: "overlay".to_owned(),
        ipam: "weft".to_owned(),
        subnets: vec![subnet],
        options: Default::default(),
        mtu: None,
        internal: false,
        stamp: Stamp::default(),
    }
}

impl Fixture {
    /// Creates a single-node cluster with the network `blue`.
    pub(crate) async fn new() -> Self {
        let whole = tempfile::tempdir().unwrap();
        let directory = whole.path();
        let udp = UdpSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await.unwrap();
        let (name, advertise) = ("one".to_owned(), udp.local_addr().unwrap());
        let settings = Settings { name: name.clone(), advertise, rest: Duration::from_secs(60) };
        let store = Store::open(&directory.join("weft.redb")).unwrap();
        let (_, incoming) = mpsc::channel(1);
        let now = Instant::now();
        let (mut core, inputs, Channels { handle, .. }) =
            Core::open(settings, store, udp, SharedSecrets::default(), incoming, now).unwrap();
        core.init(&pools(), false, now).unwrap();
        let (answer, mut defined) = oneshot::channel();
        let define = |node: &mut weft_node::Node, now| {
            node.with_db(now, |db| db.define(definition(), Vec::new(), now))
        };
        core.proposal(define, answer, now);
        let decision = loop {
            core.take_due();
            core.drain().unwrap();
            match defined.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => tokio::task::yield_now().await,
                decided => break decided.unwrap(),
            }
        };
        assert!(matches!(decision.outcome, Outcome::Defined(_)), "{decision:?}");
        let local = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let host = Host { node: Default::default(), vtep: local, vxlan_port: 1, uplink_mtu: 1_500 };
        let executor = Executor::new(directory).unwrap();
        let (vanished, _) = mpsc::channel(1);
        let (driver, _) =
            OverlayDriver::new(Planner::new(host), executor, Duration::from_secs(1), vanished);
        let settings = controller::Settings {
            name,
            advertise,
            local_address: local,
            pools: pools(),
            vxlan_port: 1,
            reserved_port: 2,
            encrypted: None,
            accept_plaintext: false,
            uplink_mtu: 1_500,
            data_dir: directory.to_owned(),
            run_dir: directory.to_owned(),
            socket: directory.join("weft.sock"),
            names: Default::default(),
            docker: None,
            journal: crate::runtime::journal::Journal::default(),
        };
        let registry = Arc::new(Registry::default());
        let controller = Controller::new(settings, handle, registry, driver, now);
        Self { directory: whole, core, inputs, controller }
    }

    pub(crate) fn node(&self) -> &weft_node::Node {
        self.core.node().unwrap()
    }

    /// Runs a call to completion. Returns its result and the number of core iterations it took.
    pub(crate) async fn rounds<T: Send + 'static, E: Send + 'static>(
        &mut self,
        call: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> (Result<T, E>, usize) {
        let mut call = tokio::spawn(call);
        let mut rounds = 0;
        loop {
            tokio::select! {
                answer = &mut call => return (answer.unwrap(), rounds),
                Some(job) = self.inputs.calls.recv() => {
                    job(&mut self.core, Instant::now());
                    self.core.drain().unwrap();
                    rounds += 1;
                }
            }
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // Remaining mounts would prevent the directory's removal.
        let _ = namespace::release_directory(self.directory.path().join("netns"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn table_write_takes_one_core_iteration_as_root() {
    let mut fixture = Fixture::new().await;
    let blue = || NetworkRef::new("blue");
    let (table, value) = ("t".to_owned(), || TableValue::Text("v".to_owned()));
    let create = EntryCreate { key: "k".to_owned(), value: value() };

    let (tables, of) = (fixture.controller.tables.clone(), table.clone());
    let (made, rounds) =
        fixture.rounds(async move { tables.create_entry(&blue(), of, create).await }).await;
    let made = made.unwrap();
    assert_eq!((&*made.key, made.owner_name.as_deref(), rounds), ("k", Some("one"), 1));

    let (tables, of) = (fixture.controller.tables.clone(), table.clone());
    let update = EntryUpdate { value: value() };
    let call = async move { tables.update_entry(&blue(), of, "k".to_owned(), update).await };
    let (changed, rounds) = fixture.rounds(call).await;
    assert_eq!((changed.unwrap().value, rounds), (value(), 1));

    let tables = fixture.controller.tables.clone();
    let call = async move { tables.delete_entry(&blue(), table, "k".to_owned()).await };
    let (gone, rounds) = fixture.rounds(call).await;
    assert_eq!((gone.unwrap(), rounds), ((), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_change_wakes_the_readers_of_snapshots_as_root() {
    let mut fixture = Fixture::new().await;
    let (core, network) = (&mut fixture.core, definition().id);
    let mut snapshots = core.snapshots.subscribe();
    let mut wakes = |core: &mut Core, change: &dyn Fn(&mut Core)| {
        snapshots.mark_unchanged();
        change(core);
        core.drain().unwrap();
        snapshots.has_changed().unwrap()
    };
    let reject = |core: &mut Core| {
        let from = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        core.node_mut().unwrap().handle_datagram(from, &[0xff; 32], Instant::now());
    };
    let write = |core: &mut Core| {
        let node = core.node_mut().unwrap();
        node.write(access::add_docker(node, network), Instant::now()).unwrap();
    };
    assert!(!wakes(core, &reject));
    assert!(wakes(core, &write));
    assert!(wakes(core, &|core| core.local.needs_restart = true));
    assert!(wakes(core, &|core| core.joining = Some(oneshot::channel().0)));
    assert!(wakes(core, &|core| drop(core.node_mut().unwrap().close())));
    assert!(!wakes(core, &reject));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_has_the_callers_write_and_needs_no_core_iteration_as_root() {
    let mut fixture = Fixture::new().await;
    let (core, network) = (fixture.controller.core.clone(), definition().id);
    let has_flag = move |state: &State| access::has_added_docker(state, network);
    let before = core.state().await.unwrap();
    assert_eq!(core.wait_until(Duration::ZERO, has_flag).await, Ok(false));
    let (seen, rounds) = fixture
        .rounds(async move {
            let write = async {
                core.write(move |state| access::add_docker(state, network)).await?.unwrap();
                core.read(has_flag).await
            };
            tokio::try_join!(core.wait_until(Duration::MAX, has_flag), write)
        })
        .await;
    assert_eq!((seen, rounds), (Ok((true, true)), 1));
    assert!(!has_flag(&before), "a snapshot never changes");
}

/// Lets the core read its socket at `now`. Returns the numbers of rejections and of pauses so far.
async fn read_at(core: &mut Core, now: Instant) -> (u64, Option<u64>) {
    core.udp.peek_sender().await.unwrap();
    core.take_datagrams(&mut [0; 64], || now);
    let rejected = refused(core.node.as_ref().unwrap().gossip_counters());
    (rejected, core.counters.get("datagrams_held").copied())
}

/// The clock stands still, so the limit is reached however slowly this machine rejects datagrams.
#[tokio::test(flavor = "multi_thread")]
async fn rejected_datagrams_pause_reading_until_the_next_window_as_root() {
    let mut fixture = Fixture::new().await;
    let core = &mut fixture.core;
    let sender = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    sender.connect(core.udp.local_addr().unwrap()).await.unwrap();
    let now = Instant::now();
    for count in 1..=256 {
        sender.send(&[0xff; 32]).await.unwrap();
        assert_eq!(read_at(core, now).await, (count, (count == 256).then_some(1)));
    }

    sender.send(&[0xff; 32]).await.unwrap();
    assert_eq!(read_at(core, now).await, (256, Some(1)), "the datagram stays in the socket");
    assert_eq!(read_at(core, now + Duration::from_millis(10)).await, (257, Some(1)));
}
