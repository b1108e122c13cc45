//! A test host on which the overlay driver's task can be started and stopped repeatedly.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use weft_agent_daemon::drivers::overlay_driver::{OverlayDriver, Vanished, options};
use weft_api::driver::{
    Driver, DriverError, Interface, JoinResult, NetworkRegistration, Options, Scope,
};
use weft_api::{Definition, EndpointId, NetworkId, NodeId, Stamp, Subnet, Vni};
use weft_datapath::executor::Executor;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, release_directory};
use weft_planner::{Host, Planner, names};

pub(crate) const NETWORK: NetworkId = NetworkId::from_bytes([0xda; 16]);

/// A test host whose kernel state persists across runs of the overlay task. Dropping the value
/// removes all of that state.
pub(crate) struct Fixture {
    pub(crate) host: Namespace,
    run_dir: tempfile::TempDir,
    definition: Definition,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // The error is ignored, because `drop` cannot return it.
        let _ = release_directory(self.run_dir.path().join("netns"));
    }
}

/// One run of the agent's overlay task, with the network and its endpoints already created.
pub(crate) struct Run {
    pub(crate) driver: OverlayDriver,
    pub(crate) vanished: mpsc::Receiver<Vanished>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

pub(crate) fn eid(n: u8) -> EndpointId {
    EndpointId::from_bytes([n; 16])
}

fn definition(internal: bool) -> Definition {
    Definition {
        id: NETWORK,
        name: "blue".to_owned(),
        driver: "overlay".to_owned(),
        ipam: "weft".to_owned(),
        subnets: vec![Subnet {
            pool: "10.66.0.0/24".parse().unwrap(),
            gateway: Some("10.66.0.1".parse().unwrap()),
            range: None,
            auxiliary: BTreeMap::new(),
            vni: Vni::new(6600).unwrap(),
        }],
        options: BTreeMap::new(),
        mtu: None,
        internal,
        stamp: Stamp::default(),
    }
}

impl Fixture {
    /// Creates a host with an internal network.
    pub(crate) async fn internal() -> Self {
        Self::of(definition(true)).await
    }

    /// Creates a host with a network that has egress.
    pub(crate) async fn open() -> Self {
        Self::of(definition(false)).await
    }

    async fn of(definition: Definition) -> Self {
        assert!(
            nix::unistd::geteuid().is_root(),
            "these tests create network namespaces: run them as root"
        );
        let host = make_anonymous().unwrap();
        let mut connection = Connection::open(&host).await.unwrap();
        link::set_up(&mut connection, "lo").await.unwrap();
        Self { host, run_dir: tempfile::tempdir().unwrap(), definition }
    }

    /// Starts an overlay task on this host. The previous task must have stopped.
    pub(crate) async fn run(&self) -> Run {
        self.run_scanning_every(Duration::from_millis(20)).await
    }

    pub(crate) async fn run_scanning_every(&self, every: Duration) -> Run {
        let executor =
            Executor::new_in(self.host.try_clone().unwrap(), self.run_dir.path()).unwrap();
        let planner = Planner::new(Host {
            node: NodeId::default(),
            vtep: [192, 0, 2, 1].into(),
            vxlan_port: 4789,
            uplink_mtu: 1500,
        });
        let (to_vanished, vanished) = mpsc::channel(8);
        let (driver, task) = OverlayDriver::new(planner, executor, every, to_vanished);
        let stop = CancellationToken::new();
        let task = tokio::spawn(task.run(stop.clone()));
        let (options, v4, v6) = options::options_of(&self.definition);
        let mut tables = NetworkRegistration::new(Scope::Global);
        driver.create_network(NETWORK, &options, &mut tables, &v4, &v6).await.unwrap();
        for n in [1, 2] {
            let address = Some(format!("10.66.0.{}/24", 10 + n).parse().unwrap());
            let mut interface = Interface { address, ..Interface::default() };
            driver.create_endpoint(NETWORK, eid(n), &mut interface, &Options::new()).await.unwrap();
        }
        Run { driver, vanished, stop, task }
    }

    pub(crate) async fn in_host(&self, name: &str) -> bool {
        let mut outside = Connection::open(&self.host).await.unwrap();
        link::find(&mut outside, name).await.unwrap().is_some()
    }

    pub(crate) fn network(&self) -> Namespace {
        Namespace::open(self.run_dir.path().join("netns").join(names::namespace(NETWORK))).unwrap()
    }

    pub(crate) async fn port(&self, n: u8) -> link::Link {
        let mut inside = Connection::open(&self.network()).await.unwrap();
        link::get(&mut inside, &names::port(eid(n))).await.unwrap()
    }
}

impl Run {
    /// Joins endpoint number `n` to a sandbox, with each option in `labels` set to true.
    pub(crate) async fn join(
        &self,
        n: u8,
        sandbox_key: &str,
        labels: &[&str],
    ) -> Result<JoinResult, DriverError> {
        let options = labels.iter().map(|label| ((*label).to_owned(), true.into()));
        let name = (options::IFNAME.to_owned(), "eth0".into());
        let options = options.chain([name]).collect();
        let mut joined = JoinResult::default();
        self.driver.join(NETWORK, eid(n), sandbox_key, &mut joined, &options).await?;
        Ok(joined)
    }

    pub(crate) async fn end(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}
