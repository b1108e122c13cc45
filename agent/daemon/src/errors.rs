//! Converts the errors of drivers, tables and the core into errors of the control API.

use weft_api::Kind;
use weft_api::control::{ControlError, ErrorKind};
use weft_api::driver::DriverError;
use weft_api::ipam::IpamError;

pub(crate) fn stopping() -> ControlError {
    ControlError::unavailable("the agent is stopping")
}

pub(crate) fn no_cluster() -> ControlError {
    ControlError::unavailable("this node is in no cluster")
        .with_hint("`weft init` makes one, `weft join ADDR` joins one")
}

pub(crate) fn driver_error(error: DriverError) -> ControlError {
    ControlError::new(kind_of(error.kind()), error.to_string())
}

pub(crate) fn ipam_error(error: IpamError) -> ControlError {
    let hint = match &error {
        IpamError::NoAvailableIps => Some("detach endpoints, or use a network with a larger pool"),
        IpamError::IpAlreadyAllocated => Some("`weft endpoint ls` on each node shows who has it"),
        IpamError::IpOutOfRange => Some("take an address inside the network's subnet"),
        IpamError::PoolOverlap => Some("`weft network ls` shows the pools in use"),
        IpamError::InvalidAddressSpace
        | IpamError::InvalidPool
        | IpamError::InvalidSubPool
        | IpamError::NoIpReturned
        | IpamError::BadPool
        | IpamError::NoMoreSubnets
        | IpamError::Other(_) => None,
    };
    let control = ControlError::new(kind_of(error.kind()), error.to_string());
    ControlError { hint: hint.map(str::to_owned), ..control }
}

pub(crate) const fn kind_of(kind: Kind) -> ErrorKind {
    match kind {
        Kind::Forbidden => ErrorKind::Forbidden,
        Kind::NotFound => ErrorKind::NotFound,
        Kind::NotImplemented => ErrorKind::NotImplemented,
        Kind::InvalidParameter => ErrorKind::InvalidParameter,
        Kind::Unavailable => ErrorKind::Unavailable,
        Kind::Internal => ErrorKind::Internal,
    }
}

pub(crate) fn table_error(error: weft_networkdb::TableError) -> ControlError {
    use weft_networkdb::TableError as T;
    let kind = match &error {
        T::NotAttached(_) | T::NotOwner { .. } | T::RolledBack(_) | T::Deleted(_) => {
            ErrorKind::Forbidden
        }
        T::Exists { .. } => ErrorKind::Conflict,
        T::Absent { .. } => ErrorKind::NotFound,
        T::TooLarge { .. } | T::Reserved(_) => ErrorKind::InvalidParameter,
    };
    let hint = match &error {
        T::NotAttached(_) => "attach an endpoint or create an entry here first",
        T::NotOwner { .. } => {
            "delete it on the node that owns it; `weft table get --json` names it"
        }
        T::RolledBack(_) => "the node joins again by itself as a new one; try again then",
        T::Deleted(_) => "`weft network ls` shows the networks there are",
        T::Exists { .. } => "`weft table update` rewrites it",
        T::Absent { .. } => {
            "`weft table ls` shows the keys there are; `weft table create` makes one"
        }
        T::TooLarge { .. } => "keep large values elsewhere, and their place in the table",
        T::Reserved(_) => "write to a table of another name",
    };
    ControlError::new(kind, error.to_string()).with_hint(hint)
}
