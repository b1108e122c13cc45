//! The records that 0.4.0 first stored: voters, invitations, a waiting policy and a network with
//! `--docker`.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weft_api::NodeId;
use weft_tests::testbed::policy::{Sink, send};
use weft_tests::testbed::{Clock, Docker, Host, Ran, Testbed, eventually, knows};

use super::{HOSTS, copy};

const FILE: &str = "records.json";
/// The files of the two invitations.
const ACTIVE: &str = "active-invitation";
const REVOKED: &str = "revoked-invitation";
const WAITING_POLICY: &str =
    "name: early\nnetwork: later\ndeny: [{from: name:denied, to: name:server}]";
const DOCKER_NETWORK: &str = "provisioned";
const DOCKER_SUBNET: &str = "10.75.0.0/24";
/// The age of a recording on the restored agents' clocks. An invitation lasts at most 90 days.
const AGE_SECONDS: i64 = 24 * 3600;

/// What the recorded agents reported before they were stopped.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Records {
    /// Seconds since the Unix epoch.
    recorded_at: i64,
    voters: Vec<NodeId>,
    invitations: Vec<Value>,
    waiting_policy: String,
}

fn weft(host: &Host, command: &str) -> Ran {
    host.weft(&command.split(' ').collect::<Vec<_>>())
}

fn now() -> i64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970");
    elapsed.as_secs().try_into().expect("a number of seconds")
}

/// Waits until all voters are reachable members, and returns them.
async fn voters(host: &Host) -> Vec<NodeId> {
    eventually(&format!("{} reaches all voters", host.name), async || {
        let status = host.client.quorum_status().await.ok()?;
        let voters = status.nodes.iter().filter(|node| node.voter).map(|node| node.id);
        (status.enabled && status.reachable_voters == status.voters).then(|| voters.collect())
    })
    .await
}

/// The fields of each invitation that must survive an upgrade.
fn invitations(host: &Host) -> Vec<Value> {
    let mut all: Vec<Value> = weft(host, "invite ls --all --json").json();
    all.sort_by_key(|one| one["id"].to_string());
    all.iter().map(|one| json!([one["id"], one["state"], one["uses"], one["used"]])).collect()
}

fn policy_is_waiting(host: &Host) -> bool {
    let policies: Vec<Value> = weft(host, "policy ls --network later --json").json();
    let [policy] = &policies[..] else { panic!("not one policy: {policies:?}") };
    policy["waiting"] == true
}

/// Creates the records, and saves their description in `directory`. A later key rotation would end
/// the invitations.
pub(super) async fn record(hosts: &[Host], directory: &Path) {
    let [first, second] = hosts else { panic!("two hosts") };
    let invite = |name: &str| {
        let path = directory.join(name).display().to_string();
        first.weft(&["invite", "--ttl", "90d", "-o", &path]).done();
    };
    invite(REVOKED);
    first.weft(&["invite", "rm", invitations(first)[0][0].as_str().expect("an id")]).done();
    invite(ACTIVE);
    second.apply_policy(WAITING_POLICY, &["--before-network"]).done();
    weft(first, &format!("network create {DOCKER_NETWORK} --docker --subnet {DOCKER_SUBNET}"))
        .done();
    knows(&second.client, DOCKER_NETWORK).await;

    let records = Records {
        recorded_at: now(),
        voters: voters(first).await,
        invitations: invitations(first),
        waiting_policy: weft(first, "policy inspect early").stdout,
    };
    assert_eq!(voters(second).await, records.voters);
    assert!(records.waiting_policy.contains("name:denied"), "{records:?}");
    fs::write(directory.join(FILE), serde_json::to_vec(&records).expect("JSON")).expect("a file");
}

impl Records {
    pub(super) fn read(recording: &Path) -> Self {
        let bytes = fs::read(recording.join(FILE)).expect("the records");
        serde_json::from_slice(&bytes).expect("the records")
    }

    /// Returns a clock on which the recorded invitation is valid, whatever the machine's date.
    pub(super) fn clock(&self, directory: &Path) -> Clock {
        let clock = Clock::make(directory);
        clock.set(self.recorded_at + AGE_SECONDS - now());
        clock
    }

    /// Checks that the invitation admits a host, and that the voters then agree to give it a vote.
    pub(super) async fn check_membership(
        &self,
        testbed: &mut Testbed,
        recording: &Path,
        clock: &Clock,
    ) {
        for host in &testbed.hosts[..HOSTS] {
            assert_eq!(voters(host).await, self.voters, "{}", host.name);
        }
        assert_eq!(invitations(&testbed.hosts[0]), self.invitations);

        let new = testbed.add_host().await;
        let host = &mut testbed.hosts[new];
        host.set_clock(clock);
        host.start(&[]);
        host.answers().await;
        let join = |name: &str| {
            host.weft(&["join", "--token-file", &recording.join(name).display().to_string()])
        };
        join(REVOKED).fails(1, "was revoked");
        join(ACTIVE).done();
        testbed.settled().await;
        testbed.has_voters(HOSTS + 1).await;
    }

    /// Checks that the policy still waits, and that it applies once its network exists.
    pub(super) async fn check_waiting_policy(&self, testbed: &Testbed) {
        for host in &testbed.hosts[..HOSTS] {
            assert!(policy_is_waiting(host), "{}", host.name);
            assert_eq!(weft(host, "policy inspect early").stdout, self.waiting_policy);
        }
        weft(&testbed.hosts[0], "network create later").done();
        knows(&testbed.hosts[1].client, "later").await;
        let server = testbed.container(1, "server", "later");
        let mut sink = Sink::on(server.namespace(), 53);
        let [denied, allowed] = ["denied", "allowed"].map(|it| testbed.container(0, it, "later"));
        allowed.sandbox.reaches(&server.addresses).await;
        denied.sandbox.reaches(&allowed.addresses).await;
        send(denied.namespace(), server.at(53), "denied");
        send(allowed.namespace(), server.at(53), "allowed");
        sink.receives("allowed", 1).await;
        assert_eq!(sink.count("denied"), 0);
        assert!(!policy_is_waiting(&testbed.hosts[0]));
    }
}

/// Restores the recording on hosts with new Docker Engines. The agents must create the network with
/// `--docker` in both engines, and its containers must reach each other.
pub(super) async fn check_docker_network(recording: &Path) {
    let mut docker = Docker::hosts(HOSTS).await;
    for index in 0..HOSTS {
        let host = &docker.testbed.hosts[index];
        copy(&recording.join(&host.name), &host.data_dir());
        docker.start_agent(index).await;
    }
    docker.testbed.settled().await;
    docker.start(&[]).await;
    let mut containers = Vec::new();
    for engine in &docker.engines {
        let inspect = async || engine.cli.get(&format!("/networks/{DOCKER_NETWORK}"));
        let network = eventually("the agent creates the engine's network", inspect).await;
        assert_eq!(network["IPAM"]["Config"][0]["Subnet"], DOCKER_SUBNET);
        containers.push(engine.run(&["--network", DOCKER_NETWORK]));
    }
    containers[0].sandbox().reaches(&containers[1].addresses(DOCKER_NETWORK)).await;
}
