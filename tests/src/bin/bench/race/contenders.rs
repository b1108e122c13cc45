//! The compared setups. Each has two hosts on a separate underlay, with one container per host.

use weft_api::control::NetworkCreate;
use weft_datapath::kernel::sysctl;
use weft_tests::testbed::{Docker, Sandbox, Testbed, Underlay, addresses, knows};

use super::courses::NamespacePair;

/// The network's name, in setups that name it.
pub(crate) const NETWORK: &str = "race";
/// The subnet of the Docker containers.
pub(crate) const SUBNET: &str = "10.96.0.0/24";
/// The underlay's MTU minus the VXLAN overhead.
const MTU: &str = "1450";

/// Two hosts without a container network.
pub(super) async fn hosts() -> Testbed {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..2 {
        testbed.add_host().await;
    }
    testbed
}

/// The host network, without containers.
pub(crate) async fn bare() -> anyhow::Result<(Testbed, NamespacePair)> {
    let testbed = hosts().await;
    let [near, far] = [0, 1].map(|host| testbed.hosts[host].namespace.try_clone());
    let lane = NamespacePair { near: near?, far: far?, to: testbed.hosts[1].address(), port: 0 };
    Ok((testbed, lane))
}

/// A bridge and a VXLAN device on each host, created with `ip`, without a packet filter.
pub(crate) async fn by_hand() -> anyhow::Result<(Testbed, NamespacePair)> {
    let testbed = hosts().await;
    let sandboxes = [0, 1].map(|host| testbed.sandbox(&format!("hand-{host}")));
    for (number, sandbox) in sandboxes.iter().enumerate() {
        let host = &testbed.hosts[number];
        let (local, remote) = (host.address(), testbed.hosts[1 - number].address());
        let ip = |line: &str| host.run("ip", &line.split(' ').collect::<Vec<_>>());
        ip("link add br0 type bridge");
        ip(&format!(
            "link add vx0 mtu {MTU} type vxlan id 42 dstport 4789 local {local} remote {remote}"
        ));
        ip(&format!("link add c0 mtu {MTU} type veth peer name eth0 netns {}", sandbox.text()));
        for port in ["vx0", "c0"] {
            ip(&format!("link set {port} master br0 up"));
        }
        ip("link set br0 up");
        let filter = ("bridge/bridge-nf-call-iptables".to_owned(), "0");
        sysctl::write_all(&host.namespace, &[filter])?;
        let inside = format!("--net={}", sandbox.text());
        let address = format!("10.95.0.{}/24", number + 1);
        host.run("nsenter", &[&inside, "ip", "address", "add", &address, "dev", "eth0"]);
        // Also set the MTU, because the container's end of the veth pair still has the default.
        host.run("nsenter", &[&inside, "ip", "link", "set", "eth0", "mtu", MTU, "up"]);
    }
    let lane = between(&sandboxes, [10, 95, 0, 2].into())?;
    Ok((testbed, lane))
}

/// Weft, with `more` as extra agent arguments.
pub(crate) async fn weft(more: &[&str]) -> anyhow::Result<(Testbed, NamespacePair)> {
    let mut testbed = hosts().await;
    testbed.found(more).await;
    testbed.hosts[0].client.create_network(&NetworkCreate::named(NETWORK)).await?;
    knows(&testbed.hosts[1].client, NETWORK).await;
    let (near, _) = testbed.attach(0, NETWORK, "near").await;
    let (far, endpoint) = testbed.attach(1, NETWORK, "far").await;
    let lane = between(&[near, far], addresses(&endpoint)[0])?;
    Ok((testbed, lane))
}

/// Docker's own overlay: two engines in a Swarm, and no Weft. `more` goes to `docker network
/// create`.
pub(crate) async fn docker(more: &[&str]) -> anyhow::Result<(Docker, NamespacePair)> {
    let mut docker = Docker::hosts(2).await;
    docker.start(&[]).await;
    let [first, second] = [0, 1].map(|host| docker.testbed.hosts[host].address().to_string());
    let [manager, worker] = [0, 1].map(|host| &docker.engines[host]);
    manager.docker(&["swarm", "init", "--advertise-addr", &first]).done();
    let secret = manager.docker(&["swarm", "join-token", "--quiet", "worker"]).line();
    let join = ["swarm", "join", "--token", &secret, "--advertise-addr", &second, &first];
    worker.docker(&join).done();
    let create = ["network", "create", "--driver", "overlay", "--attachable"];
    manager.docker(&[&create[..], more, &["--subnet", SUBNET, NETWORK]].concat()).done();
    let [near, far] = [manager, worker].map(|engine| engine.run(&["--network", NETWORK]));
    let lane = between(&[near.sandbox(), far.sandbox()], far.addresses(NETWORK)[0])?;
    Ok((docker, lane))
}

/// Docker containers on a Weft network with the default options.
pub(crate) async fn docker_on_weft() -> anyhow::Result<(Docker, NamespacePair)> {
    let docker = Docker::cluster(2).await;
    let [near, far] = [0, 1].map(|host| {
        docker.engines[host].create_network(NETWORK, &["--subnet", SUBNET]);
        docker.engines[host].run(&["--network", NETWORK])
    });
    let lane = between(&[near.sandbox(), far.sandbox()], far.addresses(NETWORK)[0])?;
    Ok((docker, lane))
}

pub(super) fn between(
    sandboxes: &[Sandbox; 2],
    to: std::net::IpAddr,
) -> anyhow::Result<NamespacePair> {
    let [near, far] = sandboxes.each_ref().map(|sandbox| sandbox.namespace().try_clone());
    Ok(NamespacePair { near: near?, far: far?, to, port: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn contenders_reach_each_other() {
        let (_bare, bare) = bare().await.expect("bare hosts");
        let (_hand, hand) = by_hand().await.expect("a bridge by hand");
        let (_weft, weft) = weft(&[]).await.expect("agents");
        for lane in [bare, hand, weft] {
            lane.connect().expect("the far end answers");
        }
    }

    #[tokio::test]
    async fn containers_on_dockers_overlay_reach_each_other() {
        let (_docker, lane) = docker(&[]).await.expect("engines in a Swarm");
        lane.connect().expect("the far end answers");
    }
}
