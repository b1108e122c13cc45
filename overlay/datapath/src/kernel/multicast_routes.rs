//! The routes that select a container's interface for multicast and broadcast, if the program
//! selects none (ADR 97).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteProtocol};
use nix::errno::Errno;
use weft_planner::op::Route;

use super::connection::Connection;
use super::error::{NetlinkError, Tolerate};
use super::route::{self, Destination, Entry, LOCAL, MAIN, Onlink};

/// Above the default metric, so that a container can add an IPv4 route that takes precedence. Below
/// the metric 256 of the kernel's IPv6 multicast routes.
const METRIC: u32 = 255;
/// The errors for a link that the engine is still configuring, or has removed.
const NOT_READY: [Errno; 3] = [Errno::ENETDOWN, Errno::ENODEV, Errno::EACCES];

/// The links that send multicast and broadcast. `None` leaves the choice to the other routes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Links {
    /// The link's index for IPv4.
    pub ipv4: Option<u32>,
    /// The link's index for IPv6.
    pub ipv6: Option<u32>,
}

/// A container's routes.
#[derive(Debug)]
pub struct Routes(Vec<Destination>);

fn prefix(address: impl Into<IpAddr>, length: u8) -> IpNetwork {
    IpNetwork::new(address.into(), length).expect("a valid length")
}

/// Lists the routes that an engine adds for Weft if the namespace does not exist during the join.
/// The engine gives them no metric, so their unusual prefixes tell them from a container's own.
pub fn initial_prefixes() -> [IpNetwork; 3] {
    [prefix([224, 0, 0, 0], 5), prefix([232, 0, 0, 0], 5), prefix([255, 255, 255, 254], 31)]
}

fn entry(to: IpNetwork, link: u32, table: u32) -> Entry {
    Entry { route: Route { to, via: None }, link, table, onlink: Onlink::No }
}

impl Routes {
    /// Reads the routes of a namespace.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn read(connection: &mut Connection) -> Result<Self, NetlinkError> {
        route::of_others(connection).await.map(Self)
    }

    /// Returns the next hop of the IPv4 default route, or else of the IPv6 one. The outer `None`
    /// means that there is no default route.
    pub fn gateway(&self) -> Option<Option<IpAddr>> {
        let defaults = self.0.iter().filter(|route| route.is_default());
        defaults.min_by_key(|route| (route.to.is_ipv6(), route.metric)).map(|route| route.via)
    }

    /// Makes `links` send multicast and broadcast, and removes the [`initial_prefixes`].
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn select(
        &self,
        connection: &mut Connection,
        links: Links,
    ) -> Result<(), NetlinkError> {
        for (to, table, wanted) in [
            (prefix([224, 0, 0, 0], 4), MAIN, links.ipv4),
            (prefix(Ipv4Addr::BROADCAST, 32), MAIN, links.ipv4),
            (prefix(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8), LOCAL, links.ipv6),
        ] {
            let present = self.link_of(to, table, METRIC);
            let Some(link) = wanted.or(present).filter(|_| present != wanted) else { continue };
            let mut message = route::message(&entry(to, link, table));
            message.attributes.push(RouteAttribute::Priority(METRIC));
            let request = match wanted {
                Some(_) => (RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE),
                None => (RouteNetlinkMessage::DelRoute(message), 0),
            };
            match connection.change(|| format!("change the route to {to}"), request).await {
                Err(error) if NOT_READY.iter().any(|errno| error.is(*errno)) => return Ok(()),
                changed => changed.tolerate(&[Errno::ESRCH])?,
            }
        }
        for to in initial_prefixes() {
            let Some(link) = self.link_of(to, MAIN, 0) else { continue };
            let mut message = route::message(&entry(to, link, MAIN));
            // The engine's routes have another protocol than Weft's.
            message.header.protocol = RouteProtocol::Boot;
            let request = (RouteNetlinkMessage::DelRoute(message), 0);
            let removed = connection.change(|| format!("remove the route to {to}"), request).await;
            removed.tolerate(&[Errno::ESRCH, Errno::ENODEV])?;
        }
        Ok(())
    }

    fn link_of(&self, to: IpNetwork, table: u32, metric: u32) -> Option<u32> {
        self.0.iter().find(|it| (it.to, it.table, it.metric) == (to, table, metric))?.link
    }
}
