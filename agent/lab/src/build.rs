//! Creates a test cluster: hosts, their Weft cluster, networks and endpoints.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use weft_agent_client::failure::Failure;
use weft_api::control::{
    AttachRequest, ClusterState, EndpointResource, InitRequest, JoinRequest, NetworkCreate,
};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::make_pinned;

use super::endpoint::{self, Endpoint, IFNAME, PINGS};
use super::host::Host;
use super::plan::{EndpointPlan, Inside, Plan};
use super::topology::{self, explain};
use super::{Options, Progress};

const GOSSIP_PORT: u16 = 7950;
/// Timeout for every host to see all others.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running test cluster.
#[derive(Debug)]
pub(super) struct Lab {
    pub(super) plan: Plan,
    pub(super) hosts: Vec<Host>,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) weft: PathBuf,
    pub(super) progress: Progress,
}

impl Lab {
    /// Creates the whole test cluster.
    pub(super) async fn build(plan: Plan, options: Options) -> Result<Self, Failure> {
        let Options { encrypted, weft, progress, .. } = options;
        let mut lab = Self { plan, hosts: Vec::new(), endpoints: Vec::new(), weft, progress };
        lab.start_hosts(encrypted).await?;
        lab.make_cluster().await?;
        lab.make_networks().await?;
        lab.attach_endpoints().await?;
        Ok(lab)
    }

    async fn start_hosts(&mut self, encrypted: Option<bool>) -> Result<(), Failure> {
        let step = self.progress.step("Create the underlay");
        let namespaces = topology::create_underlay(&self.plan).await?;
        step.done(format!("{} hosts on one bridge", namespaces.len()));
        let step = self.progress.step("Start the agents").of(namespaces.len());
        let (step_ref, weft) = (&step, self.weft.as_path());
        let starts = self.plan.hosts.iter().zip(namespaces).map(|(plan, namespace)| async move {
            let host = Host::start(plan.clone(), namespace, weft, encrypted).await;
            step_ref.tick();
            host
        });
        self.hosts = join_all(starts).await.into_iter().collect::<Result<_, _>>()?;
        step.done("");
        Ok(())
    }

    async fn make_cluster(&self) -> Result<(), Failure> {
        let Some((first, others)) = self.hosts.split_first() else { return Ok(()) };
        let step = self.progress.step("Form the cluster").of(self.hosts.len());
        first.client.init(&InitRequest::default()).await?;
        step.tick();
        let token = first.client.token().await?.token;
        let seeds = vec![SocketAddr::new(first.plan.address.ip(), GOSSIP_PORT)];
        let request = JoinRequest::new(token, seeds);
        let (step_ref, request) = (&step, &request);
        let joins = others.iter().map(|host| async move {
            let joined = host.client.join(request).await;
            step_ref.tick();
            joined
        });
        join_all(joins).await.into_iter().collect::<Result<Vec<_>, _>>()?;
        let settled = self.hosts.iter().map(|host| self.settled(host));
        join_all(settled).await.into_iter().collect::<Result<Vec<_>, _>>()?;
        step.done("");
        Ok(())
    }

    /// Waits until a host is ready and sees all others as alive.
    pub(super) async fn settled(&self, host: &Host) -> Result<(), Failure> {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        let all = self.hosts.len() as u64;
        loop {
            let status = host.client.status().await?;
            let alive = status.members.alive;
            if status.state == ClusterState::Ready && alive == all {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let state = serde_json::to_string(&status.state).unwrap_or_default();
                return Err(Failure::failed(format!(
                    "`{}` sees {alive} of {all} hosts as alive, and its state is {state}",
                    host.plan.name
                ))
                .with_hint("check the load on this machine: the cluster must form within 30 s"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn make_networks(&self) -> Result<(), Failure> {
        let step = self.progress.step("Create networks").of(self.plan.networks.len());
        for (index, name) in self.plan.networks.iter().enumerate() {
            let ipv6 = self.plan.size.inside == Inside::Dual;
            let request = NetworkCreate { ipv6, ..NetworkCreate::named(name) };
            // Create the networks on different hosts, to test that a network created on any host
            // works on all hosts.
            self.hosts[index % self.hosts.len()].client.create_network(&request).await?;
            step.tick();
        }
        step.done(self.plan.networks.join(", "));
        Ok(())
    }

    async fn attach_endpoints(&mut self) -> Result<(), Failure> {
        let step = self.progress.step("Attach endpoints").of(self.plan.endpoints.len());
        let (step_ref, this) = (&step, &*self);
        let each_host = (0..self.hosts.len()).map(|host| async move {
            let mut attached = Vec::new();
            for plan in this.plan.endpoints.iter().filter(|plan| plan.host == host) {
                attached.push(this.attach(plan.clone()).await?);
                step_ref.tick();
            }
            Ok::<_, Failure>(attached)
        });
        let attached = join_all(each_host).await.into_iter().collect::<Result<Vec<_>, _>>()?;
        self.endpoints = attached.into_iter().flatten().collect();
        step.done("");
        Ok(())
    }

    /// Attaches an endpoint and opens its ping sockets.
    async fn attach(&self, plan: EndpointPlan) -> Result<Endpoint, Failure> {
        let namespace = make_pinned(&plan.namespace).map_err(explain)?;
        let resource = self.request(&plan).await?;
        let mut connection = Connection::open(&namespace).await.map_err(explain)?;
        let mtu = link::get(&mut connection, IFNAME).await.map_err(explain)?.mtu;
        let source = endpoint::source(&namespace, self.plan.size.inside, PINGS)?;
        let (id, addresses) = (resource.id.to_string(), endpoint::addresses(&resource));
        Ok(Endpoint { plan, id, namespace, source, addresses, mac: resource.mac, mtu })
    }

    /// Asks an endpoint's agent to attach its namespace.
    pub(super) async fn request(&self, plan: &EndpointPlan) -> Result<EndpointResource, Failure> {
        let request = AttachRequest {
            network: self.plan.networks[plan.network].clone(),
            name: Some(plan.name.clone()),
            addresses: Vec::new(),
            mac: None,
            netns: plan.namespace.display().to_string(),
            ifname: Some(IFNAME.to_owned()),
            options: Default::default(),
        };
        Ok(self.hosts[plan.host].client.attach(&request).await?)
    }
}
