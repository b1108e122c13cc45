//! The nftables socket of one namespace, and its transactions.

use netlink_packet_core::{NLM_F_ACK, NetlinkMessagePayload};
use netlink_proto::ReplyExpectation;
use nix::libc;

use super::installed::Listings;
use super::message::{Change, NftMessage, Verb};
use crate::kernel::connection::{Channel, message_of};
use crate::kernel::error::{NetlinkError, Refusal};
use crate::kernel::namespace::Namespace;

#[derive(Debug)]
pub(crate) struct Firewall {
    pub(super) socket: Channel<NftMessage>,
    pub(super) listings: Listings,
    /// Whether the kernel has refused a timeout policy (`CONFIG_NF_CONNTRACK_TIMEOUT`).
    pub(super) lacks_timeouts: bool,
}

impl Firewall {
    pub(crate) async fn open(namespace: &Namespace) -> Result<Self, NetlinkError> {
        let socket = Channel::open_protocol(namespace, libc::NETLINK_NETFILTER).await?;
        Ok(Self { socket, listings: Listings::new(), lacks_timeouts: false })
    }

    pub(crate) const fn port_id(&self) -> u32 {
        self.socket.port_id()
    }

    /// The other half of the send buffer is for the changes that must stay with their predecessor.
    const fn transaction_max(&self) -> usize {
        self.socket.send_buffer() / 2
    }

    /// Whether [`Self::transact`] commits these changes together.
    pub(super) fn is_atomic(&self, changes: &[Change]) -> bool {
        changes.iter().map(|(message, _)| message.length()).sum::<usize>() <= self.transaction_max()
    }

    /// Applies changes in order: `nft -f`. They take several transactions only if they exceed the
    /// send buffer, which an agent in a user namespace cannot enlarge.
    pub(super) async fn transact(
        &mut self,
        doing: &str,
        changes: Vec<Change>,
    ) -> Result<(), NetlinkError> {
        let (mut transaction, mut size) = (Vec::new(), 0);
        for (message, flags) in changes {
            size += message.length();
            // A rule's own set needs the rule, and a changed element needs its new value.
            let needs_next = message.text(2).is_some_and(|set| set.starts_with("__"))
                || message.message_type() == Verb::DelElement.kind();
            transaction.push((message, flags));
            if size > self.transaction_max() && !needs_next {
                self.commit(doing, std::mem::take(&mut transaction)).await?;
                size = 0;
            }
        }
        self.commit(doing, transaction).await
    }

    async fn commit(&mut self, doing: &str, changes: Vec<Change>) -> Result<(), NetlinkError> {
        if changes.is_empty() {
            return Ok(());
        }
        // Kernels before 6.10 never acknowledge the begin and end messages.
        let mut messages =
            vec![(message_of(NftMessage::begin(), 0), ReplyExpectation::NotExpected)];
        // Only the last change is acknowledged, because thousands of acknowledgements would overrun
        // the socket.
        let last = changes.len() - 1;
        messages.extend(changes.into_iter().enumerate().map(|(index, (message, flags))| {
            if index == last {
                (message_of(message, flags | NLM_F_ACK), ReplyExpectation::Expected)
            } else {
                (message_of(message, flags), ReplyExpectation::NotExpected)
            }
        }));
        messages.push((message_of(NftMessage::end(), 0), ReplyExpectation::NotExpected));
        let last = self
            .socket
            .exchange(messages)
            .await
            .map_err(|lost| lost.into_error(doing.to_owned()))?;
        // The errors of earlier changes and of the commit arrive before that acknowledgement, so
        // they are already queued.
        let mut answers = Vec::from_iter(self.socket.unexpected_responses());
        answers.extend(last);
        match answers.iter().find_map(Refusal::decode) {
            Some(refusal) => Err(NetlinkError::Refused { doing: doing.to_owned(), refusal }),
            None => Ok(()),
        }
    }
}
