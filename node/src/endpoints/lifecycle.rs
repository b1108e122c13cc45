//! How far an endpoint is, where it is to go, and why it may not.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_api::control::{ControlError, SandboxId};
use weft_api::{Definition, EndpointId, Mac, NetworkId, NodeId};
use weft_ipam::{Block, BlockWant};
use weft_networkdb::{ClaimError, TableError};

use super::{Container, Endpoint, EngineEndpoint, PlacedBy, Sandbox, Wanted};

/// How far an endpoint is. Each stage has all that the one before it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Nothing of it is there: it begins, or has ended.
    Gone,
    /// It has a name in a network that is in use here.
    Named,
    /// It has its addresses.
    Addressed,
    /// Its driver knows it.
    Made,
    /// It is in its sandbox, and the other nodes know where.
    Joined,
}

/// Names a call; its answer names it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Call(pub u64);

/// An endpoint to be made.
#[derive(Debug, Clone, PartialEq)]
pub struct Make {
    /// Its id, never used before. Where addresses were booked for it, it gets theirs.
    pub id: EndpointId,
    /// Its network.
    pub network: NetworkId,
    /// Its name; none takes one of its container's or of its id.
    pub name: Option<String>,
    /// Its addresses.
    pub addresses: Wanted,
    /// Its MAC; none derives it from an address.
    pub mac: Option<Mac>,
    /// Driver options.
    pub options: BTreeMap<String, String>,
    /// The engine that makes it.
    pub engine: Option<EngineEndpoint>,
    /// The CNI container it is for.
    pub container: Option<Container>,
    /// Where it is joined at once; then nothing stays of it when that fails.
    pub place: Option<Box<Place>>,
}

/// Where an endpoint is to be joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// Path of the namespace.
    pub key: String,
    /// Name of the interface.
    pub ifname: String,
    /// Whether that name was asked for.
    pub is_named: bool,
    /// Whether the endpoint may carry the sandbox's default routes.
    pub default_route: bool,
    /// The interfaces that are there, by name and MAC.
    pub there: Vec<(String, Option<Mac>)>,
    /// The sandbox's id, where no other endpoint is in it.
    pub id: String,
    /// The run of the host's kernel.
    pub boot: Option<String>,
    /// Who puts the interface there.
    pub placed_by: PlacedBy,
}

/// What is asked of an endpoint. They are carried out one by one, in their order.
#[derive(Debug, Clone, PartialEq)]
pub enum Order {
    /// To be made. Of one that its engine made before it is said how that is.
    Make(Box<Make>),
    /// To be in a sandbox. An engine may name another one than it is in.
    Join(Box<Place>),
    /// To be in no sandbox.
    Leave(Leave),
    /// To end.
    End(End),
    /// To be taken up as an earlier start left it; its sandbox may be lost.
    Resume {
        /// Its sandbox is gone, or another's.
        lost: bool,
    },
    /// To have ports of this host lead to it.
    Publish(Value),
    /// To have none.
    Unpublish,
    /// To be called so by its engine.
    Rename(Vec<String>),
    /// To get connections of these virtual addresses, and of no others, while it is where it is.
    Serve(Vec<IpAddr>),
}

/// Which sandbox is to be left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leave {
    /// Whichever it is in, if any.
    Any,
    /// The one it is in; refused where it is in none, or in another than this.
    Its(Option<SandboxId>),
    /// Whichever it is in, whose interface is not there any more: it is stale then.
    Lost,
    /// The one at this path, which its driver has found gone and has left.
    Vanished(String),
}

/// Which endpoint ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// One in no sandbox; refused while it is in one.
    Apart,
    /// Whether it is in a sandbox or not.
    Always,
    /// One in no sandbox; one that is in one stays as it is.
    Forgotten,
}

