//! Faults of one layer of a host, and their repair.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_datapath::kernel::namespace::run_in;

use super::{Backend, CLIENT_HOST, Cluster, Deployment, ENGINE_TIMEOUT, Mode, nodes_are_ready};
use crate::testbed::{Cli, Cut, Frozen, PATIENCE, Programs, eventually_within};

/// The loopback port on which `server.c` receives commands.
const CONTROL_PORT: u16 = 9001;

/// A fault of a deployment's first container, or of that container's host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fault {
    /// The whole host stalls and later continues, like a suspended virtual machine.
    KernelFrozen,
    /// The host loses power, and later reboots.
    KernelGone,
    /// Tunnel packets to the host are lost, and gossip passes.
    TunnelFrozen,
    /// All packets between the host and the clients' host are lost.
    TunnelGone,
    /// The agent gets SIGSTOP.
    AgentFrozen,
    /// The agent gets SIGKILL.
    AgentGone,
    /// `dockerd` and `containerd` get SIGSTOP.
    EngineFrozen,
    /// `dockerd` gets SIGKILL, and its containers keep running.
    EngineGone,
    /// `docker pause`.
    ContainerFrozen,
    /// `docker kill`.
    ContainerGone,
    /// `docker stop`, while the server ignores the signal and keeps responding.
    ContainerStopping,
    /// The server process gets SIGSTOP, and its port stays open.
    ServerFrozen,
    /// The server process gets SIGKILL, and its container keeps running.
    ServerGone,
    /// All programs of the host get SIGSTOP, and its kernel keeps responding.
    ProgramsFrozen,
    /// A Swarm worker cannot reach its manager's engine, and everything else works.
    HeartbeatsLost,
}

impl Fault {
    /// All faults. The last one needs a Swarm.
    pub const ALL: [Self; 15] = [
        Self::KernelFrozen,
        Self::KernelGone,
        Self::TunnelFrozen,
        Self::TunnelGone,
        Self::AgentFrozen,
        Self::AgentGone,
        Self::EngineFrozen,
        Self::EngineGone,
        Self::ContainerFrozen,
        Self::ContainerGone,
        Self::ContainerStopping,
        Self::ServerFrozen,
        Self::ServerGone,
        Self::ProgramsFrozen,
        Self::HeartbeatsLost,
    ];
}

/// A fault in progress. Drop it before its cluster, whose teardown cannot end frozen processes.
#[derive(Debug)]
pub struct Outage {
    /// The time just before the fault.
    pub start: Instant,
    fault: Fault,
    target: Backend,
    frozen: Option<Frozen>,
    paused_on: Option<Cli>,
    stop_command: Option<Child>,
}

/// A command for the supervisor in `server.c`.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
enum Control {
    FreezeServer = b'f',
    ContinueServer = b'c',
    KillServer = b'k',
    StartServer = b's',
    IgnoreStopSignal = b'i',
    ExitOnStopSignal = b'x',
}

impl Cluster {
    /// Starts a fault.
    ///
    /// # Panics
    /// A command fails.
    pub fn inject(&mut self, fault: Fault, deployment: &Deployment) -> Outage {
        let target = &deployment.backends[0];
        let (host, id) = (target.host, target.id.as_str());
        let cli = self.docker.engines[host].cli.clone();
        let mut outage = Outage {
            start: Instant::now(),
            fault,
            target: target.clone(),
            frozen: None,
            paused_on: None,
            stop_command: None,
        };
        let docker = &mut self.docker;
        match fault {
            Fault::KernelFrozen => {
                docker.testbed.cut(&[Cut::Both(host)]);
                outage.frozen = Some(docker.freeze(host, Programs::All));
            }
            Fault::KernelGone => {
                docker.testbed.cut(&[Cut::Both(host)]);
                docker.power_off(host);
                // The uplink survives, and so would its filters, if it has any.
                let arguments = ["qdisc", "del", "dev", "eth0", "clsact"];
                docker.testbed.hosts[host].run_agent(Command::new("tc").args(arguments));
            }
            Fault::TunnelFrozen => docker.testbed.cut(&[Cut::Tunnel(host)]),
            Fault::TunnelGone => docker.testbed.cut(&[Cut::Between(CLIENT_HOST, host)]),
            Fault::HeartbeatsLost => docker.testbed.cut(&[Cut::SwarmControl(host)]),
            Fault::AgentFrozen => docker.testbed.hosts[host].freeze(),
            Fault::AgentGone => docker.testbed.hosts[host].kill(),
            Fault::EngineFrozen => outage.frozen = Some(docker.freeze(host, Programs::Engine)),
            Fault::EngineGone => docker.engines[host].kill(),
            Fault::ProgramsFrozen => outage.frozen = Some(docker.freeze(host, Programs::All)),
            Fault::ContainerFrozen => outage.paused_on.insert(cli).run(&["pause", id]).done(),
            Fault::ContainerGone => cli.run(&["kill", id]).done(),
            Fault::ContainerStopping => {
                self.control(target, Control::IgnoreStopSignal);
                let mut stop = cli.with_timeout(ENGINE_TIMEOUT).command(&["stop", id]);
                outage.stop_command = Some(stop.stdout(Stdio::null()).spawn().expect("docker"));
            }
            Fault::ServerFrozen => self.control(target, Control::FreezeServer),
            Fault::ServerGone => self.control(target, Control::KillServer),
        }
        outage
    }

