//! A mock Docker Engine. It sends the calls recorded from versions 20.10.24, 26.1.5 and 28.5.2, in
//! each version's format and order.

use std::cell::Cell;

use serde_json::{Value, json};
use weft_tests::transcript::{Caller, Reply};

/// The port mapping for `-p 8080:80`.
const PORT: &str =
    r#"[{"Proto":6,"IP":"","Port":80,"HostIP":"","HostPort":8080,"HostPortEnd":8080}]"#;

const PROGRAM_EXTERNAL: &str = "NetworkDriver.ProgramExternalConnectivity";

/// An engine version whose calls were recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Version {
    V20,
    V26,
    V28,
}

impl Version {
    pub(crate) const ALL: [Self; 3] = [Self::V20, Self::V26, Self::V28];
}

/// A mock engine, standalone or in a Swarm.
pub(crate) struct Engine {
    pub(crate) version: Version,
    /// The namespace of new containers. By default, each gets a path that does not exist.
    pub(crate) sandbox: Option<String>,
    caller: Caller,
    /// The number of objects created so far, used to generate ids.
    made: Cell<u32>,
}

/// The options of `docker network create`.
#[derive(Debug, Clone, Default)]
pub(crate) struct NetworkSpec {
    /// The value of `--subnet`, or empty if omitted.
    pub(crate) subnet: &'static str,
    /// The value of `--ip-range`, or empty if omitted.
    pub(crate) range: &'static str,
    /// The value of `--aux-address`, or empty if omitted.
    pub(crate) aux_address: &'static str,
    /// Whether `--ipv4=false` is given. That flag exists since engine version 28.
    pub(crate) no_v4: bool,
    pub(crate) v6: bool,
    pub(crate) internal: bool,
    /// The driver options, given with `-o`.
    pub(crate) options: Value,
}

/// A pool allocated to the engine.
#[derive(Debug, Clone)]
struct Pool {
    id: Value,
    subnet: Value,
    gateway: Value,
}

/// The engine's record of a network.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    pub(crate) id: String,
    pools: Vec<Pool>,
    wanted: NetworkSpec,
}

/// The engine's record of a container interface.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    network: Network,
    id: String,
    pub(crate) addresses: Vec<Value>,
    options: Value,
    /// The response to `Join`.
    pub(crate) joined: Value,
}

impl Engine {
    /// Starts an engine of this version.
    pub(crate) fn start(version: Version, caller: Caller) -> Self {
        let engine = Self { version, sandbox: None, caller, made: Cell::default() };
        engine.restart();
        engine
    }

    /// Sends the calls that an engine makes to each plugin at startup.
    pub(crate) fn restart(&self) {
        let plugin = self.call("Plugin.Activate", &json!({}));
        assert_eq!(plugin["Implements"], json!(["NetworkDriver", "IpamDriver"]));
        self.call("NetworkDriver.GetCapabilities", &json!({}));
        self.call("IpamDriver.GetCapabilities", &json!({}));
        if self.version == Version::V20 {
            self.spaces();
        }
    }

    /// Sends a call that must succeed, and returns the response.
    pub(crate) fn call(&self, path: &str, body: &Value) -> Value {
        let reply = self.send(path, body);
        let context = (self.version, path, body, &reply);
        assert_eq!((reply.status, reply.error()), (200, None), "{context:?}");
        reply.body
    }

    /// Sends a call that must fail with an error containing `word`.
    pub(crate) fn refused(&self, path: &str, body: &Value, word: &str) {
        let reply = self.send(path, body);
        assert!(reply.error().is_some_and(|error| error.contains(word)), "{path}: {reply:?}");
    }

    fn send(&self, path: &str, body: &Value) -> Reply {
        let host = if self.version == Version::V20 { "" } else { "plugin.moby.localhost" };
        let text = body.to_string();
        let head = format!(
            "POST /{path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: Go-http-client/1.1\r\n\
             Content-Length: {}\r\nAccept: application/vnd.docker.plugins.v1.2+json\r\n\
             Connection: close\r\n\r\n",
            text.len()
        );
        self.caller.send(&[head.as_bytes(), text.as_bytes()].concat())
    }

    fn id(&self, digits: usize) -> String {
        self.made.set(self.made.get() + 1);
        // Engines truncate ids, so the first digits must be unique.
        let start = format!("{:02}{:010}", self.version as u32, self.made.get());
        format!("{start:0<digits$}")
    }