/// Why something is refused. Then nothing has changed, or all was undone.
#[derive(Debug, Clone, PartialEq)]
pub enum Refusal {
    /// This node leaves its cluster.
    Leaving,
    /// The network is deleted, or was never known here.
    NoNetwork(NetworkId),
    /// The network lost its name or pool to another one.
    Frozen(NetworkId),
    /// The network has no such subnet.
    NoSubnet(NetworkId, IpNetwork),
    /// The endpoint does not exist any more.
    NoEndpoint(EndpointId),
    /// An endpoint of the network has the name: of this node, or of another one.
    NameTaken(NetworkId, String, Option<NodeId>),
    /// An address cannot be had.
    Address {
        /// Of which network.
        network: NetworkId,
        /// The one that was asked for.
        asked: Option<IpAddr>,
        /// Why.
        error: weft_ipam::Error,
    },
    /// Another endpoint has an address that a Swarm's leader gave.
    Borrowed {
        /// Of which network.
        network: NetworkId,
        /// The address.
        address: IpAddr,
        /// The node that has it.
        holder: String,
    },
    /// Another endpoint of the segment has the MAC.
    Mac {
        /// Of which network.
        network: NetworkId,
        /// The MAC.
        mac: Mac,
        /// Who has it.
        holder: String,
    },
    /// It is in a sandbox: its name, and the sandbox's path.
    Joined(String, String),
    /// It is in no sandbox: its name.
    NotJoined(String),
    /// It is in another sandbox: its name, and the sandbox that was asked for.
    Elsewhere(String, SandboxId),
    /// An engine made it with other addresses: the engine's id.
    Differs(String),
    /// The network has endpoints here: how many.
    InUse(NetworkId, usize),
    /// No block could be had for a network.
    Block(BlockWant, weft_ipam::Error),
    /// The cluster refused a network.
    Claim(ClaimError),
    /// The cluster's tables took no part of it.
    Table(TableError),
    /// The driver refused it, or could not do it.
    Driver(ControlError),
}

/// What is said to a call.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// An endpoint, as it is.
    Endpoint(Box<Endpoint>),
    /// A network in force.
    Network(Box<Definition>),
    /// An address.
    Address(IpNetwork),
    /// A block that is reserved.
    Block(Block),
    /// What of an earlier start was not taken up as it was, and why: networks of engines, and
    /// endpoints.
    Resumed(Vec<(NetworkId, Option<EndpointId>, Refusal)>),
    /// That it is done.
    Done,
}

/// What is said to a call, or why it is refused.
pub type Answer = Result<Reply, Refusal>;

/// An endpoint and how far it is.
#[derive(Debug)]
pub(crate) struct Life {
    pub(crate) endpoint: Endpoint,
    pub(crate) stage: Stage,
    /// Its record is on disk: it is there for everybody, and outlives the agent.
    pub(crate) is_kept: bool,
    /// A plugin has something of it.
    pub(crate) is_at_plugin: bool,
    pub(crate) doing: Option<Doing>,
    /// What follows.
    pub(crate) next: VecDeque<(Order, Option<Call>)>,
}

/// What is under way with an endpoint.
#[derive(Debug)]
pub(crate) struct Doing {
    pub(crate) call: Option<Call>,
    pub(crate) goal: Stage,
    /// Where it turns to when a step fails, unless it is not even there.
    pub(crate) retreat: Stage,
    /// Why it turned.
    pub(crate) refusal: Option<Refusal>,
    pub(crate) wait: Wait,
    /// Until when something that is in the way may go.
    pub(crate) patience: Option<Instant>,
    pub(crate) make: Option<Box<Make>>,
    pub(crate) entry: Option<Entry>,
    pub(crate) taken: super::Taken,
}

/// What the next step waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    Nothing,
    /// Its network, or an address.
    Told,
    /// Its driver.
    Driver(Step),
    /// To look again.
    Until(Instant),
}

/// What a driver does for an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Allocate,
    Make,
    End,
    Join,
    Leave,
    Publish,
    Unpublish,
}

/// Into which sandbox an endpoint goes.
#[derive(Debug)]
pub(crate) enum Entry {
    New(Box<Place>),
    Again(Box<Sandbox>),
}

impl Life {
    pub(crate) const fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            stage: Stage::Gone,
            is_kept: false,
            is_at_plugin: false,
            doing: None,
            next: VecDeque::new(),
        }
    }
}

impl Doing {
    pub(crate) const fn to(goal: Stage, retreat: Stage, call: Option<Call>) -> Self {
        Self {
            call,
            goal,
            retreat,
            refusal: None,
            wait: Wait::Nothing,
            patience: None,
            make: None,
            entry: None,
            taken: super::Taken::First,
        }
    }

    pub(crate) fn waits(&self, now: Instant) -> bool {
        match self.wait {
            Wait::Nothing => false,
            Wait::Told | Wait::Driver(_) => true,
            Wait::Until(at) => at > now,
        }
    }
}
