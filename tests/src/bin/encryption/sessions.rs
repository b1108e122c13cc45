//! WireGuard sessions across key rotations and clock changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};
use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::time::{TimeSpec, TimeValLike};
use nix::time::ClockId;
use weft_agent_diagnostics::ping::Probe;
use weft_datapath::executor::Executor;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::{self, Namespace};
use weft_planner::op::KernelOp;
use weft_planner::wireguard::{DEVICE, Encryption, NAMESPACE, Peer, PublicKey, Secret, Wireguard};
use weft_tests::encrypted::wire::WIREGUARD_PORT;
use weft_tests::encrypted::{Pair, SECRET, cluster};
use weft_tests::testbed::{PATIENCE, addresses, eventually_within};

/// How long the hosts stay idle. It exceeds the 10 s after which WireGuard acknowledges received
/// data with a keepalive.
const IDLE: Duration = Duration::from_secs(12);
const LAST_KEY: u8 = 100;

/// Checks that a peer stays routable while keys rotate. An outage would last only microseconds, so
/// the check sends without pause through many rotations. The kernel returns `ENOKEY` for a packet
/// whose destination belongs to no peer.
pub(crate) async fn peer_stays_routable_during_key_rotation() {
    let directory = tempfile::tempdir().expect("a directory");
    let host = namespace::make_anonymous().expect("a namespace");
    let mut executor = Executor::new_in(host, directory.path()).expect("an executor");
    let [local, vtep] = [1, 2].map(|last| IpAddr::from([198, 18, 7, last]));
    let device = |key: u8| {
        let preshared = Secret::from_bytes([key; 32]);
        let peer = Peer { vtep, endpoint: (vtep, WIREGUARD_PORT).into(), preshared };
        let peers = BTreeMap::from([(PublicKey::from_bytes([9; 32]), peer)]);
        let private = Secret::from_bytes([0x40; 32]);
        let encryption = Encryption { private, port: WIREGUARD_PORT, peers };
        Box::new(Wireguard { vtep: local, mtu: 1420, encryption })
    };
    let mut set_key = async |key| {
        let operation = KernelOp::EnsureWireguard { device: device(key), moved: BTreeSet::new() };
        let failures = executor.apply(vec![operation]).await;
        assert!(failures.is_empty(), "{failures:?}");
    };
    set_key(1).await;
    let inside = Namespace::open(directory.path().join("netns").join(NAMESPACE)).expect("a pin");
    let socket = namespace::run_in(&inside, || UdpSocket::bind((local, 0)));
    let socket = socket.expect("the namespace").expect("a socket");
    let is_dropped = move |to: IpAddr| {
        let sent = socket.send_to(&[], (to, 9));
        sent.is_err_and(|error| error.raw_os_error() == Some(Errno::ENOKEY as i32))
    };
    assert!(is_dropped([198, 18, 7, 3].into()), "control: an address of no peer");
    let (stop, stopped) = mpsc::channel::<()>();
    let sender = std::thread::spawn(move || {
        let mut dropped = 0;
        while stopped.try_recv() == Err(TryRecvError::Empty) {
            dropped += usize::from(is_dropped(vtep));
        }
        dropped
    });
    for key in 2..=LAST_KEY {
        set_key(key).await;
    }
    drop(stop);
    let dropped = sender.join().expect("the sender");
    let found = executor.observe().await.expect("the kernel's state").wireguard;
    let failures = executor.apply(vec![KernelOp::RemoveWireguard]).await;
    assert!(failures.is_empty(), "{failures:?}");
    assert_eq!(found.expect("the device").device, *device(LAST_KEY));
    assert_eq!(dropped, 0, "packets dropped during rotations");
}

/// Checks that the second host reconnects after it lost its WireGuard sessions, as in a reboot, and
/// its clock went back. Only that host's container sends afterwards.
pub(crate) async fn host_reconnects_after_its_clock_went_back() {
    let mut testbed = cluster(2).await;
    let pair = Pair::attach(&testbed, SECRET).await;
    let near = addresses(&pair.near.1);
    // The second host's WireGuard device was created later, so that host initiated the handshake.
    pair.far.0.reaches(&near).await;
    // Wait until WireGuard has acknowledged all data. Unacknowledged data would make the first host
    // initiate a handshake, and the second host's reconnection would go untested.
    tokio::time::sleep(IDLE).await;
    let host = &mut testbed.hosts[1];
    host.kill();
    let mut inside = Connection::open(&host.wireguard_namespace()).await.expect("netlink");
    link::remove(&mut inside, DEVICE).await.expect("a device");
    drop(inside);
    let clock = ClockId::CLOCK_REALTIME;
    clock.set_time(clock.now().expect("the time") - TimeSpec::hours(1)).expect("the clock is set");
    host.start(&[]);
    host.answers().await;
    eventually_within(PATIENCE * 2, "the second host reaches the first", async || {
        pair.far.0.silent(&[Probe::small(near[0])]).await.is_empty().then_some(())
    })
    .await;
}
