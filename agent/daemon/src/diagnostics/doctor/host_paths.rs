//! Checks what the host's routing rules and firewall do with the networks' traffic.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use weft_agent_diagnostics::doctor::{self, host_paths};
use weft_agent_diagnostics::peer_messages::DoctorDepth;
use weft_api::control::{Check, NetworkResource};
use weft_datapath::firewall::{Handled, forward_policy};
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::host_paths::{Probe, check_routing, probe_firewall};
use weft_datapath::routing::uplink;

/// How long quick checks, which the web UI repeats, reuse the results of the firewall probes.
const PROBES_AGE_MAX: Duration = Duration::from_secs(30);

/// The last firewall probes. The lock also keeps two runs from overlapping.
#[derive(Debug, Default)]
pub(in crate::diagnostics) struct HostPaths(Mutex<Option<(Instant, Vec<Probe>)>>);

impl HostPaths {
    /// `own` is the host's address on the underlay.
    pub(super) async fn checks(
        &self,
        own: IpAddr,
        networks: &[NetworkResource],
        depth: DoctorDepth,
    ) -> Vec<Check> {
        let mut checks = self.firewall(own, networks, depth).await.unwrap_or_else(|error| {
            let hint = "run `modprobe nf_tables`; networks with egress need nftables";
            vec![Check::warn(
                "firewall",
                format!("cannot read the nftables ruleset: {error}"),
                hint,
            )]
        });
        match async { check_routing(&Namespace::current()?, own).await }.await {
            Ok(diversions) => checks.extend(host_paths::routing(&diversions, networks)),
            Err(error) => {
                checks.push(Check::warn("routing", error.to_string(), "run `weft doctor` again"));
            }
        }
        checks
    }

    async fn firewall(
        &self,
        own: IpAddr,
        networks: &[NetworkResource],
        depth: DoctorDepth,
    ) -> Result<Vec<Check>, NetlinkError> {
        let host = Namespace::current()?;
        let mut handled = uplink::obstacles(&host).await?;
        let mut checks = match self.probes(&host, own, depth).await {
            Ok(probes) => host_paths::firewall(&probes, networks),
            Err(error) => vec![Check::warn(
                "firewall",
                format!("cannot probe the host's firewall: {error}"),
                "the probe needs CAP_NET_RAW, and `modprobe -a sch_ingress cls_u32 act_mirred`",
            )],
        };
        handled.retain(|obstacle| checks.is_empty() && obstacle.handled == Handled::ByUs);
        checks.extend(handled.iter().map(|obstacle| doctor::obstacle(&obstacle.chain, true)));
        checks.extend(
            forward_policy::is_open_with_docker(&host).await?.then(doctor::open_forwarding),
        );
        Ok(checks)
    }

    async fn probes(
        &self,
        host: &Namespace,
        own: IpAddr,
        depth: DoctorDepth,
    ) -> Result<Vec<Probe>, NetlinkError> {
        let mut last = self.0.lock().await;
        if let Some((at, probes)) = &*last
            && depth == DoctorDepth::Quick
            && at.elapsed() < PROBES_AGE_MAX
            && !probes.is_empty()
        {
            return Ok(probes.clone());
        }
        let probes = probe_firewall(host, own).await?;
        *last = Some((Instant::now(), probes.clone()));
        Ok(probes)
    }
}