    fn spaces(&self) {
        let spaces = self.call("IpamDriver.GetDefaultAddressSpaces", &json!({}));
        assert_eq!(spaces["LocalDefaultAddressSpace"], "weft-local");
    }

    /// Sends the calls of `docker network create --ipam-opt network=NAME`.
    pub(crate) fn create(&self, name: &str, wanted: &NetworkSpec) -> Network {
        if self.version > Version::V20 {
            self.spaces();
        }
        let mut pools = Vec::new();
        let families = [(false, !wanted.no_v4), (true, wanted.v6)];
        for (v6, _) in families.into_iter().filter(|(_, is_on)| *is_on) {
            if self.version == Version::V28 {
                self.spaces();
            }
            let subnet = if v6 { "" } else { wanted.subnet };
            let range = if v6 { "" } else { wanted.range };
            let pool = self.call(
                "IpamDriver.RequestPool",
                &json!({"AddressSpace": "weft-local", "Pool": subnet, "SubPool": range,
                        "Options": {"network": name}, "V6": v6}),
            );
            let options = json!({"RequestAddressType": "com.docker.network.gateway"});
            let gateway = self.address(&pool["PoolID"], "", &options);
            if !v6 && !wanted.aux_address.is_empty() {
                self.address(&pool["PoolID"], wanted.aux_address, &Value::Null);
            }
            pools.push(Pool { id: pool["PoolID"].clone(), subnet: pool["Pool"].clone(), gateway });
        }
        let network = Network { id: self.id(64), pools, wanted: wanted.clone() };
        self.call("NetworkDriver.CreateNetwork", &self.creation(&network));
        network
    }

    /// The body of `CreateNetwork`.
    fn creation(&self, network: &Network) -> Value {
        let wanted = &network.wanted;
        let generic = if wanted.options.is_null() { json!({}) } else { wanted.options.clone() };
        let mut options = json!({"com.docker.network.generic": generic,
                                 "com.docker.network.enable_ipv6": wanted.v6});
        if self.version == Version::V28 {
            options["com.docker.network.enable_ipv4"] = json!(!wanted.no_v4);
        }
        if wanted.internal {
            options["com.docker.network.internal"] = json!(true);
        }
        let mut data = [Vec::new(), Vec::new()];
        for pool in &network.pools {
            let is_v6 = pool.subnet.as_str().is_some_and(|subnet| subnet.contains(':'));
            let mut one = json!({"AddressSpace": "weft-local", "Pool": pool.subnet,
                                 "Gateway": pool.gateway});
            if !is_v6 && !wanted.aux_address.is_empty() {
                one["AuxAddresses"] = json!({"r1": format!("{}/16", wanted.aux_address)});
            }
            data[usize::from(is_v6)].push(one);
        }
        json!({"NetworkID": network.id, "Options": options, "IPv4Data": data[0],
               "IPv6Data": data[1]})
    }

    fn address(&self, pool: &Value, address: &str, options: &Value) -> Value {
        let body = json!({"PoolID": pool, "Address": address, "Options": options});
        self.call("IpamDriver.RequestAddress", &body)["Address"].clone()
    }

