//! Resolves a name as a local container's programs do, and reads their proxy variables.

use std::path::Path;
use std::time::Duration;

use weft_agent_client::views::{Destination, TraceFinding};
use weft_agent_diagnostics::probe::expected::ExpectedProbes;
use weft_agent_diagnostics::probe::processes::{application, read_below};
use weft_agent_diagnostics::probe::resolver::{
    Files, FilesOrigin, LOCAL_TIMEOUT, OUTSIDE_TIMEOUT, QueryIds, Resolution, resolve,
};
use weft_agent_diagnostics::trace::name::Expected;
use weft_agent_diagnostics::trace::proxy;
use weft_api::EndpointId;
use weft_api::control::{AgentError, HopState, TraceEnd};
use weft_datapath::kernel::namespace::Namespace;
use weft_node::endpoints::{PlacedBy, Sandbox};
use weft_policy::{Port, Protocol};

use super::Tracer;
use crate::control::Answer;

/// Time allowed for a new record to reach the container's DNS server. A trace cannot wait for
/// the record itself, whose absence may be the fault.
const PROPAGATION_DELAY: Duration = Duration::from_millis(400);
/// Time allowed for the resolver process to report the flow of a query that it has answered. It
/// does not announce whether a report follows.
const REPORT_DELAY: Duration = Duration::from_millis(100);

impl Tracer {
    /// Resolves a name in an endpoint's container, or on this host.
    ///
    /// Returns `None` if the name belongs to a container but cannot be tested: the namespace has no
    /// known resolver configuration, and Weft's DNS server does not serve the namespace.
    pub(crate) async fn resolve_in(
        &self,
        endpoint: Option<EndpointId>,
        expected: &Expected,
    ) -> Answer<Option<Resolution>> {
        let (namespace, sandbox) = self.namespace_of(endpoint).await?;
        let (served, error) = self.dns.state();
        let has_dns =
            error.is_some() || sandbox.as_ref().is_some_and(|of| served.contains_key(&of.key));
        let read = tokio::task::spawn_blocking(move || (files(&namespace, sandbox), namespace));
        let (files, namespace) =
            read.await.map_err(|error| AgentError::internal(error.to_string()))?;
        if files.origin == FilesOrigin::NoProcess && !has_dns && !expected.addresses.is_empty() {
            return Ok(None);
        }
        let wait = if expected.addresses.is_empty() { OUTSIDE_TIMEOUT } else { LOCAL_TIMEOUT };
        let found = self.probe_name(&namespace, &files, &expected.name, wait).await?;
        if !expected.may_be_pending(&found) {
            return Ok(Some(found));
        }
        tokio::time::sleep(PROPAGATION_DELAY).await;
        Ok(Some(self.probe_name(&namespace, &files, &expected.name, wait).await?))
    }

    /// Resolves a name, keeps the queries out of the flow log, and notes a policy that denies them.
    async fn probe_name(
        &self,
        namespace: &Namespace,
        files: &Files,
        name: &str,
        wait: Duration,
    ) -> Answer<Resolution> {
        let ids = QueryIds::random();
        let resolving = resolve(namespace, files, (name, ids), wait);
        if self.enforcer.networks().is_empty() {
            return Ok(resolving.await);
        }
        let probes = ExpectedProbes {
            source_ports: ids.ports.to_vec(),
            clients: super::walk::addresses(namespace).await,
            ports: [Port { protocol: Protocol::UDP, number: 53 }].into(),
            ..ExpectedProbes::default()
        };
        let (id, forwarded) = (ids.id.into(), self.enforcer.resolver.expect_probes(ids.id));
        self.expect_probes(id, probes).await;
        let found = resolving.await;
        tokio::time::sleep(REPORT_DELAY).await;
        let mut denials = self.denied_probes(id).await?;
        let forwarded = forwarded.take().into_iter().map(|record| (0, record)).collect();
        denials.extend(self.explain_records(forwarded).await?);
        let denial = denials.into_iter().map(|(_, hop)| hop).find(|it| it.state == HopState::Fault);
        Ok(Resolution { denial, ..found })
    }

    /// Opens the namespace of a local endpoint's container, or this host's.
    pub(super) async fn namespace_of(
        &self,
        endpoint: Option<EndpointId>,
    ) -> Answer<(Namespace, Option<Sandbox>)> {
        let (opened, sandbox) = match endpoint {
            None => (Namespace::current(), None),
            Some(id) => {
                let sandbox = self.core.read_endpoints(move |all| all.get(id)?.sandbox.clone());
                let sandbox = sandbox.await?;
                let sandbox = sandbox
                    .ok_or_else(|| AgentError::not_found("the endpoint has no container"))?;
                (Namespace::open(Path::new(&sandbox.key)), Some(sandbox))
            }
        };
        Ok((opened.map_err(|error| AgentError::unavailable(error.to_string()))?, sandbox))
    }
}

/// Returns a finding if a proxy variable of a container's application covers the destination.
pub(super) async fn proxy(
    namespace: &Namespace,
    client: &TraceEnd,
    to: &Destination,
) -> Option<TraceFinding> {
    // The programs of a host have no common environment.
    let namespace = client.endpoint.and_then(|_| Namespace::open(namespace.path()).ok())?;
    let read = tokio::task::spawn_blocking(move || application(&namespace)?.environment());
    proxy::judge(client, &read.await.ok()??, to)
}

/// Reads `/etc/hosts`, `/etc/resolv.conf` and `/etc/nsswitch.conf` of a container, or of the host
/// if `sandbox` is `None`. This function blocks.
fn files(namespace: &Namespace, sandbox: Option<Sandbox>) -> Files {
    let below = |root: &Path| Files {
        origin: FilesOrigin::Container,
        hosts: read_below(root, "/etc/hosts").unwrap_or_default(),
        resolv_conf: read_below(root, "/etc/resolv.conf").unwrap_or_default(),
        nsswitch_conf: read_below(root, "/etc/nsswitch.conf").unwrap_or_default(),
    };
    let Some(sandbox) = sandbox else { return below(Path::new("/")) };
    match application(namespace).map(|process| process.root()) {
        Some(root) if root.join(".").is_dir() => below(&root),
        None if sandbox.placed_by == PlacedBy::Driver => {
            of_ip_netns(&sandbox.key).unwrap_or(Files::assumed(FilesOrigin::NoProcess))
        }
        Some(_) | None => Files::assumed(FilesOrigin::Hidden),
    }
}

/// Reads the files that `ip netns exec` would mount for a namespace.
fn of_ip_netns(key: &str) -> Option<Files> {
    let name = key.trim_start_matches("/var").strip_prefix("/run/netns/")?;
    let own = |file: &str| read_below(Path::new("/"), &format!("/etc/netns/{name}/{file}"));
    let read = |file: &str| {
        own(file)
            .or_else(|| read_below(Path::new("/"), &format!("/etc/{file}")))
            .unwrap_or_default()
    };
    let (resolv_conf, origin) = (own("resolv.conf")?, FilesOrigin::Container);
    Some(Files { origin, hosts: read("hosts"), resolv_conf, nsswitch_conf: read("nsswitch.conf") })
}
