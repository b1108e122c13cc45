//! A mock third-party plugin that is both an IPAM driver and a network driver. It implements
//! Docker's plugin protocol without any of the agent's code. Tests can make it misbehave or become
//! unreachable.

mod http;
mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use ipnetwork::IpNetwork;
use serde_json::{Value, json};
use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinHandle;
use weft_datapath::kernel::namespace::Namespace;

pub use http::Manner;

/// The plugin's state and call history.
#[derive(Debug)]
pub struct State {
    /// How the plugin responds to further calls.
    pub manner: Manner,
    /// Responses that override the plugin's own, by path.
    pub canned: BTreeMap<String, Value>,
    /// Paths for which the plugin returns 404.
    pub unknown: BTreeSet<String>,
    /// All calls so far, path and body.
    pub calls: Vec<(String, Value)>,
    /// The allocated pools, and the allocated addresses in each.
    pub pools: BTreeMap<String, (IpNetwork, BTreeSet<IpAddr>)>,
    /// The ids of the created networks.
    pub networks: BTreeSet<String>,
    /// The created endpoints. The value is true while the endpoint is joined.
    pub endpoints: BTreeMap<String, bool>,
    scope: &'static str,
    pools_made: u8,
    host: Option<Namespace>,
}

/// A plugin. It serves until it is dropped.
#[derive(Debug)]
pub struct ThirdParty {
    state: Arc<Mutex<State>>,
    served: Vec<JoinHandle<()>>,
    sockets: Vec<PathBuf>,
}

impl ThirdParty {
    /// Creates a plugin that is not listening yet. Its networks have `scope`, and it creates
    /// interfaces in `host`.
    pub fn new(scope: &'static str, host: Option<Namespace>) -> Self {
        let state = State {
            manner: Manner::Well,
            canned: BTreeMap::new(),
            unknown: BTreeSet::new(),
            calls: Vec::new(),
            pools: BTreeMap::new(),
            networks: BTreeSet::new(),
            endpoints: BTreeMap::new(),
            scope,
            pools_made: 0,
            host,
        };
        Self { state: Arc::new(Mutex::new(state)), served: Vec::new(), sockets: Vec::new() }
    }

    /// Locks the plugin's state.
    ///
    /// # Panics
    /// The lock is poisoned.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is not poisoned")
    }

    /// Counts the calls of a path.
    pub fn called(&self, path: &str) -> usize {
        self.state().calls.iter().filter(|(called, _)| called == path).count()
    }

    /// Listens on a Unix socket.
    ///
    /// # Panics
    /// The socket cannot be bound.
    pub fn listen(&mut self, path: &Path) {
        std::fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
        // Remove the socket of an earlier run, if any.
        let _ = std::fs::remove_file(path);
        let listener = UnixListener::bind(path).expect("a socket");
        self.sockets.push(path.to_owned());
        let state = self.state.clone();
        self.served.push(tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http::serve(stream, state.clone()));
            }
        }));
    }

    /// Listens on a loopback TCP port, and returns the port.
    ///
    /// # Panics
    /// No port can be bound.
    pub async fn listen_tcp(&mut self) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let state = self.state.clone();
        self.served.push(tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http::serve(stream, state.clone()));
            }
        }));
        port
    }

    /// Simulates a crash: removes the sockets, but keeps the state as if it were on disk.
    pub async fn die(&mut self) {
        for served in self.served.drain(..) {
            served.abort();
            // The listener is closed only when the task has ended.
            let _ = served.await;
        }
        for socket in &self.sockets {
            let _ = std::fs::remove_file(socket);
        }
    }

    /// Listens on the same Unix sockets again.
    pub fn revive(&mut self) {
        for socket in std::mem::take(&mut self.sockets) {
            self.listen(&socket);
        }
    }
}

impl Drop for ThirdParty {
    fn drop(&mut self) {
        for served in &self.served {
            served.abort();
        }
    }
}