    /// Sends the calls of `docker run --ip ADDRESS -p 8080:80`. An empty `address` requests any
    /// address, and `more` adds endpoint options.
    pub(crate) fn run(&self, network: &Network, address: &str, more: &Value) -> Endpoint {
        let id = self.id(64);
        let vendor = match self.version {
            Version::V20 | Version::V26 => "02:42:0a:00",
            Version::V28 => "a6:f6:d7:29",
        };
        let mac = format!("{vendor}:{:02}:{:02}", self.version as u32, self.made.get() % 100);
        let options = json!({"com.docker.network.endpoint.macaddress": mac});
        let asked = |pool: &Pool| self.address(&pool.id, address, &options);
        let addresses: Vec<Value> = network.pools.iter().map(asked).collect();
        let mut interface = json!({"Address": "", "AddressIPv6": "", "MacAddress": mac});
        for address in &addresses {
            let is_v6 = address.as_str().is_some_and(|address| address.contains(':'));
            interface[if is_v6 { "AddressIPv6" } else { "Address" }] = address.clone();
        }
        let ports: Value = serde_json::from_str(PORT).expect("a port");
        let exposed = json!([{"Proto": 6, "Port": 80}]);
        let options = json!({"com.docker.network.endpoint.exposedports": exposed,
                             "com.docker.network.portmap": ports});
        // On an internal network, the engine sends no ports before `Join`.
        let mut sent = if network.wanted.internal { json!({}) } else { options.clone() };
        if let (Some(sent), Some(more)) = (sent.as_object_mut(), more.as_object()) {
            sent.extend(more.clone());
        }
        let body = json!({"NetworkID": network.id, "EndpointID": id, "Interface": interface,
                          "Options": sent});
        self.call("NetworkDriver.CreateEndpoint", &body);
        let network = network.clone();
        let mut endpoint = Endpoint { network, id, addresses, options, joined: Value::Null };
        let sandbox = format!("/var/run/docker/netns/{}", &endpoint.id[..12]);
        let mut body = endpoint.body();
        body["SandboxKey"] = json!(self.sandbox.as_ref().unwrap_or(&sandbox));
        body["Options"] = endpoint.options.clone();
        endpoint.joined = self.call("NetworkDriver.Join", &body);
        let name = more["com.docker.network.endpoint.ifname"].as_str().unwrap_or("eth0");
        assert_eq!(endpoint.joined["InterfaceName"]["DstPrefix"], name.trim_end_matches('0'));
        if self.version == Version::V28 {
            self.info(&endpoint);
        }
        endpoint
    }

    /// Sends `EndpointOperInfo`, and returns the port mappings. An engine sends this call for
    /// `docker inspect`, and since version 28 also for each join.
    pub(crate) fn info(&self, endpoint: &Endpoint) -> Value {
        let info = self.call("NetworkDriver.EndpointOperInfo", &endpoint.body());
        assert!(info["Value"]["com.docker.network.endpoint.macaddress"].is_string(), "{info}");
        info["Value"]["com.docker.network.portmap"].clone()
    }

    /// Sends `ProgramExternalConnectivity`, which gives the container egress through this endpoint
    /// and publishes port 8080.
    pub(crate) fn program_external(&self, endpoint: &Endpoint) {
        self.call(PROGRAM_EXTERNAL, &self.external_body(endpoint));
        assert_eq!(self.info(endpoint)[0]["HostPort"], 8080);
    }

    /// Like `program_external`, but expects an error because another endpoint has the port.
    pub(crate) fn program_external_fails(&self, endpoint: &Endpoint) {
        self.refused(PROGRAM_EXTERNAL, &self.external_body(endpoint), "is in use");
    }

    fn external_body(&self, endpoint: &Endpoint) -> Value {
        let mut body = endpoint.body();
        body["Options"] = endpoint.options.clone();
        if self.version == Version::V28 {
            body["Options"]["com.docker.network.driver.private.no_proxy_6to4"] = json!(false);
        }
        body
    }

    pub(crate) fn revoke_external(&self, endpoint: &Endpoint) {
        self.call("NetworkDriver.RevokeExternalConnectivity", &endpoint.body());
    }

    /// Sends the calls of `docker rm -f`.
    pub(crate) fn remove(&self, endpoint: &Endpoint) {
        self.call("NetworkDriver.Leave", &endpoint.body());
        self.call("NetworkDriver.DeleteEndpoint", &endpoint.body());
        for (pool, address) in endpoint.network.pools.iter().zip(&endpoint.addresses) {
            self.release(&pool.id, address);
        }
    }

    fn release(&self, pool: &Value, address: &Value) {
        let address = address.as_str().and_then(|text| text.split('/').next());
        self.call("IpamDriver.ReleaseAddress", &json!({"PoolID": pool, "Address": address}));
    }

    /// Sends the calls of `docker network rm`.
    pub(crate) fn remove_network(&self, network: &Network) {
        for pool in &network.pools {
            self.release(&pool.id, &pool.gateway);
            let is_v4 = pool.subnet.as_str().is_some_and(|subnet| subnet.contains('.'));
            if is_v4 && !network.wanted.aux_address.is_empty() {
                self.release(&pool.id, &json!(network.wanted.aux_address));
            }
            self.call("IpamDriver.ReleasePool", &json!({"PoolID": pool.id}));
        }
        self.call("NetworkDriver.DeleteNetwork", &json!({"NetworkID": network.id}));
    }
}

impl Endpoint {
    fn body(&self) -> Value {
        json!({"NetworkID": self.network.id, "EndpointID": self.id})
    }
}
