//! Builds and controls `probe.c`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::PATIENCE;

pub(super) const ECHO_PORT: u16 = 7000;
pub(super) const NO_REPLY: &str = "no-reply";

/// Fills the directory that containers mount as `/bin`.
pub(super) fn build(directory: &Path) {
    fs::create_dir_all(directory).expect("a directory");
    fs::write(directory.join("probe.c"), include_str!("probe.c")).expect("a file");
    for (compiler, program) in [("cc", "glibc"), ("musl-gcc", "musl")] {
        let arguments = ["-static", "-pthread", "probe.c", "-o", program];
        let output = Command::new(compiler).current_dir(directory).args(arguments).output();
        let output = output
            .unwrap_or_else(|error| panic!("{compiler}: {error}; run `scripts/setup engine`"));
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    fs::copy("/bin/busybox", directory.join("busybox")).expect("busybox-static is installed");
    std::os::unix::fs::symlink("busybox", directory.join("sh")).expect("a link");
}

/// A probe program that runs outside any container.
pub(super) struct HostProbe(Child);

impl HostProbe {
    pub(super) fn start(directory: &Path, name: &str, namespace: &Namespace) -> Self {
        let mut command = Command::new(directory.join("glibc"));
        command.arg(name).arg(directory.join(name));
        Self(run_in(namespace, || command.spawn()).expect("the namespace").expect("a probe"))
    }
}

impl Drop for HostProbe {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A control connection. Its flow stays open until the connection closes.
pub(super) struct Control(BufReader<UnixStream>);

impl Control {
    /// Waits for a probe that is still starting.
    pub(super) fn open(socket: &Path) -> Self {
        let deadline = Instant::now() + PATIENCE;
        let stream = loop {
            match UnixStream::connect(socket) {
                Ok(stream) => break stream,
                Err(error) => assert!(Instant::now() < deadline, "{}: {error}", socket.display()),
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        Self(BufReader::new(stream))
    }

    pub(super) fn send(&mut self, command: &str) {
        self.0.get_mut().write_all(format!("{command}\n").as_bytes()).expect("the probe runs");
    }

    pub(super) fn receive(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.0.read_line(&mut line).expect("a response"), 0, "the probe has exited");
        line
    }
}
