//! A netlink socket in one namespace, and requests on it.

use std::fmt::Debug;
use std::future::{Future, poll_fn};
use std::io;
use std::os::fd::AsRawFd;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use netlink_packet_core::{
    EncodeError, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader,
    NetlinkMessage, NetlinkMessagePayload, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_proto::sys::{AsyncSocket, SocketAddr};
use netlink_proto::{
    NetlinkProtoError, NetlinkResponseStream, NetlinkUnsolicitedStream, ReplyExpectation,
};
use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{getsockopt, setsockopt, sockopt};

use super::cache::Cache;
use super::codec::Codec;
use super::error::{NetlinkError, Refusal};
use super::namespace::{Namespace, visit};
use super::request_socket::{RequestSocket, yield_if_due};

/// The response timeout. The kernel responds in microseconds, but a lost acknowledgement (ENOBUFS)
/// would otherwise block forever.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The socket's receive buffer in bytes. It holds big dumps, and the errors of a batch in which
/// every message fails.
const RECEIVE_BUFFER: usize = 4 << 20;
/// The socket's send buffer in bytes. It holds one nftables transaction with a container's rules
/// for a hundred services of thousands of backends.
const SEND_BUFFER: usize = 16 << 20;
/// The maximum number of messages in one batch. At 50 to 80 octets each, a batch stays below 16
/// KiB. The kernel handles larger batches of FDB entries more slowly than single requests (measured
/// on Linux 6.18).
pub(crate) const BATCH_MAX: usize = 192;

static RESPONSES: AtomicU64 = AtomicU64::new(0);

/// Counts the messages with which the kernel has responded to this process. Unlike time, this
/// measure of work does not depend on the host's load.
pub fn response_count() -> u64 {
    RESPONSES.load(Ordering::Relaxed)
}

/// A connection for links, addresses, routes, rules and neighbours.
pub type Connection = Channel<RouteNetlinkMessage>;

/// A netlink socket in one namespace. The current request polls the socket, and there is no
/// background task. So dropping the channel closes the socket and releases the namespace
/// immediately.
pub struct Channel<T>
where
    T: Debug + NetlinkMessagePayload + NetlinkDeserializable,
{
    driver: netlink_proto::Connection<T, RequestSocket, Codec<T>>,
    handle: netlink_proto::ConnectionHandle<T>,
    unsolicited: NetlinkUnsolicitedStream<T>,
    port_id: u32,
    send_buffer: usize,
    /// Only the long-lived connections to networks' namespaces have a cache.
    pub(crate) cache: Option<Cache>,
}

/// A message and its flags beyond `NLM_F_REQUEST`.
pub(crate) type Request<T> = (T, u16);

/// Builds a request's error from the request's description. Passing the description's closure to
/// the request instead would compile the request's code again for each caller.
type Failure = Box<dyn FnOnce(String) -> NetlinkError + Send>;

impl Channel<RouteNetlinkMessage> {
    /// Opens a socket in a namespace. The open socket keeps the namespace alive. Needs a tokio
    /// runtime.
    ///
    /// # Errors
    /// [`NetlinkError::Io`] when the namespace cannot be entered (root is needed).
    pub async fn open(namespace: &Namespace) -> Result<Self, NetlinkError> {
        Self::open_protocol(namespace, libc::NETLINK_ROUTE).await
    }
}

impl<T> Channel<T>
where
    T: Debug + NetlinkMessagePayload + NetlinkDeserializable + Unpin + Send + 'static,
{
    /// Opens a socket of a netlink protocol in a namespace.
    pub(crate) async fn open_protocol(
        namespace: &Namespace,
        protocol: i32,
    ) -> Result<Self, NetlinkError> {
        yield_if_due().await;
        visit(namespace, || Self::open_here(protocol))?
    }

    fn open_here(protocol: i32) -> Result<Self, NetlinkError> {
        let failed = |source| NetlinkError::io("open a netlink socket", source);
        let socket = RequestSocket::new(protocol).map_err(failed)?;
        let (mut driver, handle, unsolicited) =
            netlink_proto::from_socket_with_codec::<T, _, Codec<T>>(socket);
        driver.set_forward_ack(true);
        let socket = driver.socket_ref().socket_ref();
        socket.set_ext_ack(true).map_err(failed)?;
        socket.set_cap_ack(true).map_err(failed)?;
        if protocol == libc::NETLINK_ROUTE {
            ignore_unsupported(socket.set_netlink_strict_chk(true)).map_err(failed)?;
        }
        // Without permission to exceed the system limit, keep the default buffer sizes.
        let room = setsockopt(socket, sockopt::RcvBufForce, &RECEIVE_BUFFER)
            .and_then(|()| setsockopt(socket, sockopt::SndBufForce, &SEND_BUFFER));
        if room.is_err() {
            tracing::debug!(fd = socket.as_raw_fd(), "cannot enlarge netlink buffers");
        }
        let port_id = socket.bind_auto().map_err(failed)?.port_number();
        let send_buffer = getsockopt(socket, sockopt::SndBuf).map_err(|it| failed(it.into()))?;
        Ok(Self { driver, handle, unsolicited, port_id, send_buffer, cache: None })
    }

    /// The size in bytes above which the kernel refuses a datagram.
    pub(crate) const fn send_buffer(&self) -> usize {
        self.send_buffer
    }

    #[cfg(test)]
    pub(crate) fn shrink_send_buffer(&mut self, bytes: usize) {
        let socket = self.driver.socket_ref().socket_ref();
        setsockopt(socket, sockopt::SndBuf, &bytes).unwrap();
        self.send_buffer = getsockopt(socket, sockopt::SndBuf).unwrap();
    }

    /// The ID that identifies this socket as the origin of a notification.
    pub(crate) const fn port_id(&self) -> u32 {
        self.port_id
    }

    /// Drains the responses that no request was waiting for, such as errors for messages that
    /// requested no acknowledgement.
    pub(crate) fn unexpected_responses(&mut self) -> impl Iterator<Item = NetlinkMessage<T>> {
        std::iter::from_fn(|| Some(self.unsolicited.next().now_or_never()??.ok()?.0))
    }

    /// Sends one request and returns the messages received before its acknowledgement.
    pub(crate) async fn request(
        &mut self,
        doing: impl FnOnce() -> String,
        (message, flags): Request<T>,
    ) -> Result<Vec<T>, NetlinkError> {
        self.send_and_collect(message, flags | NLM_F_ACK).await.map_err(|fail| fail(doing()))
    }

    /// Sends one request and discards the response.
    pub(crate) async fn change(
        &mut self,
        doing: impl FnOnce() -> String,
        request: Request<T>,
    ) -> Result<(), NetlinkError> {
        self.request(doing, request).await.map(drop)
    }

    /// Requests all objects of a kind.
    pub(crate) async fn dump(
        &mut self,
        doing: impl FnOnce() -> String,
        message: T,
    ) -> Result<Vec<T>, NetlinkError> {
        self.send_and_collect(message, NLM_F_DUMP).await.map_err(|fail| fail(doing()))
    }

    async fn send_and_collect(&mut self, message: T, flags: u16) -> Result<Vec<T>, Failure> {
        let message = (message_of(message, flags), ReplyExpectation::Expected);
        let answers = match self.exchange(vec![message]).await {
            Ok(answers) => answers,
            Err(lost) => return Err(Box::new(|doing| lost.into_error(doing))),
        };
        let mut received = Vec::new();
        for answer in answers {
            if let Some(refusal) = Refusal::decode(&answer) {
                return Err(Box::new(|doing| NetlinkError::Refused { doing, refusal }));
            }
            match answer.payload {
                NetlinkPayload::InnerMessage(inner) => received.push(inner),
                NetlinkPayload::Overrun(_) => {
                    return Err(Box::new(|doing| NetlinkError::Overrun { doing }));
                }
                _ => {}
            }
        }
        Ok(received)
    }

    /// Sends messages as one datagram and collects the expected responses.
    pub(crate) async fn exchange(
        &mut self,
        messages: Vec<(NetlinkMessage<T>, ReplyExpectation)>,
    ) -> Result<Vec<NetlinkMessage<T>>, Lost> {
        yield_if_due().await;
        self.discard_leftovers().await;
        let kernel = SocketAddr::new(0, 0);
        let sent = self.handle.request_batch_with_expectation(messages, kernel);
        let mut answers = sent?;
        let mut received = Vec::new();
        while let Some(answer) = self.next(&mut answers).await? {
            match answer {
                // Another program's object must not hide the rest of a dump.
                Err(error @ NetlinkProtoError::MalformedMessage { .. }) => {
                    tracing::warn!(%error, "skipping a netlink message");
                }
                answer => received.push(answer?),
            }
        }
        RESPONSES.fetch_add(received.len() as u64, Ordering::Relaxed);
        Ok(received)
    }

    /// Discards the responses to earlier requests, such as cancelled ones. The kernel refuses a
    /// dump while another is unread, and the driver reads only a few messages before it sends.
    async fn discard_leftovers(&mut self) {
        let driver = &mut self.driver;
        let drained = poll_fn(|cx| {
            let is_closed =
                !driver.socket_ref().is_drained() && Pin::new(&mut *driver).poll(cx).is_ready();
            if is_closed || driver.socket_ref().is_drained() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        drained.await;
        self.unexpected_responses().for_each(drop);
    }

    /// Sends requests as one datagram; only the last is acknowledged. Returns the failures by
    /// index. All other requests succeeded.
    ///
    /// # Errors
    /// The responses were lost. Any of the requests may have been executed.
    pub(crate) async fn batch(
        &mut self,
        doing: impl Fn() -> String,
        requests: Vec<Request<T>>,
    ) -> Result<Vec<(usize, Refusal)>, NetlinkError> {
        debug_assert!(requests.len() <= BATCH_MAX, "a batch stays below 16 KiB");
        let count = requests.len();
        let messages = requests.into_iter().enumerate().map(|(index, (message, flags))| {
            if index + 1 < count {
                (message_of(message, flags), ReplyExpectation::NotExpected)
            } else {
                (message_of(message, flags | NLM_F_ACK), ReplyExpectation::Expected)
            }
        });
        let messages: Vec<_> = messages.collect();
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let mut answers = self.exchange(messages).await.map_err(|lost| lost.into_error(doing()))?;
        let last = answers.pop().ok_or_else(|| NetlinkError::Closed { doing: doing() })?;
        self.refusals(&last, count).ok_or_else(|| NetlinkError::Overrun { doing: doing() })
    }

    /// Collects the failures of a batch after the response to its last message. The kernel responds
    /// in order, so all earlier failures have arrived. Returns `None` if responses were lost.
    fn refusals(
        &mut self,
        last: &NetlinkMessage<T>,
        count: usize,
    ) -> Option<Vec<(usize, Refusal)>> {
        let last_sequence = last.header.sequence_number;
        let mut refusals = Vec::new();
        for answer in self.unexpected_responses() {
            if matches!(answer.payload, NetlinkPayload::Overrun(_)) {
                return None;
            }
            let sequence = answer.header.sequence_number;
            // Sequence numbers skip 0 when they wrap around.
            let skipped = u32::from(sequence > last_sequence);
            let before = (last_sequence.wrapping_sub(sequence) - skipped) as usize;
            if before < count {
                refusals.extend(Refusal::decode(&answer).map(|it| (count - 1 - before, it)));
            }
        }
        refusals.extend(Refusal::decode(last).map(|refusal| (count - 1, refusal)));
        Some(refusals)
    }

    /// Drives the socket until the next response.
    async fn next(
        &mut self,
        answers: &mut NetlinkResponseStream<T>,
    ) -> Result<Option<Result<NetlinkMessage<T>, NetlinkProtoError>>, Lost> {
        if let Some(queued) = answers.next().now_or_never() {
            return Ok(queued);
        }
        let driver = &mut self.driver;
        let answer = poll_fn(|cx| {
            // The driver reads before it sends, so only its second poll finds the response.
            let closed = (0..2).any(|_| Pin::new(&mut *driver).poll(cx).is_ready());
            match answers.poll_next_unpin(cx) {
                Poll::Ready(answer) => Poll::Ready(Ok(answer)),
                Poll::Pending if closed => Poll::Ready(Err(Lost::Closed)),
                Poll::Pending => Poll::Pending,
            }
        });
        within(RESPONSE_TIMEOUT, answer).await.unwrap_or(Err(Lost::Timeout))
    }
}

/// Waits up to `time` for a response, using two consecutive timers of half that time.
///
/// The kernel processes a request inside the send call, which can block for longer than `time`, for
/// example for a device with a thousand peers. A single timer would then expire with the response
/// queued but unread. The second timer leaves time to read the response.
async fn within<T>(time: Duration, answer: impl Future<Output = T>) -> Option<T> {
    let mut answer = pin!(answer);
    match tokio::time::timeout(time / 2, &mut answer).await {
        Ok(answer) => Some(answer),
        Err(_) => tokio::time::timeout(time / 2, answer).await.ok(),
    }
}

/// Treats an unsupported socket option as success. Kernels before 4.20 lack strict checking and so
/// filter dumps less, which is harmless because callers filter the results too.
fn ignore_unsupported(set: io::Result<()>) -> io::Result<()> {
    match set {
        Err(error) if error.raw_os_error() == Some(Errno::ENOPROTOOPT as i32) => Ok(()),
        other => other,
    }
}

/// A message with its header.
pub(crate) fn message_of<T>(message: T, flags: u16) -> NetlinkMessage<T> {
    let header = NetlinkHeader::new(NLM_F_REQUEST | flags, 0, 0);
    NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message))
}

/// Why no response arrived.
#[derive(Debug)]
pub(crate) enum Lost {
    Closed,
    Timeout,
    /// A request could not be encoded, so none was sent.
    Unsent(EncodeError),
}

impl From<NetlinkProtoError> for Lost {
    fn from(error: NetlinkProtoError) -> Self {
        if let NetlinkProtoError::Encode(error) = error {
            Self::Unsent(error)
        } else {
            Self::Closed
        }
    }
}

impl Lost {
    pub(crate) fn into_error(self, doing: String) -> NetlinkError {
        match self {
            Self::Closed => NetlinkError::Closed { doing },
            Self::Timeout => NetlinkError::Timeout { doing, seconds: RESPONSE_TIMEOUT.as_secs() },
            Self::Unsent(error) => NetlinkError::io(doing, io::Error::other(error)),
        }
    }
}

impl<T> Debug for Channel<T>
where
    T: Debug + NetlinkMessagePayload + NetlinkDeserializable,
{
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Channel").finish_non_exhaustive()
    }
}

