//! Hosts keep what they reach without Weft: new networks are clear of what is on members' own
//! links, and the host's routing spares what only its default route leads to.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio_util::sync::CancellationToken;
use weft_agent_client::docker_names::is_engine_local;
use weft_agent_diagnostics::doctor::overlap;
use weft_agent_dns::name_servers;
use weft_api::Definition;
use weft_api::control::{ControlError, NetworkCreate, NetworkOverlap};
use weft_node::Node;
use weft_overlay::netlink::egress::unreachable;
use weft_overlay::netlink::watch::Changes;
use weft_overlay::netlink::{
    Connection, Namespace, NetlinkError, blocking_routes, exempt_addresses,
};

use super::Controller;
use crate::control::{Answer, NetworkRef};
use crate::host_routes::{self, HostRoute, Reach};

/// Changes that come together are told together.
const SETTLE: Duration = Duration::from_secs(1);
/// How often it is looked which single addresses the host needs.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// What the host's routing has to treat specially.
#[derive(Debug, Default, PartialEq, Eq)]
struct Exceptions {
    /// Addresses of members and name servers within a subnet that Weft routes here.
    spared: BTreeSet<IpAddr>,
    /// Subnets of all encrypted networks, in use here or not.
    encrypted: BTreeSet<IpNetwork>,
}

impl Controller {
    /// Refuses subnets of a new network that would stand in place of what a member has on its own
    /// links. A network that exists is joined as it is.
    pub(super) async fn check_clearance(&self, request: &NetworkCreate) -> Answer<()> {
        // Another driver's network may be meant to be a host's LAN.
        if request.subnets.is_empty() || !Definition::is_built_in(&request.driver) {
            return Ok(());
        }
        let name = request.name.clone();
        let (exists, routes) = self
            .node(move |node, _| {
                (node.db().definition_by_name(&name).is_some(), host_routes::of_members(node))
            })
            .await?;
        if exists {
            return Ok(());
        }
        let pools = request.subnets.iter().map(|subnet| subnet.pool);
        match overlaps(pools, &routes).into_iter().find(|overlap| overlap.on_link) {
            None => Ok(()),
            Some(NetworkOverlap { subnet, member, route, .. }) => {
                Err(ControlError::forbidden(format!(
                    "subnet `{subnet}` overlaps `{route}`, which `{member}` has on a link of its \
                     own or as a name server"
                ))
                .with_hint(forcing(subnet, &request.name)))
            }
        }
    }

    /// Lists where routes of hosts and subnets of a network meet.
    pub(crate) async fn overlaps_of(&self, network: &NetworkRef) -> Answer<Vec<NetworkOverlap>> {
        let definition = self.definition(network).await?;
        let routes = self.node(|node, _| host_routes::of_members(node)).await?;
        Ok(overlaps(definition.subnets.iter().map(|subnet| subnet.pool), &routes))
    }

    /// There are none outside a cluster. Fails while the agent stops, so that the routes stay.
    async fn routing_exceptions(&self) -> Answer<Exceptions> {
        let read = self.core(|core, _| {
            let node = &*core.node_mut()?;
            let used = subnets(node, |network| node.endpoints().in_use(network.id));
            Some((used, subnets(node, Definition::is_encrypted), members(node)))
        });
        let (used, encrypted, members) = read.await?.unwrap_or_default();
        if used.is_empty() && encrypted.is_empty() {
            return Ok(Exceptions::default());
        }
        let is_taken = |ip: &IpAddr| used.union(&encrypted).any(|subnet| subnet.contains(*ip));
        let spared = members.into_iter().chain(name_servers::read()).filter(is_taken).collect();
        Ok(Exceptions { spared, encrypted })
    }

    /// Follows what this host reaches without Weft, until `stop`: tells the cluster, and spares
    /// what pools would take.
    pub(crate) async fn follow_host_routes(&self, stop: CancellationToken) {
        let mut changes = Changes::listen()
            .inspect_err(|error| tracing::warn!(%error, "changes of routes are not followed"))
            .ok();
        // Whatever an earlier agent spared is looked through first.
        let mut is_clean = false;
        let mut changed = true;
        loop {
            // First what would cut this host off: a change may be a pool that was routed just now.
            // Somebody may have flushed routes, so what is to be there is set each time.
            let defined = self.defined.notified();
            if let Ok(exceptions) = self.routing_exceptions().await {
                let is_empty = exceptions == Exceptions::default();
                if !(is_empty && is_clean) {
                    let applied = apply(&exceptions).await.inspect_err(|error| {
                        tracing::warn!(%error, "throw and unreachable routes were not set");
                    });
                    is_clean = is_empty && applied.is_ok();
                }
            }
            if changed {
                open_barred().await;
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(SETTLE) => {}
                }
                if self.is_member().await {
                    self.publish_host_routes().await;
                }
            }
            let change = async {
                match &mut changes {
                    Some(changes) => changes.next().await,
                    None => std::future::pending().await,
                }
            };
            changed = tokio::select! {
                () = stop.cancelled() => return,
                () = change => true,
                () = defined => false,
                () = tokio::time::sleep(LOOK_EVERY) => false,
            };
        }
    }
}

async fn apply(exceptions: &Exceptions) -> Result<(), NetlinkError> {
    let mut connection = Connection::open(&Namespace::current()?).await?;
    exempt_addresses::set(&mut connection, &exceptions.spared).await?;
    unreachable::set(&mut connection, &exceptions.encrypted, &exceptions.spared).await
}

fn subnets(node: &Node, of: impl Fn(&Definition) -> bool) -> BTreeSet<IpNetwork> {
    let networks = node.db().definitions().filter(|network| of(network));
    networks.flat_map(|network| &network.subnets).map(|subnet| subnet.pool).collect()
}

/// Leads pools past routes of the host that lead nowhere.
async fn open_barred() {
    let opened = async {
        let mut connection = Connection::open(&Namespace::current()?).await?;
        blocking_routes::open(&mut connection).await
    };
    if let Err(error) = opened.await {
        tracing::warn!(%error, "the host may not reach endpoints that a route of its own bars");
    }
}

/// How to make a network all the same.
fn forcing(subnet: IpNetwork, name: &str) -> String {
    // An engine's own name is another one at each try.
    let (name, then) = if is_engine_local(name) {
        ("NAME", ", then this with `-o network=NAME`")
    } else {
        (name, "")
    };
    format!(
        "take another subnet; who means it adds --force: `weft network create --force --subnet \
         {subnet} {name}`{then}"
    )
}

/// The addresses of members that are still there.
fn members(node: &Node) -> Vec<IpAddr> {
    let members = node.db().members().filter(|member| !member.state.is_gone());
    members.map(|member| member.addr.ip()).collect()
}

/// The first route of each member that meets a pool; what is on its own link goes before.
pub(super) fn overlaps(
    pools: impl Iterator<Item = IpNetwork>,
    routes: &[HostRoute],
) -> Vec<NetworkOverlap> {
    let mut found: Vec<NetworkOverlap> = Vec::new();
    for subnet in pools {
        let mut meeting: Vec<&HostRoute> =
            routes.iter().filter(|route| overlap(route.to, subnet)).collect();
        meeting.sort_by(|a, b| (&a.member, a.reach).cmp(&(&b.member, b.reach)));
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
    fn a_member_is_named_once_with_what_is_on_its_link() {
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
