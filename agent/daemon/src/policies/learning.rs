//! Starts an audit, and writes a policy from the flows that it has recorded.

use std::borrow::Cow;
use std::net::IpAddr;

use weft_agent_client::policy::{Applied, ApplyRequest, FlowQuery, Flows, LearnRequest, Learned};
use weft_agent_diagnostics::peer_messages::SurveyDepth;
use weft_api::control::ControlError;
use weft_collections::SortedSet;
use weft_policy::{
    Interfaces, Isolation, Mode, Perimeter, Policy, PolicySet, Port, Predictor, ScopedPolicy,
    Selector, Site, TooLarge, Verdict,
};

use super::dry_run::{ends_of, open_under};
use super::{Policies, compiling};
use crate::control::{Answer, NetworkRef};
use crate::policies::enforcer::backends_at;

/// Drops the flows that passed their client's filter on the way to a published port, but that no
/// path allows. `closed` has the servers and ports at which `host` was denied.
fn drop_failed_detours(
    flows: &mut Vec<(Selector, Selector, Port)>,
    closed: &SortedSet<(Selector, Port)>,
    (policies, site): (PolicySet<'_>, &Site),
) -> Result<(), TooLarge> {
    let suspects = flows.extract_if(.., |(from, to, port)| {
        from.is_identity() && closed.contains(&(to.clone(), *port))
    });
    let suspects = Vec::from_iter(suspects);
    let ends = suspects.iter().flat_map(|(from, to, _)| [from, to]).collect();
    let predictor = Predictor::new(policies, Cow::Borrowed(site), ends)?;
    flows.extend(suspects.into_iter().filter(|(from, to, port)| {
        let has = |verdict| predictor.with_verdict((from, to), *port, verdict).next().is_some();
        has(Verdict::Allowed) || has(Verdict::WouldDeny)
    }));
    Ok(())
}

/// Returns the ports that a client can reach at an address. Several hosts can have one bridge
/// address, which then leads only to the ports of the client's own host.
fn perimeter_for(site: &Site, client: IpAddr, to: IpAddr) -> Cow<'_, Perimeter> {
    let member = site.topology.member_at(client).filter(|_| site.host_local.contains(&to));
    member.map_or(Cow::Borrowed(&site.perimeter), |member| {
        let (owners, ports) = ([(to, [member.node].into())].into(), site.perimeter.ports.clone());
        Cow::Owned(Perimeter { owners, ports, ..Perimeter::default() })
    })
}

impl Policies {
    /// Returns the most interfaces that all nodes can filter, with a warning unless that is all.
    async fn supported_interfaces(&self) -> Answer<(Interfaces, Vec<String>)> {
        let Some(member) = self.older_member().await? else { return Ok((Interfaces::All, vec![])) };
        let warning = format!(
            "`interfaces: all` is omitted, because node `{member}` runs release 0.3.0 or earlier; \
             Docker's published ports and egress stay unfiltered"
        );
        Ok((Interfaces::Network, vec![warning]))
    }

    /// Never replaces a policy: a learned policy inherits the audit's name.
    pub(crate) async fn start_audit(&self, network: NetworkRef) -> Answer<Applied> {
        let network = self.definitions.resolve(&network).await?;
        let (interfaces, mut warnings) = self.supported_interfaces().await?;
        let current = self.current(network.id).await;
        let current = Vec::from_iter(current.iter().flat_map(|it| it.scoped()));
        if current.iter().any(|it| it.covers_all() || it.interfaces == interfaces) {
            return Ok(Applied { warnings, ..Applied::default() });
        }
        let lost = self.unbound(&network.name).await?;
        let taken = current.iter().map(|it| &it.name).chain(lost.iter().map(|it| &it.name));
        let taken = Vec::from_iter(taken);
        let numbered = (1..=taken.len() + 1).map(|number| format!("audit-{number}"));
        let mut candidates = [network.name.clone()].into_iter().chain(numbered).map(|name| {
            Policy { name, network: network.name.clone(), mode: Mode::Audit, ..Policy::default() }
        });
        // A network's name can be longer than a policy's.
        let free = candidates.find(|it| it.check().is_ok() && !taken.contains(&&it.name));
        let policy = ScopedPolicy { policy: free.expect("there are more names"), interfaces };
        let request = ApplyRequest { policy, dry_run: false, before_network: false };
        let mut applied = self.apply_policy(request).await?;
        applied.warnings.append(&mut warnings);
        Ok(applied)
    }

    pub(crate) async fn learn_policy(
        &self,
        network: NetworkRef,
        request: LearnRequest,
    ) -> Answer<Learned> {
        let network = self.definitions.resolve(&network).await?;
        let query = FlowQuery { network: Some(network.name.clone()), ..FlowQuery::default() };
        let Flows { mut items, missing } = self.surveys.cluster_flows(query).await?;
        let denied = items.extract_if(.., |flow| flow.key.verdict == Verdict::Denied);
        let closed = denied.filter(|flow| flow.key.source == Selector::Host);
        let closed = closed.map(|flow| (flow.key.destination, flow.key.port)).collect();
        let Some(current) = self.current(network.id).await.filter(|_| !items.is_empty()) else {
            let error = format!("no flows of network `{}` have been recorded", network.name);
            return Err(ControlError::not_found(error).with_hint(
                "run `weft policy audit NETWORK`, and use the application for a while",
            ));
        };
        let all = || vec![Selector::All];
        let isolate =
            Isolation { ingress: all(), egress: if request.egress { all() } else { Vec::new() } };
        let flows = items.into_iter().map(|it| (it.key.source, it.key.destination, it.key.port));
        // The filter does not record connections that are idle, or whose direction it cannot infer.
        let survey = self.surveys.survey_cluster(&network, SurveyDepth::Connections).await?;
        let (interfaces, mut warnings) = self.supported_interfaces().await?;
        let has_bridge = survey.uses_bridge == Some(true) && !network.internal;
        if has_bridge && warnings.is_empty() && !current.scoped().any(ScopedPolicy::covers_all) {
            warnings.push(format!(
                "the flows of Docker's published ports and egress were not recorded, so rules may \
                 be missing; run `weft policy audit {}`, and learn again later",
                network.name
            ));
        }
        let enforced = current.clone();
        let learned = compiling(move || {
            let (site, mut flows) = (&survey.site, Vec::from_iter(flows));
            drop_failed_detours(&mut flows, &closed, (enforced.scoped().collect(), site))?;
            for connection @ &(_, (from, to, port, _)) in
                open_under(enforced.scoped().collect(), &survey)?
            {
                let (client, server) = ends_of(site, connection);
                let backends =
                    backends_at((&site.topology, &perimeter_for(site, from, to)), (to, port));
                let servers = backends.into_iter().chain([(server, port)]);
                flows.extend(servers.map(|(server, port)| (client.clone(), server, port)));
            }
            Ok(weft_policy::learn(isolate, &site.topology, flows))
        });
        let learned = learned.await?;
        // With the audited policy's name, applying the result replaces that policy.
        let audited = current.scoped().find(|policy| policy.mode == Mode::Audit);
        let name = audited.map_or("learned", |policy| &policy.name).to_owned();
        let policy = Policy { name, network: network.name, ..learned };
        Ok(Learned { policy: ScopedPolicy { policy, interfaces }, warnings, missing })
    }
}
