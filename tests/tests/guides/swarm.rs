//! The Swarm guide, from a stack on Docker's overlay to Weft and back.

use std::net::IpAddr;
use std::time::Duration;

use weft_tests::testbed::caller::Calls;
use weft_tests::testbed::{Machines, eventually_within};

use crate::page::{blocks, install, install_release};
use crate::shell::{assert_silent_doctor, paste, save};

const GUIDE: &str = "docs/guides/swarm.md";
pub(crate) const PLUGIN_REFERENCE: &str = "docs/reference/docker-plugin.md";
const STACK: &str = include_str!("stack.yml");
/// The node that runs Traefik. It is the only one that stays a manager throughout.
pub(crate) const ENTRY: usize = 1;
/// The timeout for a Swarm to recover. A Swarm waits up to 30 s for a node that does not respond,
/// and updates one task at a time.
const RECOVERY: Duration = Duration::from_secs(240);

/// A Swarm of managers that runs the stack `shop`.
pub(crate) struct Swarm(pub(crate) Machines);

impl Swarm {
    /// Boots a Swarm of `nodes` managers, whose leader is the first machine. Also boots `spare`
    /// machines that do not join the Swarm yet.
    pub(crate) async fn of(nodes: usize, spare: usize) -> Self {
        let swarm = Self(Machines::boot(nodes + spare).await);
        swarm.0.sh(0, &format!("docker swarm init --advertise-addr {}", swarm.address(0))).done();
        (1..nodes).for_each(|node| swarm.join(node, 0));
        swarm
    }

    pub(crate) fn address(&self, node: usize) -> IpAddr {
        self.0.testbed.hosts[node].address()
    }

    fn join(&self, node: usize, manager: usize) {
        self.0.sh(manager, "docker swarm join-token --quiet manager >swarm-token").done();
        self.0.copy("swarm-token", manager, node);
        let join = format!("docker swarm join --token $(<swarm-token) {}", self.address(manager));
        self.0.sh(node, &join).done();
    }

    /// Runs the guide's command for a node that joins Weft through `manager`.
    fn set_up(&self, node: usize, manager: usize) {
        let [_, command] = blocks(GUIDE, "Install from the package", "sh");
        let remote = command.strip_prefix("ssh manager ").and_then(|rest| rest.split_once('|'));
        let (remote, local) = remote.expect("a pipe from the manager");
        self.0.sh(manager, &format!("{remote} >piped")).done();
        self.0.copy("piped", manager, node);
        self.0.sh(node, &format!("cat piped | {local}")).done();
    }

    /// Installs Weft in a Swarm of two nodes, and deploys the stack in the network `shop`.
    pub(crate) async fn follow_the_guide(&self) {
        (0..2).for_each(|node| install(&self.0, node));
        let [init, _] = blocks(GUIDE, "Install from the package", "sh");
        paste(&self.0, 0, &init);
        self.set_up(1, 0);
        let [create, _, _] = blocks(GUIDE, "Use Weft in a stack", "sh");
        paste(&self.0, 0, &create);
        let [network] = blocks(GUIDE, "Use Weft in a stack", "yaml");
        self.deploy(&network, "shop").await;
    }

    /// Deploys the stack with this network block, and waits until all tasks are in `network`.
    pub(crate) async fn deploy(&self, block: &str, network: &str) {
        // Use DNS round robin with Docker's overlay, which would need the kernel's IPVS for a
        // virtual IP. `scripts/guest ingress` tests that case.
        let mode = if block.is_empty() { "dnsrr" } else { "vip" };
        let file = STACK.replace("MODE", mode) + block;
        save(&self.0, ENTRY, "stack.yml", &file);
        let [_, deploy, _] = blocks(GUIDE, "Use Weft in a stack", "sh");
        // The machines have no registry.
        paste(&self.0, ENTRY, &deploy.replace(" -c ", " --resolve-image=never -c "));
        let nodes = self.0.sh(ENTRY, "docker node ls --quiet").stdout.lines().count();
        let tasks = "docker inspect $(docker stack ps --quiet -f desired-state=running shop) \
            --format '{{.Status.State}} \
            {{range .NetworksAttachments}}{{.Network.Spec.Name}}{{end}}'";
        let expected = format!("running {network}\n").repeat(nodes + 2);
        let is_moved = async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            (self.0.sh(ENTRY, tasks).stdout == expected).then_some(())
        };
        eventually_within(RECOVERY, &format!("all tasks run in `{network}`"), is_moved).await;
        self.serves(nodes).await;
    }

    /// Waits until every request succeeds, and this many web tasks respond.
    pub(crate) async fn serves(&self, tasks: usize) {
        eventually_within(RECOVERY, &format!("{tasks} tasks respond"), async || {
            let (servers, _) = self.0.client().calls(self.address(ENTRY), 200).ok()?;
            (servers.len() == tasks).then_some(())
        })
        .await;
    }

    pub(crate) fn keep_calling(&self) -> Calls {
        self.0.client().goes_on(self.address(ENTRY))
    }

    /// Retries a command that the Swarm refuses during an election.
    async fn manage(&self, command: &str) {
        let succeeds = async || (self.0.sh(ENTRY, command).code == 0).then_some(());
        eventually_within(RECOVERY, command, succeeds).await;
    }
}

