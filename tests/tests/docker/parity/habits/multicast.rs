//! Multicast and broadcast of programs that select no interface.

use weft_tests::testbed::eventually;

use super::lab::{Lab, Program, words};

const GROUPS: &str = "239.1.2.3 224.0.0.1 255.255.255.255 ff05::1:3";

async fn finds(program: &Program<'_>, sender: &str, groups: &str) {
    let found = async || program.has_found(sender, groups).then_some(());
    eventually(&format!("the datagrams of `{sender}` arrive at {groups}"), found).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_multicast_network_delivers_to_all_hosts() {
    let lab = Lab::new(2).await;
    lab.host().weft(&words("network create media --docker --multicast --ipv6")).done();
    lab.host().weft(&words("network create backend --docker")).done();
    let discover = |place, name| lab.start(place, "", &format!("discover {name} {GROUPS}"));
    let near = discover((0, &["media"]), "near");
    let far = discover((1, &["media", "backend"]), "far");
    finds(&near, "far", GROUPS).await;
    finds(&far, "near", GROUPS).await;
}

mod tier_long {
    use super::super::lab::Mode;
    use super::*;

    const IPV4: &str = "239.1.2.3 255.255.255.255";

    #[tokio::test(flavor = "multi_thread")]
    async fn multicast_follows_connects_and_leaves_another_networks_default_route_alone() {
        let lab = Lab::new(1).await;
        let networks = [(Mode::Default, "blue"), (Mode::Default, "red"), (Mode::Bridge, "local")];
        for (mode, name) in networks {
            lab.try_network(mode, name, "").done();
        }
        let discover =
            |networks, name| lab.start((0, networks), "", &format!("discover {name} {IPV4}"));
        let [blue, red, local] = [&["blue"], &["red"], &["local"]].map(|it| discover(it, it[0]));
        let _mixed =
            [discover(&["blue", "local"], "first"), discover(&["local", "blue"], "second")];
        finds(&local, "first", IPV4).await;
        finds(&local, "second", IPV4).await;

        let moving = discover(&["red", "blue"], "moving");
        let id = &moving.container.id;
        finds(&blue, "moving", IPV4).await;
        lab.docker(&format!("network disconnect blue {id}")).done();
        finds(&red, "moving", IPV4).await;
        lab.docker(&format!("network connect local {id}")).done();
        finds(&local, "moving", IPV4).await;
        let returning = discover(&["local", "red"], "returning");
        lab.docker(&format!("network disconnect local {}", returning.container.id)).done();
        finds(&red, "returning", IPV4).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ipv6_multicast_avoids_a_gateway_bridge_with_ipv6_and_a_containers_own_route_wins() {
        let lab = Lab::new(1).await;
        let bridge =
            "--ipv6 --subnet fd00:97::/64 -o com.docker.network.bridge.name=docker_gwbridge";
        lab.try_network(Mode::Bridge, "docker_gwbridge", bridge).done();
        lab.try_network(Mode::Default, "blue", "").done();
        lab.try_network(Mode::Default, "dual", "--ipv6").done();
        let discover = |networks, name| {
            lab.start((0, networks), "--cap-add NET_ADMIN", &format!("discover {name} {GROUPS}"))
        };
        let (receiver, sender) = (discover(&["dual"], "receiver"), discover(&["blue"], "sender"));
        lab.docker(&format!("network connect dual {}", sender.container.id)).done();
        finds(&receiver, "sender", "ff05::1:3").await;
        assert!(!receiver.has_found("sender", "239.1.2.3"));
        sender.container.exec(&words("ip route add 224.0.0.0/4 dev eth2"));
        finds(&receiver, "sender", "239.1.2.3").await;
    }
}
