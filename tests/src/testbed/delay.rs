//! Delay and congestion on the underlay. The delay is added by a relay, because some kernels lack
//! `netem`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use socket2::{Domain, Protocol, Socket, Type};
use weft_datapath::kernel::namespace::run_in;

use super::Testbed;
use super::fault::load;
use super::ground::{BRIDGE, UPLINK, port};

/// The one-way delay, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 150..250;
const ETH_P_ALL: u16 = 3;
const PACKET_OUTGOING: u8 = 4;
const UDP: u8 = 17;
const TICK: Duration = Duration::from_millis(2);

/// Ends a helper thread, also if the test panics.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Testbed {
    /// Runs `work` while all UDP packets over IPv4, such as those of tunnels, take 200 ms with
    /// jitter and reordering.
    ///
    /// # Panics
    /// The relay cannot be set up.
    pub fn with_delay<T>(&self, work: impl FnOnce() -> T) -> T {
        // A relayed frame needs a complete checksum.
        self.hosts.iter().for_each(|host| host.run("ethtool", &["-K", UPLINK, "tx", "off"]));
        let ground = self.ground.namespace();
        let open = || {
            let all = Protocol::from(i32::from(ETH_P_ALL.to_be()));
            let socket = Socket::new(Domain::PACKET, Type::RAW, Some(all)).expect("a socket");
            let links = nix::ifaddrs::getifaddrs().expect("the links");
            let mut links = links.filter(|link| link.interface_name == BRIDGE);
            (socket, links.find_map(|link| link.address?.as_link_addr().copied()))
        };
        let (socket, bridge) = run_in(ground, open).expect("the namespace");
        let (bridge, is_stopped) = (bridge.expect("the bridge"), AtomicBool::new(false));
        socket.set_read_timeout(Some(TICK)).expect("a socket option");
        nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::RcvBufForce, &(8 << 20))
            .expect("a socket option");
        thread::scope(|scope| {
            let _stop = Stop(&is_stopped);
            scope.spawn(|| relay(&socket, &bridge, &is_stopped));
            let chain =
                "chain forward { type filter hook forward priority 0; ip protocol udp drop; }";
            load(ground, &format!("table bridge delay {{ {chain}\n}}\n"));
            let result = work();
            load(ground, "delete table bridge delay\n");
            result
        })
    }

    /// Runs `work` while the last host sends more to a host than that host's link carries.
    ///
    /// # Panics
    /// `tc` fails.
    pub fn with_saturated_link<T>(&self, host: usize, work: impl FnOnce() -> T) -> T {
        let tc = |line: String| {
            let run = || Command::new("tc").args(line.split(' ')).status();
            let status = run_in(self.ground.namespace(), run).expect("the namespace");
            assert!(status.expect("tc starts").success(), "{line}");
        };
        let sender = self.hosts.last().expect("a host");
        let socket = run_in(&sender.namespace, || UdpSocket::bind((sender.address(), 0)));
        let socket = socket.expect("the namespace").expect("a socket");
        // Like a sender behind a switch, this one must not be slowed by the full queue.
        nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::SndBufForce, &(8 << 20))
            .expect("a socket option");
        let (link, to) = (port(host + 1), (self.hosts[host].address(), 9));
        let is_stopped = AtomicBool::new(false);
        tc(format!("qdisc add dev {link} root tbf rate 2mbit burst 16kb latency 300ms"));
        let result = thread::scope(|scope| {
            let _stop = Stop(&is_stopped);
            scope.spawn(|| {
                while !is_stopped.load(Ordering::Relaxed) {
                    drop(socket.send_to(&[0; 1400], to));
                    thread::sleep(TICK * 2);
                }
            });
            work()
        });
        tc(format!("qdisc del dev {link} root"));
        result
    }
}

/// Sends each UDP frame that enters the bridge again after the delay, until all have been sent.
///
/// After the stop, it reads the socket until it is empty, because the bridge has dropped the frames
/// that still wait there.
fn relay(socket: &Socket, bridge: &LinkAddr, is_stopped: &AtomicBool) {
    let (mut random, mut buffer) = (ChaCha8Rng::seed_from_u64(1), vec![0; 2048]);
    let (queue, mut is_drained) = (RefCell::new(BTreeMap::new()), false);
    while !is_drained || !queue.borrow().is_empty() {
        let was_stopped = is_stopped.load(Ordering::Relaxed);
        let received = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer);
        is_drained |= was_stopped && received == Err(Errno::EAGAIN);
        if let Ok((length, Some(from))) = received
            && from.pkttype() != PACKET_OUTGOING
            && from.ifindex() != bridge.ifindex()
            && (buffer[12], buffer[13], buffer[23]) == (8, 0, UDP)
            && !is_drained
        {
            let due = Instant::now() + Duration::from_millis(random.random_range(DELAY_MS));
            queue.borrow_mut().insert(due, buffer[..length].to_vec());
        }
        let later = queue.borrow_mut().split_off(&Instant::now());
        for frame in queue.replace(later).into_values() {
            sendto(socket.as_raw_fd(), &frame, bridge, MsgFlags::empty()).expect("a relayed frame");
        }
    }
}
