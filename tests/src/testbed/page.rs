//! Runs the web UI's server.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use super::{Host, PATIENCE, weft_binary};

/// A running `weft ui`.
#[derive(Debug)]
pub struct Page {
    program: Child,
    /// The address that the server listens on, as `127.0.0.1:PORT`.
    pub at: String,
    /// The bearer token that the server requires.
    pub token: String,
}

impl Page {
    /// Starts the server for a host's agent, on this machine's loopback interface.
    pub fn of(host: &Host) -> Self {
        let mut program = Command::new(weft_binary())
            .arg("ui")
            .env("WEFT_SOCKET", host.client.socket())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("weft ui starts");
        let mut line = String::new();
        let printed = program.stdout.take().expect("its output");
        BufReader::new(printed).read_line(&mut line).expect("an address");
        let (at, token) = line.trim().split_once("/#token=").expect("an address and a token");
        let at = at.strip_prefix("http://").expect("an address").to_owned();
        Self { program, at, token: token.to_owned() }
    }

    /// Sends a GET request with this `Host` header and token, and returns the raw response.
    pub fn asked(&self, path: &str, host: &str, token: &str) -> String {
        self.send(&format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\
             Connection: close\r\n\r\n"
        ))
    }

    /// Sends an authorised request that announces a body, but not the body. Returns the response.
    pub fn post_without_body(&self) -> String {
        self.send(&format!(
            "POST /api/cluster/trace HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\
             Content-Type: application/json\r\nContent-Length: 9\r\nConnection: close\r\n\r\n",
            self.token
        ))
    }

    fn send(&self, request: &str) -> String {
        let mut stream = TcpStream::connect(&self.at).expect("it listens");
        stream.set_read_timeout(Some(PATIENCE)).expect("an option");
        stream.write_all(request.as_bytes()).expect("asked");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("answered");
        answer
    }

    /// The URL that the server printed.
    pub fn address(&self) -> String {
        format!("http://{}/#token={}", self.at, self.token)
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // `drop` cannot report errors.
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}
