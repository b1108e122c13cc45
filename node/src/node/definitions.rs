//! Network creation.
//!
//! Unspecified fields of a request are filled in from the existing network of that name, or else
//! with newly allocated subnet pools and VNIs. The definition is then proposed to the cluster.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::control::{NetworkCreate, SubnetRequest};
use weft_api::{Definition, NetworkId, Stamp, Subnet, Vni};
use weft_ipam::{Block, BlockWant, Granted, ReturnReason};
use weft_networkdb::{Origin, Outcome, ProposalError};

use crate::encryption::Plaintext;
use crate::endpoints::{Call, Refusal, Reply};
use crate::host_routes::{self, Reach};
use crate::limits;
use crate::node::Node;
use crate::node::in_flight::Requester;

/// A network definition that is being filled in, with the blocks (pools and VNIs) allocated for it.
#[derive(Debug)]
pub(crate) struct Draft {
    call: Call,
    definition: Definition,
    origins: Vec<Origin>,
    blocks: Vec<Block>,
    /// The requested subnets that have not been given their pool and VNI yet.
    open: VecDeque<(Option<SubnetRequest>, BlockWant)>,
    /// The pool for the first subnet in `open`, once that pool is allocated.
    pool: Option<IpNetwork>,
    /// The explicitly requested VNIs.
    asked: Vec<Vni>,
    /// The VNI of each segment. The n-th IPv4 subnet and the n-th IPv6 subnet form one segment, and
    /// share the n-th VNI.
    vnis: Vec<Vni>,
    /// The existing network with the same name.
    existing: Option<Definition>,
    plaintext: Plaintext,
}

impl Draft {
    pub(crate) const fn definition(&self) -> &Definition {
        &self.definition
    }
}

/// A request to the address allocator for a block: a subnet pool or a VNI.
///
/// A pool that Weft chooses never overlaps a prefix that is on-link on any member's host. The pool
/// also avoids the hosts' routed prefixes, unless that leaves no free pool. One wide route
/// therefore cannot prevent the creation of networks.
#[derive(Debug)]
pub(crate) struct BlockRequest {
    want: BlockWant,
    /// Additional prefixes to avoid.
    also: Vec<IpNetwork>,
    /// Which of the member hosts' routes a new subnet pool must not overlap: only the on-link
    /// prefixes, or the routed prefixes too.
    reach: Reach,
    recipient: Recipient,
}

#[derive(Debug)]
enum Recipient {
    Draft(Box<Draft>),
    Engine(Call),
}

impl BlockRequest {
    const fn of(draft: Box<Draft>, want: BlockWant) -> Self {
        Self { want, also: Vec::new(), reach: Reach::Routed, recipient: Recipient::Draft(draft) }
    }
}

impl Node {
    /// Creates a network, or returns the existing network if it has the same name and compatible
    /// settings. `vnis` are the requested VNIs.
    pub fn define_network(
        &mut self,
        id: NetworkId,
        request: NetworkCreate,
        vnis: Vec<Vni>,
        call: Call,
        now: Instant,
    ) {
        self.define_network_with(id, (request, Plaintext::UnlessDefault), vnis, call, now);
    }

