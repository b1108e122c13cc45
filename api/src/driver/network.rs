//! The output of a driver's `create_network`.

use std::collections::BTreeMap;

use crate::driver::{IpamData, ObjectType, Scope};
use crate::error::Error;

/// Collects a driver's table registrations and IPAM changes.
pub trait NetworkInfo: Send {
    /// Subscribes to the events of `table`, whose entries describe objects of type `object`.
    ///
    /// # Errors
    /// Invalid parameter if `table` is empty; forbidden if it is already registered for another
    /// object type.
    fn table_event_register(&mut self, table: &str, object: ObjectType) -> Result<(), Error>;

    /// Replaces the network's IPv4 configuration with the one that the driver or its backend chose.
    fn update_ipam_config(&mut self, ipv4_data: &[IpamData]);
}

/// Records the output of a driver's `create_network`.
///
/// A local-scope (single-host) driver's subscriptions to tables are ignored, because its networks
/// have no replicated tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkRegistration {
    scope: Scope,
    tables: BTreeMap<String, ObjectType>,
    ipv4_data: Option<Vec<IpamData>>,
}

impl NetworkRegistration {
    /// Creates an empty `NetworkRegistration` for a driver whose data scope is `scope`.
    pub const fn new(scope: Scope) -> Self {
        Self { scope, tables: BTreeMap::new(), ipv4_data: None }
    }

    /// Returns the tables that the driver subscribed to.
    pub const fn tables(&self) -> &BTreeMap<String, ObjectType> {
        &self.tables
    }

    /// Returns the IPv4 configuration that the driver chose, if any.
    pub fn ipv4_data(&self) -> Option<&[IpamData]> {
        self.ipv4_data.as_deref()
    }
}

impl NetworkInfo for NetworkRegistration {
    fn table_event_register(&mut self, table: &str, object: ObjectType) -> Result<(), Error> {
        if table.is_empty() {
            return Err(Error::invalid_parameter("cannot register a table with an empty name"));
        }
        if self.scope == Scope::Local {
            return Ok(());
        }
        let registered = *self.tables.entry(table.to_owned()).or_insert(object);
        if registered != object {
            return Err(Error::forbidden(format!(
                "table {table} is registered for another object type"
            )));
        }
        Ok(())
    }

    fn update_ipam_config(&mut self, ipv4_data: &[IpamData]) {
        self.ipv4_data = Some(ipv4_data.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registrations_of_a_global_driver_are_recorded() {
        let mut info = NetworkRegistration::new(Scope::Global);
        info.table_event_register("peers", ObjectType::Endpoint).unwrap();
        info.table_event_register("peers", ObjectType::Endpoint).unwrap();
        assert!(info.table_event_register("peers", ObjectType::Opaque).is_err());
        assert!(info.table_event_register("", ObjectType::Opaque).is_err());
        assert_eq!(info.tables().get("peers"), Some(&ObjectType::Endpoint));
    }

    #[test]
    fn registrations_of_a_local_driver_are_ignored() {
        let mut info = NetworkRegistration::new(Scope::Local);
        info.table_event_register("peers", ObjectType::Endpoint).unwrap();
        assert!(info.tables().is_empty());
    }

    #[test]
    fn the_driver_may_choose_the_addresses() {
        let mut info = NetworkRegistration::new(Scope::Local);
        assert_eq!(info.ipv4_data(), None);
        info.update_ipam_config(&[]);
        assert_eq!(info.ipv4_data(), Some(&[][..]));
    }
}
