//! The server of the page.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use super::{Host, weft_binary};

/// `weft ui`, while it runs.
#[derive(Debug)]
pub struct Page {
    program: Child,
    /// `127.0.0.1:PORT`
    pub at: String,
    /// What it asks for.
    pub token: String,
}

impl Page {
    /// Starts it beside a host's agent, on this machine's loopback.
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

    /// What a program gets that asks by this name and with this token.
    pub fn asked(&self, path: &str, host: &str, token: &str) -> String {
        let mut stream = TcpStream::connect(&self.at).expect("it listens");
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\
             Connection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).expect("asked");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("answered");
        answer
    }

    /// The address that it printed.
    pub fn address(&self) -> String {
        format!("http://{}/#token={}", self.at, self.token)
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // A drop has nobody to tell.
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}