    /// Like [`Self::define_network`], for a request that may override the cluster's default.
    pub fn define_network_with(
        &mut self,
        id: NetworkId,
        (request, plaintext): (NetworkCreate, Plaintext),
        vnis: Vec<Vni>,
        call: Call,
        now: Instant,
    ) {
        let existing = self.db.definition_by_name(&request.name).cloned();
        if existing.is_none() && limits::check_room(&self.state).is_err() {
            let error = ProposalError::ClusterFull { name: request.name };
            return self.answer(Some(call), Err(Refusal::Proposal(error)));
        }
        let want = |v6| if v6 { BlockWant::Default6 } else { BlockWant::Default4 };
        let has_v6 = request.subnets.iter().any(|subnet| subnet.pool.is_ipv6());
        let subnets = request.subnets.into_iter();
        let mut open: VecDeque<_> =
            subnets.map(|subnet| (Some(subnet.clone()), want(subnet.pool.is_ipv6()))).collect();
        if open.is_empty() {
            open.push_back((None, BlockWant::Default4));
        }
        if request.ipv6 && !has_v6 {
            open.push_back((None, BlockWant::Default6));
        }
        let definition = Definition {
            id,
            name: request.name,
            driver: request.driver,
            ipam: request.ipam,
            subnets: Vec::new(),
            options: request.options,
            mtu: request.mtu,
            internal: request.internal,
            stamp: Stamp::default(),
        };
        let draft = Draft {
            call,
            definition,
            origins: Vec::new(),
            blocks: Vec::new(),
            open,
            pool: None,
            asked: vnis,
            vnis: Vec::new(),
            plaintext: if existing.is_some() { Plaintext::Requested } else { plaintext },
            existing,
        };
        self.fill(Box::new(draft), now);
        self.settle(now);
    }

    /// Fills in the draft's remaining subnets, and pauses when a subnet needs a pool or VNI from
    /// the address allocator. Once all subnets are complete, proposes the network to the cluster.
    fn fill(&mut self, mut draft: Box<Draft>, now: Instant) {
        while let Some((subnet, want)) = draft.open.front() {
            let v6 = *want == BlockWant::Default6;
            let of_family = |subnet: &&Subnet| subnet.pool.is_ipv6() == v6;
            let segment = draft.definition.subnets.iter().filter(of_family).count();
            let existing_subnet = draft
                .existing
                .as_ref()
                .and_then(|network| network.subnets.iter().filter(of_family).nth(segment));
            if draft.vnis.len() <= segment {
                let vni = match (existing_subnet, draft.asked.get(segment)) {
                    (Some(existing_subnet), None) => existing_subnet.vni,
                    (_, Some(vni)) if draft.existing.is_none() => {
                        let want = BlockWant::ExactVni(*vni);
                        return self.take_block(BlockRequest::of(draft, want), now);
                    }
                    (_, Some(vni)) => *vni,
                    (None, None) => {
                        return self.take_block(BlockRequest::of(draft, BlockWant::Vni), now);
                    }
                };
                draft.vnis.push(vni);
            }
            let (pool, origin) = match (subnet, existing_subnet, draft.pool) {
                (Some(subnet), ..) => (subnet.pool, Origin::Asked),
                (None, Some(existing_subnet), _) => (existing_subnet.pool, Origin::Default),
                (None, None, Some(pool)) => (pool, Origin::Default),
                (None, None, None) => {
                    let want = *want;
                    return self.take_block(BlockRequest::of(draft, want), now);
                }
            };
            let (subnet, vni) = (subnet.clone(), draft.vnis[segment]);
            let gateway = subnet.as_ref().and_then(|subnet| subnet.gateway);
            let is_open = !draft.definition.internal;
            draft.origins.push(origin);
            draft.definition.subnets.push(Subnet {
                pool,
                gateway: gateway.or_else(|| is_open.then(|| first_host(pool))),
                range: subnet.as_ref().and_then(|subnet| subnet.range),
                auxiliary: subnet.map(|subnet| subnet.auxiliary).unwrap_or_default(),
                vni,
            });
            draft.open.pop_front();
            draft.pool = None;
        }
        // Decide last, because a node that has just joined synchronises while it waits for a VNI.
        if let Err(error) = self.choose_driver(&mut draft.definition, draft.plaintext) {
            self.return_blocks(draft.blocks, ReturnReason::Unused, now);
            return self.answer(Some(draft.call), Err(Refusal::Proposal(error)));
        }
        let (definition, origins) = (draft.definition.clone(), draft.origins.clone());
        let proposal = self.db.define(definition, origins, now);
        self.drafts.insert(proposal, draft);
    }

