//! Options of calls that the client and the control API share.

/// How much a network's resource is to tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// The network and the endpoints of this node.
    Plain,
    /// The nodes and peers of the whole cluster as well.
    Verbose,
}

/// What becomes of a network's deletion when the Docker Engine of this host has the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldByEngine {
    /// It is refused: the engine deletes its network first.
    Refuse,
    /// The engine's part ends, as if it had: it forgot the network.
    Forget,
}
