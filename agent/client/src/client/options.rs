//! Options of calls that the client and the control API share.

/// How much detail a network resource includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// The network and the endpoints of this node.
    Plain,
    /// Like `Plain`, plus the network's nodes and its endpoints on all hosts.
    Verbose,
}

/// How to handle the deletion of a network that still exists in this host's Docker Engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldByEngine {
    /// Refuse the deletion. The network must first be removed from the Docker Engine.
    Refuse,
    /// Drop Weft's record that the engine uses the network, because the engine has lost track of
    /// the network.
    Forget,
}
