//! Reads an engine's API, which costs far less CPU time than starting `docker`.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use serde_json::Value;
use weft_datapath::kernel::namespace::Namespace;

use super::{Cli, PATIENCE};

impl Cli {
    /// Returns the response to a GET request, or `None` if the request fails.
    pub fn get(&self, path: &str) -> Option<Value> {
        let mut stream = UnixStream::connect(self.socket()).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).ok()?;
        // HTTP 1.0 has no chunked encoding.
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        serde_json::from_str(body).ok().filter(|_| head.split(' ').nth(1) == Some("200"))
    }

    /// Like [`Cli::get`], for a listing.
    pub fn list(&self, path: &str) -> Option<Vec<Value>> {
        serde_json::from_value(self.get(path)?).ok()
    }

    /// Opens a container's network namespace, if the container is running.
    pub fn namespace_of(&self, container: &str) -> Option<Namespace> {
        let inspected = self.get(&format!("/containers/{container}/json"))?;
        let process = inspected["State"]["Pid"].as_u64()?.try_into().ok()?;
        Namespace::open(self.entrance().namespace_of(process)).ok()
    }
}