    /// Ends a fault, and waits until the engines run all replicas again. Returns the replicas.
    ///
    /// # Panics
    /// A command fails, or the wait times out.
    pub async fn heal(&mut self, mut outage: Outage, deployment: &Deployment) -> Vec<Backend> {
        let (fault, target, stop) =
            (outage.fault, outage.target.clone(), outage.stop_command.take());
        drop(outage);
        self.docker.testbed.cut(&[]);
        match fault {
            Fault::KernelGone => {
                self.start_agent(target.host).await;
                self.start_engine(target.host).await;
            }
            Fault::AgentFrozen => self.docker.testbed.hosts[target.host].thaw(),
            Fault::AgentGone => self.start_agent(target.host).await,
            Fault::EngineGone => self.start_engine(target.host).await,
            Fault::ContainerStopping => {
                self.control(&target, Control::ExitOnStopSignal);
                stop.expect("a command").wait().expect("our own child");
            }
            Fault::ServerFrozen => self.control(&target, Control::ContinueServer),
            Fault::ServerGone => self.control(&target, Control::StartServer),
            Fault::KernelFrozen
            | Fault::TunnelFrozen
            | Fault::TunnelGone
            | Fault::EngineFrozen
            | Fault::ContainerFrozen
            | Fault::ContainerGone
            | Fault::ProgramsFrozen
            | Fault::HeartbeatsLost => {}
        }
        match self.mode {
            Mode::Swarm => nodes_are_ready(&self.docker).await,
            Mode::Compose => self.start_containers(target.host, deployment).await,
        }
        self.docker.testbed.settled().await;
        self.await_backends(&deployment.name, deployment.backends.len()).await
    }

    async fn start_agent(&mut self, host: usize) {
        match self.mode {
            Mode::Compose => self.docker.start_agent(host).await,
            Mode::Swarm => self.docker.start_packaged_agent(host).await,
        }
    }

    async fn start_engine(&mut self, host: usize) {
        self.docker.engines[host].start(&[]);
        self.docker.engines[host].answers().await;
    }

    async fn start_containers(&self, host: usize, deployment: &Deployment) {
        let own = deployment.backends.iter().filter(|backend| backend.host == host);
        let start = Vec::from_iter(["start"].into_iter().chain(own.map(|it| it.id.as_str())));
        let starts = async || (self.docker.engines[host].docker(&start).code == 0).then_some(());
        eventually_within(ENGINE_TIMEOUT, "the containers start", starts).await;
    }

    fn control(&self, backend: &Backend, command: Control) {
        let namespace = self.docker.engines[backend.host].cli.namespace_of(&backend.id);
        let send = || {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            socket.set_read_timeout(Some(PATIENCE))?;
            socket.send_to(&[command as u8], (Ipv4Addr::LOCALHOST, CONTROL_PORT))?;
            socket.recv(&mut [0])
        };
        let sent = run_in(&namespace.expect("a running container"), send).expect("the namespace");
        sent.expect("the supervisor responds");
    }
}

impl Drop for Outage {
    fn drop(&mut self) {
        if let Some(cli) = &self.paused_on {
            cli.run(&["unpause", &self.target.id]);
        }
    }
}