    /// Reserves a subnet from the cluster's default address pools for a future network. The subnet
    /// overlaps neither the member hosts' on-link prefixes nor the prefixes in `also`.
    pub fn reserve_pool(
        &mut self,
        want: BlockWant,
        also: Vec<IpNetwork>,
        call: Call,
        now: Instant,
    ) {
        let recipient = Recipient::Engine(call);
        self.take_block(BlockRequest { want, also, reach: Reach::Routed, recipient }, now);
        self.settle(now);
    }

    fn take_block(&mut self, request: BlockRequest, now: Instant) {
        let routes = host_routes::of_members(&self.state).into_iter();
        let routes = routes.filter(|route| route.reach <= request.reach).map(|route| route.to);
        let avoid: Vec<_> = routes.chain(request.also.iter().copied()).collect();
        let want = request.want;
        let ticket = self.in_flight.next_ticket(Requester::Block(Box::new(request)));
        self.ipam.take_block(ticket, want, &avoid, now);
    }

    /// Handles the address allocator's response to a request for a subnet pool or a VNI.
    pub(crate) fn block_granted(
        &mut self,
        mut request: BlockRequest,
        result: Result<Granted, weft_ipam::Error>,
        now: Instant,
    ) {
        let is_pool = matches!(request.want, BlockWant::Default4 | BlockWant::Default6);
        let refused = |error| Refusal::Block(request.want, error);
        let taken = match result {
            Ok(Granted::Block(block)) => Ok(block),
            Ok(Granted::Address(_)) => Err(refused(weft_ipam::Error::NoIpReturned)),
            Err(weft_ipam::Error::NoMoreBlocks(_)) if is_pool && request.reach == Reach::Routed => {
                request.reach = Reach::OnLink;
                return self.take_block(request, now);
            }
            Err(error) => Err(refused(error)),
        };
        match (request.recipient, taken) {
            (Recipient::Draft(mut draft), Ok(block)) => {
                draft.blocks.push(block);
                match block {
                    Block::Vni(vni) => draft.vnis.push(vni),
                    Block::Pool(pool) => draft.pool = Some(pool),
                }
                self.fill(draft, now);
            }
            (Recipient::Draft(draft), Err(refusal)) => {
                self.return_blocks(draft.blocks, ReturnReason::Unused, now);
                self.answer(Some(draft.call), Err(refusal));
            }
            (Recipient::Engine(call), taken) => self.answer(Some(call), taken.map(Reply::Block)),
        }
    }

    /// Handles the outcome of proposing a network to the cluster, and responds to the caller.
    pub(crate) fn defined(&mut self, draft: Draft, outcome: Outcome, asked: bool, now: Instant) {
        let fate = ReturnReason::of_refused(asked);
        let answer = match outcome {
            Outcome::Defined(definition) => Ok(Reply::Network(Box::new(definition))),
            Outcome::Joined(definition) => {
                self.return_blocks(draft.blocks, fate, now);
                Ok(Reply::Network(Box::new(definition)))
            }
            Outcome::Refused(error) => {
                self.return_blocks(draft.blocks, fate, now);
                Err(Refusal::Proposal(error))
            }
            Outcome::Deleted(_) | Outcome::Forgotten(_) | Outcome::Rotated(_) => {
                Err(Refusal::NoNetwork(draft.definition.id))
            }
        };
        self.answer(Some(draft.call), answer);
    }

    fn return_blocks(&mut self, blocks: Vec<Block>, fate: ReturnReason, now: Instant) {
        for block in blocks {
            self.ipam.return_block(block, fate, now);
        }
    }
}

/// The first host address of a pool, which is its network address plus one.
pub fn first_host(pool: IpNetwork) -> IpAddr {
    match pool.network() {
        IpAddr::V4(first) => IpAddr::V4(u32::from(first).saturating_add(1).into()),
        IpAddr::V6(first) => IpAddr::V6(u128::from(first).saturating_add(1).into()),
    }
}
