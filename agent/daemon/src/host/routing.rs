//! Keeps Weft's subnets from breaking a host's connectivity. New networks must not overlap members'
//! on-link subnets, and the addresses of peers and name servers are exempt from Weft's routes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::OptionFuture;
use ipnetwork::IpNetwork;
use weft_agent_client::docker_names::is_engine_local;
use weft_agent_diagnostics::doctor::overlap;
use weft_agent_dns::name_servers;
use weft_api::Definition;
use weft_api::control::{AgentError, NetworkCreate, NetworkOverlap};
use weft_collections::SharedSort;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::egress::unreachable;
use weft_datapath::routing::{blocking_routes, exempt_addresses};
use weft_datapath::watch::Changes;
use weft_node::State;
use weft_node::host_routes::{self, HostRoute, Reach};

use crate::control::{Answer, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::host::host_routes::try_read;

/// Delay that batches route changes before they are published.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// Interval for reinstalling the host routes in `Exceptions`. The name servers change without a
/// notification.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The extra routes to install on the host: `throw` routes that exempt addresses from Weft's
/// routes, and `unreachable` routes for the subnets of encrypted networks.
#[derive(Debug, Default, PartialEq, Eq)]
struct Exceptions {
    /// The addresses of members and name servers that lie within a subnet that Weft routes on this
    /// host. Traffic to these addresses must bypass Weft's routes.
    exempt: BTreeSet<IpAddr>,
    /// Subnets of all encrypted networks, in use here or not.
    encrypted: BTreeSet<IpNetwork>,
}

/// Publishes this host's routes, and keeps Weft's subnets from overriding them.
#[derive(Debug)]
pub(crate) struct HostRouting {
    pub(crate) core: CoreHandle,
    pub(crate) definitions: Arc<Definitions>,
    /// The last read of the routes failed, so the published routes may be outdated.
    pub(crate) is_outdated: AtomicBool,
}

impl HostRouting {
    /// Refuses a new network whose subnets overlap a member's on-link subnets. Existing networks
    /// are not checked.
    pub(crate) async fn check_subnet_overlap(&self, request: &NetworkCreate) -> Answer<()> {
        // A third-party driver may use the host's LAN on purpose.
        if request.subnets.is_empty() || !Definition::is_built_in(&request.driver) {
            return Ok(());
        }
        let name = request.name.clone();
        let (exists, routes) = self
            .core
            .read(move |state| {
                (state.definition_by_name(&name).is_some(), host_routes::of_members(state))
            })
            .await?;
        if exists {
            return Ok(());
        }
        let pools = request.subnets.iter().map(|subnet| subnet.pool);
        match overlaps(pools, &routes).into_iter().find(|overlap| overlap.on_link) {
            None => Ok(()),
            Some(NetworkOverlap { subnet, member, route, .. }) => {
                Err(AgentError::forbidden(format!(
                    "subnet `{subnet}` overlaps `{route}`, which is an on-link subnet or a name \
                     server of `{member}`"
                ))
                .with_hint(force_hint(&request.name)))
            }
        }
    }

    /// Lists the overlaps between members' host routes and a network's subnets.
    pub(crate) async fn overlaps_of(&self, network: &NetworkRef) -> Answer<Vec<NetworkOverlap>> {
        let definition = self.definitions.resolve(network).await?;
        let routes = self.core.read(host_routes::of_members).await?;
        Ok(overlaps(definition.subnets.iter().map(|subnet| subnet.pool), &routes))
    }

    /// Returns the `throw` and `unreachable` routes that this host needs, or none outside a
    /// cluster. Returns an error while the agent stops, because an empty result would make the
    /// caller remove the installed routes.
    async fn routing_exceptions(&self) -> Answer<Exceptions> {
        let read = self.core.read_snapshot(|snapshot| {
            let state = snapshot.state()?;
            let used = subnets(state, |network| state.endpoints().in_use(network.id));
            Some((used, subnets(state, Definition::is_encrypted), members(state)))
        });
        let (used, encrypted, members) = read.await?.unwrap_or_default();
        if used.is_empty() && encrypted.is_empty() {
            return Ok(Exceptions::default());
        }
        let is_taken = |ip: &IpAddr| used.union(&encrypted).any(|subnet| subnet.contains(*ip));
        let exempt = members.into_iter().chain(name_servers::read()).filter(is_taken).collect();
        Ok(Exceptions { exempt, encrypted })
    }

    /// Watches the host's routes, publishes them to the cluster, and maintains the
    /// routing exceptions.
    pub(crate) async fn maintain(self: Arc<Self>) {
        let mut changes = None;
        // The first pass also removes the routing exceptions that were installed before the agent
        // restarted.
        let mut is_clean = false;
        let mut changed = true;
        loop {
            if changes.is_none() {
                changes = Changes::listen()
                    .inspect_err(|error| tracing::warn!(%error, "cannot watch for route changes"))
                    .ok();
                changed = true;
            }
            // Install the routing exceptions before anything else, because the route to a new Weft
            // subnet could otherwise cut this host off from a peer or name server in that subnet.
            // Install them on every pass, because another program may have flushed them.
            let defined = self.definitions.changed();
            if let Ok(exceptions) = self.routing_exceptions().await {
                let is_empty = exceptions == Exceptions::default();
                if !(is_empty && is_clean) {
                    let applied = apply(&exceptions).await.inspect_err(|error| {
                        tracing::warn!(%error, "cannot set `throw` and `unreachable` routes");
                    });
                    is_clean = is_empty && applied.is_ok();
                }
            }
            if changed || self.is_outdated.load(Ordering::Relaxed) {
                bypass_blocking_routes().await;
                tokio::time::sleep(DEBOUNCE).await;
                if self.core.is_member().await {
                    self.publish().await;
                }
            }
            changed = tokio::select! {
                Some(()) = OptionFuture::from(changes.as_mut().map(Changes::next)) => true,
                () = defined => false,
                () = tokio::time::sleep(POLL_INTERVAL) => false,
            };
        }
    }

    /// Publishes this host's routes and name servers, so that default pools avoid them.
    pub(crate) async fn publish(&self) {
        let routes = try_read().await;
        self.is_outdated.store(routes.is_err(), Ordering::Relaxed);
        let Ok(routes) = routes else { return };
        let published = self.core.write(move |state| host_routes::publish(state, &routes)).await;
        if let Ok(Err(error)) = published {
            tracing::warn!(%error, "cannot publish host routes");
        }
    }
}

async fn apply(exceptions: &Exceptions) -> Result<(), NetlinkError> {
    let mut connection = Connection::open(&Namespace::current()?).await?;
    exempt_addresses::set(&mut connection, &exceptions.exempt).await?;
    unreachable::set(&mut connection, &exceptions.encrypted, &exceptions.exempt).await
}

fn subnets(state: &State, of: impl Fn(&Definition) -> bool) -> BTreeSet<IpNetwork> {
    let networks = state.definitions().filter(|network| of(network));
    networks.flat_map(|network| &network.subnets).map(|subnet| subnet.pool).collect()
}

/// Keeps Weft's subnets reachable if a `blackhole`, `unreachable` or `prohibit` route of the host
/// covers them.
async fn bypass_blocking_routes() {
    let opened = async {
        let mut connection = Connection::open(&Namespace::current()?).await?;
        blocking_routes::open(&mut connection).await
    };
    if let Err(error) = opened.await {
        tracing::warn!(%error, "cannot override the host's blocking routes; the host may not \
             reach containers");
    }
}

/// Builds the hint for creating the network despite the overlap. The hint has no complete command,
/// because a user who pasted it would lose options such as `--encrypted`.
fn force_hint(name: &str) -> String {
    // A name derived from Docker's network id changes with each `docker network create`.
    let then = if is_engine_local(name) {
        ", then repeat this command with `-o network=NAME`"
    } else {
        ""
    };
    format!(
        "choose another subnet, or create the network anyway: run `weft network create` with \
         --force and with all other options that the network needs{then}"
    )
}

/// Returns the addresses of the members, except those that left or were removed with `weft forget`.
fn members(state: &State) -> Vec<IpAddr> {
    let members = state.members().filter(|member| !member.state.is_gone());
    members.map(|member| member.addr.ip()).collect()
}

/// Returns each member's first route that overlaps each pool. On-link routes take precedence.
fn overlaps(pools: impl Iterator<Item = IpNetwork>, routes: &[HostRoute]) -> Vec<NetworkOverlap> {
    let mut found: Vec<NetworkOverlap> = Vec::new();
    for subnet in pools {
        let mut meeting: Vec<&HostRoute> =
            routes.iter().filter(|route| overlap(route.to, subnet)).collect();
        meeting.shared_sort_by(|a, b| (&a.member, a.reach).cmp(&(&b.member, b.reach)));
        meeting.dedup_by(|later, first| later.member == first.member);
        found.extend(meeting.into_iter().map(|route| NetworkOverlap {
            subnet,
            member: route.member.clone(),
            route: route.to,
            on_link: route.reach == Reach::OnLink,
        }));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(member: &str, to: &str, reach: Reach) -> HostRoute {
        HostRoute { member: member.to_owned(), to: to.parse().unwrap(), reach }
    }

    #[test]
    fn each_member_is_listed_once_preferring_on_link_routes() {
        let routes = [
            route("node-a", "10.0.0.0/8", Reach::Routed),
            route("node-a", "10.98.0.0/24", Reach::OnLink),
            route("node-b", "10.0.0.0/8", Reach::Routed),
            route("node-c", "192.0.2.0/24", Reach::OnLink),
        ];
        let found = overlaps(["10.96.0.0/12".parse().unwrap()].into_iter(), &routes);
        let found: Vec<_> =
            found.iter().map(|o| (o.member.as_str(), o.route.to_string(), o.on_link)).collect();
        let expected = [
            ("node-a", "10.98.0.0/24".to_owned(), true),
            ("node-b", "10.0.0.0/8".to_owned(), false),
        ];
        assert_eq!(found, expected);
    }
}
