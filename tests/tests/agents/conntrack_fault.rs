//! Makes the kernel refuse an agent's deletion of a conntrack entry.

use std::path::PathBuf;

use weft_tests::testbed::{Testbed, eventually};

use crate::filters::preload;

pub(crate) struct ConntrackFault {
    switch: PathBuf,
}

impl ConntrackFault {
    /// Restarts the first host's agent with the library that causes the fault.
    pub(crate) async fn install(testbed: &mut Testbed) -> Self {
        let switch = preload(testbed, include_str!("conntrack_fault/refused_deletion.c"));
        testbed.hosts[0].stop();
        testbed.hosts[0].start(&[]);
        testbed.settled().await;
        Self { switch }
    }

    /// Runs `cause`, and waits until the kernel has refused the deletion that follows.
    pub(crate) async fn refuse_one_deletion(&self, cause: impl AsyncFnOnce()) {
        std::fs::write(&self.switch, "").expect("a file");
        cause().await;
        eventually("a deletion is refused", async || (!self.switch.exists()).then_some(())).await;
    }
}
