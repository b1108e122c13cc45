//! Headless Chromium, driven by the DevTools protocol over two pipes.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Instant;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{PATIENCE, POLL_INTERVAL};

/// Chromium reads requests from descriptor 3 and writes responses to descriptor 4.
const START: &str = r#"exec chromium --remote-debugging-pipe "$@" 3<&0 4>&1 </dev/null >&2"#;
/// Flags that keep the browser from contacting other machines.
const OFFLINE_FLAGS: [&str; 3] = [
    "--disable-background-networking",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

/// A browser with one tab.
#[derive(Debug)]
pub struct Browser {
    program: Child,
    messages: Receiver<Value>,
    tab: Option<Value>,
    calls: u64,
    _profile: TempDir,
}

impl Browser {
    /// Starts a browser with an empty tab.
    pub fn start() -> Self {
        let profile = tempfile::tempdir().expect("a directory");
        let mut program = Command::new("sh")
            .args(["-c", START, "sh", "--headless=new", "--no-sandbox", "--disable-gpu"])
            .args(OFFLINE_FLAGS)
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .env("TMPDIR", profile.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .expect("a shell");
        let said = BufReader::new(program.stdout.take().expect("a pipe"));
        let (sender, messages) = channel();
        thread::spawn(move || {
            let mut all =
                said.split(0).map_while(|bytes| serde_json::from_slice(&bytes.ok()?).ok());
            all.try_for_each(|message| sender.send(message))
        });
        let mut browser = Self { program, messages, tab: None, calls: 0, _profile: profile };
        let made = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": made["targetId"], "flatten": true });
        browser.tab = Some(browser.call("Target.attachToTarget", attach)["sessionId"].take());
        browser
    }

    /// Calls a DevTools method and returns its result, or null on an error.
    pub fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.calls += 1;
        let mut call = json!({ "id": self.calls, "method": method, "params": parameters });
        if let Some(tab) = &self.tab {
            call["sessionId"] = tab.clone();
        }
        let needed = "chromium, which `scripts/setup engine` installs, answers";
        let pipe = self.program.stdin.as_mut().expect("a pipe");
        pipe.write_all(format!("{call}\0").as_bytes()).expect(needed);
        loop {
            let mut message = self.messages.recv_timeout(PATIENCE).expect(needed);
            if message["id"] == self.calls {
                return message["result"].take();
            }
        }
    }

    /// Loads a page from scratch.
    pub fn open(&mut self, address: &str) {
        for url in ["about:blank", address] {
            self.call("Page.navigate", json!({ "url": url }));
        }
    }

    /// Evaluates a JavaScript expression in the page. Returns null on an error.
    pub fn value(&mut self, expression: &str) -> Value {
        let asked =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        self.call("Runtime.evaluate", asked)["result"]["value"].take()
    }

    /// Waits until an expression is true.
    pub fn until(&mut self, expression: &str) {
        let begin = Instant::now();
        while self.value(expression) != true {
            if begin.elapsed() > PATIENCE {
                panic!("not `{expression}` in {}", self.value("document.body.innerText"));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the page's visible text contains `words`.
    pub fn shows(&mut self, words: &str) {
        self.until(&format!("document.body.innerText.includes({})", json!(words)));
    }

    /// Saves the viewport as a PNG file.
    ///
    /// # Panics
    /// The file cannot be written.
    pub fn screenshot(&mut self, path: &std::path::Path) {
        use base64::prelude::{BASE64_STANDARD, Engine};
        let image = self.call("Page.captureScreenshot", json!({}));
        let bytes = BASE64_STANDARD.decode(image["data"].as_str().expect("an image"));
        std::fs::write(path, bytes.expect("Base64")).expect("a file");
    }

    /// Types `text`. `\t` presses Tab, and `\r` presses Enter.
    pub fn types(&mut self, text: &str) {
        for key in text.chars() {
            let code = u32::from(key);
            let mut event = match key {
                '\t' => json!({ "key": "Tab", "windowsVirtualKeyCode": code }),
                '\r' => json!({ "key": "Enter", "windowsVirtualKeyCode": code, "text": key }),
                _ => json!({ "text": key }),
            };
            for kind in ["keyDown", "keyUp"] {
                event["type"] = kind.into();
                self.call("Input.dispatchKeyEvent", event.clone());
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // `drop` cannot report errors.
        let _ = killpg(Pid::from_raw(self.program.id().cast_signed()), Signal::SIGKILL);
        let _ = self.program.wait();
    }
}