/// A namespace and its netlink connection.
pub(crate) struct Side<'a> {
    pub(crate) connection: &'a mut Connection,
    pub(crate) namespace: &'a Namespace,
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::AddressFamily;
    use netlink_packet_route::route::{RouteAttribute, RouteMessage};
    use weft_api::{Mac, Vni};
    use weft_collections::SortedSet;

    use super::*;
    use crate::kernel::address;
    use crate::kernel::bridge;
    use crate::kernel::fdb;
    use crate::kernel::link;
    use crate::kernel::namespace;
    use crate::kernel::neigh;
    use crate::kernel::route;
    use crate::kernel::vxlan;
    use weft_planner::op::{FdbEntry, Flooded, Neighbour, Origin, Vxlan};

    #[test]
    fn only_unsupported_option_is_ignored() {
        let refused = |errno: Errno| Err(io::Error::from_raw_os_error(errno as i32));
        assert!(ignore_unsupported(refused(Errno::ENOPROTOOPT)).is_ok());
        assert!(ignore_unsupported(refused(Errno::EBADF)).is_err());
        assert!(ignore_unsupported(Ok(())).is_ok());
    }

    #[tokio::test]
    async fn slow_send_does_not_time_out() {
        let time = Duration::from_millis(100);
        let slow = async {
            std::thread::sleep(time * 2);
            tokio::time::sleep(time / 10).await;
        };
        assert_eq!(within(time, slow).await, Some(()));
        assert_eq!(within(time, std::future::pending::<()>()).await, None);
    }

    /// Creates two VXLAN devices, each with an FDB entry and a neighbour. Returns their indexes.
    async fn populate(namespace: &Namespace) -> [u32; 2] {
        let mut connection = Connection::open(namespace).await.unwrap();
        let mut host = Connection::open(namespace).await.unwrap();
        bridge::ensure_plain(&mut connection, "br").await.unwrap();
        let mut indexes = [0; 2];
        for (octet, index) in (1..).zip(&mut indexes) {
            let device = Vxlan {
                name: format!("vx{octet}"),
                bridge: "br".to_owned(),
                vni: Vni::new(4000 + u32::from(octet)).unwrap(),
                port: 4789,
                local: [192, 0, 2, 1].into(),
                mtu: 1400,
                origin: Origin::Host,
                floods: Flooded::Nothing,
            };
            vxlan::ensure(&mut host, &mut connection, namespace, &device).await.unwrap();
            *index = link::get(&mut connection, &device.name).await.unwrap().index;
            let mac = Mac::from_bytes([2, 0, 0, 0, 0, octet]);
            let peer = FdbEntry { mac, vtep: [192, 0, 2, 9].into() };
            let request = fdb::replace_request(*index, &peer);
            connection.change(|| "add a peer".to_owned(), request).await.unwrap();
            let neighbour = Neighbour { ip: [10, 0, 0, octet].into(), mac };
            neigh::replace(&mut connection, *index, &neighbour).await.unwrap();
            let own = format!("10.{octet}.0.1/24").parse().unwrap();
            address::add(&mut connection, *index, own).await.unwrap();
        }
        indexes
    }

    #[tokio::test]
    async fn failed_dump_is_refused_as_root() {
        let namespace = namespace::make_anonymous().unwrap();
        let mut connection = Connection::open(&namespace).await.unwrap();
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet;
        message.attributes.push(RouteAttribute::Oif(999));

        let found = connection.dump(String::new, RouteNetlinkMessage::GetRoute(message)).await;

        assert!(found.unwrap_err().is(Errno::ENODEV));
    }

    /// The requests that add `count` neighbours to a link.
    fn neighbours(index: u32, third: u8, count: u8) -> Vec<Request<RouteNetlinkMessage>> {
        let mac = Mac::from_bytes([2, 0, 0, 0, 0, 1]);
        let entry = |last| Neighbour { ip: [10, 0, third, last].into(), mac };
        (1..=count).map(|last| neigh::replace_request(index, &entry(last))).collect()
    }

    #[tokio::test]
    async fn batch_reports_every_refusal_as_root() {
        let namespace = namespace::make_anonymous().unwrap();
        let mut connection = Connection::open(&namespace).await.unwrap();

        let refusals = connection.batch(String::new, neighbours(999, 0, 190)).await.unwrap();

        assert!(refusals.iter().map(|(index, _)| *index).eq(0..190));
        assert!(refusals.iter().all(|(_, refusal)| refusal.errno == libc::ENODEV));
    }

    #[tokio::test]
    async fn dump_after_a_cancelled_dump_is_complete_as_root() {
        let namespace = namespace::make_anonymous().unwrap();
        let mut connection = Connection::open(&namespace).await.unwrap();
        bridge::ensure_plain(&mut connection, "br").await.unwrap();
        let index = link::get(&mut connection, "br").await.unwrap().index;
        for third in 0..20 {
            let batch = connection.batch(String::new, neighbours(index, third, 150));
            assert_eq!(batch.await.unwrap(), []);
        }
        let dump = message_of(RouteNetlinkMessage::GetNeighbour(Default::default()), NLM_F_DUMP);
        let mut cancelled = connection.handle.request(dump, SocketAddr::new(0, 0)).unwrap();
        assert!(connection.next(&mut cancelled).await.unwrap().is_some());
        drop(cancelled);

        assert_eq!(neigh::list(&mut connection, index).await.unwrap().len(), 3000);
    }

    #[tokio::test]
    async fn unfiltered_dumps_give_the_same_results_as_root() {
        let namespace = namespace::make_anonymous().unwrap();
        let indexes = populate(&namespace).await;
        let mut strict = Connection::open(&namespace).await.unwrap();
        let mut lax = Connection::open(&namespace).await.unwrap();
        let socket = lax.driver.socket_ref().socket_ref();
        socket.set_netlink_strict_chk(false).unwrap();
        for index in indexes {
            let mut found = SortedSet::new();
            for connection in [&mut strict, &mut lax] {
                let peers = fdb::list(connection, index).await.unwrap();
                let neighbours = neigh::list(connection, index).await.unwrap();
                assert_eq!((peers.len(), neighbours.len()), (1, 1));
                found.insert((peers, neighbours));
            }
            assert_eq!(found.len(), 1, "{found:?}");
        }
        let routes =
            (route::list(&mut strict).await.unwrap(), route::list(&mut lax).await.unwrap());
        assert!(!routes.0.is_empty());
        assert_eq!(routes.0, routes.1);
    }
}
