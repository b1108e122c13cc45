//! A panic in a task of the agent's process.

use std::ffi::OsString;
use std::process::Command;

use weft_agent_daemon::app::App;
use weft_tests::testbed::{Testbed, Underlay};

/// The agent's arguments, one per line. Set only in the child process.
const ARGUMENTS: &str = "PANICKING_AGENT_ARGUMENTS";

/// No known input causes a panic, so the test runs its own executable as an agent, with an extra
/// task that panics.
#[test]
fn a_task_that_panics_ends_the_agent_with_an_error() {
    if let Ok(arguments) = std::env::var(ARGUMENTS) {
        let arguments = ["weft"].into_iter().chain(arguments.lines()).map(OsString::from);
        let _ = weft_agent::commands::run(arguments, async |config, _| {
            let _app = App::bind(config).await?;
            drop(tokio::spawn(async { panic!("planted") }).await);
            Ok(())
        });
        return;
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut testbed = Testbed::new(Underlay::V4).await;
        testbed.add_host().await;
        let host = &testbed.hosts[0];
        let agent = host.agent_command(&[]);
        let arguments: Vec<_> = agent.get_args().map(|word| word.to_string_lossy()).collect();
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("a_task_that_panics_ends_the_agent_with_an_error");
        child.envs(agent.get_envs().filter_map(|(key, value)| Some((key, value?))));
        let ran = host.run_agent(child.env(ARGUMENTS, arguments.join("\n")));
        assert_eq!(ran.code, 1, "{ran:?}");
        host.finds("agent", "planted").await;
    });
}