/// Answers a call as a well-behaved plugin does.
async fn answer(state: &Mutex<State>, path: &str, body: &Value) -> Option<Value> {
    let locked = || state.lock().expect("the lock is not poisoned");
    {
        let mut state = locked();
        state.calls.push((path.to_owned(), body.clone()));
        if state.unknown.contains(path) {
            return None;
        }
        if let Some(canned) = state.canned.get(path) {
            return Some(canned.clone());
        }
    }
    if path.starts_with("/IpamDriver.") {
        return locked().ipam(path, body);
    }
    let text = |key: &str| body[key].as_str().unwrap_or_default().to_owned();
    let (network, endpoint) = (text("NetworkID"), text("EndpointID"));
    let host = locked().host.as_ref().map(|host| host.try_clone().expect("a descriptor"));
    match path {
        "/Plugin.Activate" => Some(json!({"Implements": ["NetworkDriver", "IpamDriver"]})),
        "/NetworkDriver.GetCapabilities" => Some(json!({"Scope": locked().scope})),
        "/NetworkDriver.CreateNetwork" => {
            if !locked().networks.insert(network.clone()) {
                return Some(json!({"Err": "network exists"}));
            }
            if let Some(host) = host {
                let gateway = body["IPv4Data"][0]["Gateway"].as_str().unwrap_or_default();
                links::bridge(&host, &network, gateway).await;
            }
            Some(json!({}))
        }
        "/NetworkDriver.DeleteNetwork" => {
            if let Some(host) = host {
                links::remove_bridge(&host, &network).await;
            }
            let known = locked().networks.remove(&network);
            Some(if known { json!({}) } else { json!({"Err": "no such network"}) })
        }
        "/NetworkDriver.CreateEndpoint" => {
            if locked().endpoints.insert(endpoint, false).is_some() {
                return Some(json!({"Err": "endpoint exists"}));
            }
            Some(json!({"Interface": {}}))
        }
        "/NetworkDriver.DeleteEndpoint" => {
            if let Some(host) = host {
                links::remove_pair(&host, &endpoint).await;
            }
            let known = locked().endpoints.remove(&endpoint).is_some();
            Some(if known { json!({}) } else { json!({"Err": "no such endpoint"}) })
        }
        "/NetworkDriver.Join" => {
            locked().endpoints.insert(endpoint.clone(), true);
            let Some(host) = host else { return Some(json!({})) };
            let name = links::pair(&host, &network, &endpoint).await;
            Some(json!({
                "InterfaceName": {"SrcName": name, "DstPrefix": "tp"},
                "Gateway": links::gateway(&host, &network).await,
                "StaticRoutes": [
                    {"Destination": "192.0.2.0/24", "RouteType": 1},
                ],
            }))
        }
        "/NetworkDriver.Leave" => {
            locked().endpoints.insert(endpoint, false);
            Some(json!({}))
        }
        "/NetworkDriver.EndpointOperInfo" => Some(json!({"Value": {"made": "by hand"}})),
        "/NetworkDriver.AllocateNetwork" => Some(json!({"Options": body["Options"]})),
        "/NetworkDriver.FreeNetwork"
        | "/NetworkDriver.DiscoverNew"
        | "/NetworkDriver.DiscoverDelete" => Some(json!({})),
        _ => None,
    }
}

impl State {
    /// An IPAM driver that allocates the lowest free address. Unspecified IPv4 pools come from
    /// 198.18.0.0/15.
    fn ipam(&mut self, path: &str, body: &Value) -> Option<Value> {
        let text = |key: &str| body[key].as_str().unwrap_or_default().to_owned();
        let pool_id = text("PoolID");
        let error = |text: &str| Some(json!({"Error": text}));
        match path {
            "/IpamDriver.GetCapabilities" => Some(json!({})),
            "/IpamDriver.GetDefaultAddressSpaces" => Some(json!({
                "LocalDefaultAddressSpace": "third-local",
                "GlobalDefaultAddressSpace": "third-global",
            })),
            "/IpamDriver.RequestPool" => {
                self.pools_made += 1;
                let pool = match text("Pool").as_str() {
                    "" if body["V6"] == true => format!("fd77:{:x}::/64", self.pools_made),
                    "" => format!("198.18.{}.0/24", self.pools_made),
                    pool => pool.to_owned(),
                };
                let id = format!("{}/{pool}/{}", text("AddressSpace"), self.pools_made);
                let parsed = pool.parse().expect("an agent asks for a pool");
                self.pools.insert(id.clone(), (parsed, BTreeSet::new()));
                Some(json!({"PoolID": id, "Pool": pool, "Data": {}}))
            }
            "/IpamDriver.ReleasePool" => match self.pools.remove(&pool_id) {
                Some(_) => Some(json!({})),
                None => error("no such pool"),
            },
            "/IpamDriver.RequestAddress" => {
                let Some((pool, taken)) = self.pools.get_mut(&pool_id) else {
                    return error("no such pool");
                };
                let address = match text("Address").as_str() {
                    "" => pool.iter().skip(1).find(|address| !taken.contains(address))?,
                    asked => asked.parse().expect("an agent asks for an address"),
                };
                if !taken.insert(address) {
                    return error("address is taken");
                }
                Some(json!({"Address": format!("{address}/{}", pool.prefix()), "Data": {}}))
            }
            "/IpamDriver.ReleaseAddress" => {
                let address: IpAddr = text("Address").parse().expect("an address");
                match self.pools.get_mut(&pool_id).map(|(_, taken)| taken.remove(&address)) {
                    Some(true) => Some(json!({})),
                    Some(false) | None => error("no such address"),
                }
            }
            _ => None,
        }
    }

    /// Clears pools and addresses, like a restarted plugin that kept them only in memory.
    pub fn forget_pools(&mut self) {
        self.pools.clear();
        self.pools_made = 0;
    }

    /// Returns all allocated addresses.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        self.pools.values().flat_map(|(_, taken)| taken.iter().copied()).collect()
    }
}
