//! Policies and traces at a port of Swarm's routing mesh.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use weft_agent_client::views::TraceStatus;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Container, Host, IMAGE, PATIENCE, eventually, eventually_within};

const POLICY: &str = "network: blue\ninterfaces: all\nisolate: {ingress: all}";

/// Forwards the host's own connections through the mesh with NAT, as the kernel may lack IPVS.
fn forward(host: &Host, task: &Container) {
    let key = task.inspect()["NetworkSettings"]["SandboxKey"].clone();
    let path = Path::new(key.as_str().expect("a path")).with_file_name("ingress_sbox");
    let (path, task) = (path.display(), task.addresses("ingress")[0]);
    let script = format!(
        r#"inside() {{ nsenter --net={path} "$@"; }}
        rules() {{
          echo "table ip test {{
            chain a {{ type nat hook $1 priority -120; tcp dport 8080 dnat to $2; }}
            chain b {{ type nat hook postrouting priority 90; tcp dport 8080 masquerade; }}
          }}"
        }}
        inside sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
        inside nft "$(rules prerouting {task})"
        nft "$(rules output "$(inside ip -o -4 addr show eth1 | sed 's,.*inet ,,; s,/.*,,')")""#
    );
    let mut command = Command::new("sh");
    command.args(["-ec", &script]);
    host.run_there(command).done();
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_trace_through_the_mesh_leaves_no_flow_and_names_the_policy() {
        let (docker, _) = super::super::identity::swarm().await;
        let command = format!(
            "service create --detach --no-resolve-image --constraint=node.role==worker \
             --name=web --network=blue --publish=8080:80 {IMAGE} sleep inf"
        );
        docker.engines[0].docker(&command.split(' ').collect::<Vec<_>>()).done();
        let runs = async || docker.engines[1].tasks("web").pop();
        let task = eventually_within(PATIENCE * 2, "the task runs", runs).await;
        let (host, sandbox) = (&docker.testbed.hosts[0], task.sandbox());
        let _server = Reporter::start(sandbox.namespace(), "web", 80);
        forward(host, &task);
        let to = SocketAddr::new(host.address(), 8080);
        reporter::reaches(&host.namespace, to).await;

        host.enforce(POLICY);
        assert!(reporter::tcp(&host.namespace, to, ATTEMPT).is_err());
        eventually("the trace names the policy", async || {
            let trace = host.trace("h1", "h1:8080");
            eprintln!("{}", trace.report.verdict);
            (trace.status == TraceStatus::Failed && trace.report.verdict.contains("policy `test`"))
                .then_some(())
        })
        .await;

        host.enforce(&format!("{POLICY}\nmode: audit"));
        let learn = || host.weft(&["policy", "learn", "blue"]).stdout;
        let (trace, learned) = (host.trace("h1", "h1:8080"), learn());
        assert!(trace.status == TraceStatus::Ok && !learned.contains("web"), "{learned}{trace:#?}");
        reporter::reaches(&host.namespace, to).await;
        let learned = learn();
        assert!(learned.contains("outside") && learned.contains("service:web"), "{learned}");
    }
}
