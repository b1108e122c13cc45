//! Host properties that provide the configuration's defaults.

use std::net::IpAddr;
use std::path::PathBuf;
use std::{fs, io};

use ipnetwork::IpNetwork;
use nix::sys::socket::SockaddrStorage;

use crate::config::{ConfigError, choose_advertise, choose_on_interface};

/// The source of host-dependent defaults.
pub trait Host {
    /// Returns the host's name.
    ///
    /// # Errors
    /// [`ConfigError::Host`] if the hostname cannot be read.
    fn name(&self) -> Result<String, ConfigError>;

    /// Returns the address of the default route's interface.
    ///
    /// # Errors
    /// [`ConfigError::NoAdvertise`] if there is no candidate, or more than one.
    fn default_address(&self) -> Result<IpAddr, ConfigError>;

    /// Returns the address of the interface that a setting names.
    fn interface_address(&self, interface: &str) -> Result<IpAddr, ConfigError> {
        Ok(choose_on_interface(interface, &SystemHost::addresses()?, None)?)
    }

    /// Returns the base directory for relative paths.
    fn current_dir(&self) -> PathBuf;
}

/// The real host, seen from this process's network namespace.
#[derive(Debug, Clone, Copy)]
pub struct SystemHost;

impl SystemHost {
    /// Returns whether the address is known to be on no interface.
    pub fn lacks_address(address: IpAddr) -> bool {
        Self::addresses().is_ok_and(|all| all.iter().all(|(_, own)| *own != address))
    }

    /// Returns the host's addresses, each with the name of its interface.
    pub fn addresses() -> Result<Vec<(String, IpAddr)>, ConfigError> {
        Ok(interfaces()?.into_iter().map(|(name, subnet)| (name, subnet.ip())).collect())
    }

    /// Returns the host's addresses with their prefix lengths.
    pub fn subnets() -> Result<Vec<IpNetwork>, ConfigError> {
        Ok(interfaces()?.into_iter().map(|(_, subnet)| subnet).collect())
    }
}

fn interfaces() -> Result<Vec<(String, IpNetwork)>, ConfigError> {
    let failed = |source| ConfigError::Host { what: "the host's addresses", source };
    let ip = |storage: SockaddrStorage| {
        let v4 = storage.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| storage.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    };
    let all = nix::ifaddrs::getifaddrs().map_err(|errno| failed(errno.into()))?;
    let subnets = all.filter_map(|interface| {
        let (address, mask) = (ip(interface.address?)?, interface.netmask.and_then(ip));
        let subnet = mask.and_then(|mask| IpNetwork::with_netmask(address, mask).ok());
        Some((interface.interface_name, subnet.unwrap_or_else(|| address.into())))
    });
    Ok(subnets.collect())
}

impl Host for SystemHost {
    fn name(&self) -> Result<String, ConfigError> {
        let failed = |source| ConfigError::Host { what: "the host's name", source };
        let name = fs::read_to_string("/proc/sys/kernel/hostname").map_err(failed)?;
        Ok(name.trim_end().to_owned())
    }

    fn default_address(&self) -> Result<IpAddr, ConfigError> {
        // If the kernel lacks an IP family, the file is missing and there are no such routes.
        let read = |file| match fs::read_to_string(format!("/proc/thread-self/net/{file}")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            read => read.map_err(|source| ConfigError::Host { what: "the host's routes", source }),
        };
        let (routes4, routes6) = (read("route")?, read("ipv6_route")?);
        Ok(choose_advertise(&routes4, &routes6, &Self::addresses()?)?)
    }

    fn current_dir(&self) -> PathBuf {
        std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/"))
    }
}