/// Prints how many requests failed, and the longest outage, for a step that may lose requests.
fn report(step: &str, calls: Calls) {
    let log = calls.end();
    let (failed, outage) = (log.failed.len(), log.longest_outage.as_secs_f64());
    eprintln!("{step}: {failed} of {} requests failed, at most {outage:.1} s in a row", log.made);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_moves_a_stack_and_ends_with_a_silent_doctor() {
    let swarm = Swarm::of(2, 0).await;
    swarm.deploy("", "shop_default").await;
    let calls = swarm.keep_calling();
    swarm.follow_the_guide().await;
    report("moving to Weft", calls);
    let [remove] = blocks(GUIDE, "Move a running stack", "sh");
    swarm.manage(&remove).await;
    let [_, _, doctor] = blocks(GUIDE, "Use Weft in a stack", "sh");
    assert_silent_doctor(&swarm.0, 0, &doctor);
    (0..2).for_each(|node| assert_silent_doctor(&swarm.0, node, "weft doctor"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_stack_moves_to_weft_and_survives_an_upgrade_a_reboot_and_a_replacement() {
    let mut swarm = Swarm::of(3, 1).await;
    swarm.deploy("", "shop_default").await;

    let calls = swarm.keep_calling();
    (0..3).for_each(|node| install_release(&swarm.0, node));
    let [init, _] = blocks(GUIDE, "Install from the package", "sh");
    swarm.0.sh(0, &init).done();
    (1..3).for_each(|node| swarm.set_up(node, 0));
    calls.all_succeeded();

    let calls = swarm.keep_calling();
    let [network] = blocks(PLUGIN_REFERENCE, "Networks in a stack file", "yaml");
    swarm.deploy(&format!("{network}    name: shop_weft\n"), "shop_weft").await;
    swarm.manage("docker network rm shop_default").await;
    report("moving to Weft", calls);

    let calls = swarm.keep_calling();
    std::thread::scope(|scope| {
        for node in 1..3 {
            let machines = &swarm.0;
            scope.spawn(move || install(machines, node));
        }
        swarm.0.sh(ENTRY, "docker node demote h1").done();
    });
    install(&swarm.0, 0);
    swarm.manage("docker node ls | grep -E 'h[23] .* Leader'").await;
    swarm.manage("docker node promote h1").await;
    swarm.manage("docker node ls | grep 'h1 .* Reachable'").await;
    swarm.serves(3).await;
    calls.all_succeeded();

    let calls = swarm.keep_calling();
    swarm.0.power_off(2);
    swarm.0.power_on(2).await;
    swarm.serves(3).await;
    report("rebooting a node", calls);

    let calls = swarm.keep_calling();
    swarm.0.power_off(0);
    swarm.manage("docker node demote h1").await;
    swarm.manage("docker node rm --force h1").await;
    swarm.join(3, ENTRY);
    install(&swarm.0, 3);
    swarm.set_up(3, ENTRY);
    swarm
        .manage("docker service ps -f desired-state=running shop_web | grep 'h4 .* Running '")
        .await;
    swarm.serves(3).await;
    report("replacing a node", calls);

    let calls = swarm.keep_calling();
    swarm.deploy("", "shop_default").await;
    report("moving back", calls);
    swarm.manage("docker network rm shop_weft").await;
}
