//! Starts agents as Docker plugins, and calls them as an engine would.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::testbed::{Testbed, Underlay};
use crate::transcript::{Caller, Reply};

/// Creates a cluster of agents that are Docker plugins with this scope and configuration.
///
/// # Panics
/// Without root.
pub async fn plugins(hosts: usize, scope: &str, config: &str) -> (Testbed, Vec<Caller>) {
    let mut testbed = Testbed::new(Underlay::V4).await;
    let mut callers = Vec::new();
    for host in 0..hosts {
        testbed.add_host().await;
        let file = testbed.path(&format!("h{}/weft.toml", host + 1));
        std::fs::write(file, config).expect("a file");
        start(&mut testbed, host, scope);
        callers.push(Caller::new(socket(&testbed, host)));
    }
    for host in &mut testbed.hosts {
        host.answers().await;
    }
    testbed.hosts[0].client.init(&crate::testbed::unencrypted()).await.expect("init");
    for host in 1..hosts {
        testbed.join(host).await;
    }
    testbed.settled().await;
    (testbed, callers)
}

/// Restarts a host's agent.
///
/// # Panics
/// The agent does not start.
pub async fn start_again(testbed: &mut Testbed, host: usize, scope: &str) {
    start(testbed, host, scope);
    testbed.hosts[host].answers().await;
    testbed.settled().await;
}

/// Starts the agent of a host as a plugin.
///
/// # Panics
/// The agent cannot be started.
pub fn start(testbed: &mut Testbed, host: usize, scope: &str) {
    let socket = socket(testbed, host);
    let text = socket.to_str().expect("a path of ours").to_owned();
    testbed.hosts[host].start(&["--docker-socket", &text, "--docker-scope", scope]);
}

/// The path of a host's plugin socket.
pub fn socket(testbed: &Testbed, host: usize) -> PathBuf {
    testbed.hosts[host].run_dir().join("plugins/weft.sock")
}

/// The name of the IPAM address space that the plugin offers to standalone engines.
const SPACE: &str = "weft-local";

impl Caller {
    /// Calls the plugin and returns the response body.
    ///
    /// # Panics
    /// The plugin returns an error.
    pub fn call(&self, path: &str, body: Value) -> Value {
        let reply = self.post(path, &body);
        assert_eq!((reply.status, reply.error()), (200, None), "{path} {body}");
        reply.body
    }

    /// Calls the plugin and expects an error that contains all of `words`.
    ///
    /// # Panics
    /// There is no such error.
    pub fn refused(&self, path: &str, body: Value, words: &[&str]) {
        let reply = self.post(path, &body);
        let message = reply.error().unwrap_or_default();
        for word in words {
            assert!(message.contains(word), "`{word}` is not in {reply:?} to {path} {body}");
        }
    }

    /// Requests a pool of the named cluster network, and returns the pool's id.
    pub fn pool(&self, network: &str, subnet: &str) -> Value {
        let options = json!({"network": network});
        let body = json!({"AddressSpace": SPACE, "Pool": subnet, "Options": options});
        self.call("IpamDriver.RequestPool", body)["PoolID"].clone()
    }

    /// Requests and returns the gateway address. An empty `address` requests any address.
    pub fn gateway(&self, pool: &Value, address: &str) -> Value {
        let options = json!({"RequestAddressType": "com.docker.network.gateway"});
        let body = json!({"PoolID": pool, "Address": address, "Options": options});
        self.call("IpamDriver.RequestAddress", body)["Address"].clone()
    }

    /// Requests an endpoint address. An empty `address` requests any address.
    pub fn ask_address(&self, pool: &Value, address: &str, mac: &str) -> Reply {
        let options = json!({"com.docker.network.endpoint.macaddress": mac});
        let body = json!({"PoolID": pool, "Address": address, "Options": options});
        self.post("IpamDriver.RequestAddress", &body)
    }

    /// Allocates an endpoint address, and asserts success.
    pub fn address(&self, pool: &Value, address: &str, mac: &str) -> Value {
        let reply = self.ask_address(pool, address, mac);
        assert_eq!((reply.status, reply.error()), (200, None), "{address} {mac}");
        reply.body["Address"].clone()
    }

    /// Creates a network with one subnet.
    pub fn network(&self, id: &str, subnet: &str, gateway: &Value, options: Value) {
        let data = json!([{"AddressSpace": SPACE, "Pool": subnet, "Gateway": gateway}]);
        let body = json!({"NetworkID": id, "IPv4Data": data, "IPv6Data": [], "Options": options});
        self.call("NetworkDriver.CreateNetwork", body);
    }

    /// Requests a pool and its gateway, and creates the network. Returns the pool's id.
    pub fn whole_network(&self, id: &str, name: &str, subnet: &str) -> Value {
        let pool = self.pool(name, subnet);
        let gateway = self.gateway(&pool, "");
        self.network(id, subnet, &gateway, json!({}));
        pool
    }

    /// Deletes a network as an engine does, and releases its addresses and pool.
    pub fn remove_network(&self, id: &str, pool: &Value, addresses: &[&str]) {
        self.call("NetworkDriver.DeleteNetwork", json!({"NetworkID": id}));
        for address in addresses {
            let body = json!({"PoolID": pool, "Address": address});
            self.call("IpamDriver.ReleaseAddress", body);
        }
        self.call("IpamDriver.ReleasePool", json!({"PoolID": pool}));
    }

    /// Creates an endpoint without joining it to a sandbox.
    pub fn endpoint(&self, network: &str, endpoint: &str, address: &Value, mac: &str) {
        let interface = json!({"Address": address, "MacAddress": mac});
        let body = json!({"NetworkID": network, "EndpointID": endpoint, "Interface": interface});
        self.call("NetworkDriver.CreateEndpoint", body);
    }
}

/// A network or endpoint id in the engine's format.
pub fn engine_id(number: u32) -> String {
    format!("{number:064x}")
}
