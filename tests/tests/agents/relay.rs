//! The Swarm's relay plugin while its agent is stopped.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;
use weft_tests::callers::plugins;
use weft_tests::testbed::{PATIENCE, eventually, weft_binary};
use weft_tests::transcript::Caller;

const OPEN_FILES_MAX: usize = 32;
const CONNECTIONS_MAX: usize = 256;

/// A relay process whose `/run` is a temporary directory.
struct Relay {
    process: Child,
    run: TempDir,
}

impl Relay {
    async fn start(open_files_max: usize) -> Self {
        let run = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(run.path().join("docker/plugins")).expect("a directory");
        let script = format!(
            "mount --bind \"$1\" /run && ulimit -n {open_files_max} && \
             exec -a /bin/weft-relay \"$0\""
        );
        let process = Command::new("unshare")
            .args(["--mount", "bash", "-c", &script])
            .args([weft_binary().as_path(), run.path()])
            .stdout(File::create(run.path().join("log")).expect("a log file"))
            .spawn()
            .expect("the relay starts");
        let relay = Self { process, run };
        eventually("the relay listens", async || UnixStream::connect(relay.socket()).ok()).await;
        relay
    }

    fn socket(&self) -> PathBuf {
        self.run.path().join("docker/plugins/weft.sock")
    }

    fn log(&self) -> String {
        fs::read_to_string(self.run.path().join("log")).expect("a log file")
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_answers_the_handshake_as_the_agent_does() {
    let (testbed, _) = plugins(1, "local", "").await;
    let agent = Caller::new(testbed.hosts[0].run_dir().join("plugins/weft-swarm/agent.sock"));
    let relay = Relay::start(OPEN_FILES_MAX).await;
    let engine = Caller::new(relay.socket());
    for path in [
        "Plugin.Activate",
        "NetworkDriver.GetCapabilities",
        "IpamDriver.GetCapabilities",
        "IpamDriver.GetDefaultAddressSpaces",
    ] {
        assert_eq!(engine.call(path, json!({})), agent.call(path, json!({})), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_recovers_after_running_out_of_file_descriptors() {
    let relay = Relay::start(OPEN_FILES_MAX).await;
    let connections: Vec<_> =
        (0..OPEN_FILES_MAX).filter_map(|_| UnixStream::connect(relay.socket()).ok()).collect();
    let is_logged = async || relay.log().contains("(os error 24)").then_some(());
    eventually("the relay logs EMFILE", is_logged).await;
    drop(connections);
    let reply = Caller::new(relay.socket()).call("NetworkDriver.GetCapabilities", json!({}));
    assert_eq!(reply["Scope"], "global");
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_past_the_relays_limit_wait_for_a_free_slot() {
    let relay = Relay::start(4 * CONNECTIONS_MAX).await;
    let call = || {
        let mut stream = UnixStream::connect(relay.socket()).expect("a connection");
        stream.write_all(b"POST /Plugin.Activate HTTP/1.1\r\n\r\n").expect("a request");
        stream
    };
    let is_answered = |stream: &mut UnixStream, timeout| {
        stream.set_read_timeout(Some(timeout)).expect("a timeout");
        stream.read_exact(&mut [0]).is_ok()
    };
    let mut served: Vec<_> = (0..CONNECTIONS_MAX).map(|_| call()).collect();
    assert!(served.iter_mut().all(|stream| is_answered(stream, PATIENCE)));
    let mut waiting = call();
    assert!(!is_answered(&mut waiting, Duration::from_millis(300)));
    served.pop();
    assert!(is_answered(&mut waiting, PATIENCE));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_has_closed_its_sending_side_gets_a_delayed_response() {
    let relay = Relay::start(OPEN_FILES_MAX).await;
    let mut stream = UnixStream::connect(relay.socket()).expect("a connection");
    stream.write_all(b"POST /NetworkDriver.Join HTTP/1.1\r\n\r\n").expect("a request");
    stream.shutdown(std::net::Shutdown::Write).expect("a connection");
    // No agent runs, so the call must wait. A closed connection would read as end of file.
    stream.set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout");
    let read = stream.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(read, Err(std::io::ErrorKind::WouldBlock));
}
