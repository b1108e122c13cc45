//! The members that become relays (ADR 102).

mod tier_long {
    use std::process::Command;

    use weft_tests::testbed::{Fault, Internet, Nat, Site};

    use super::super::fixture::{
        Container, connect, found, has_silent_doctor, home, join_by_name, node_id, start,
    };
    use super::super::paths::has_path;

    /// Drops what the hosts behind NAT send, except replies.
    const FIREWALL: &str = "table inet wall { chain in { type filter hook input priority 0
        ip saddr 192.88.99.128/25 ct state new drop; }; }";

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_relays_although_it_cannot_resolve_its_own_name() {
        let (mut testbed, mut internet) =
            Internet::build(&[Site::behind(Nat::OneToOne), home(), home()]).await;
        internet.set_name("cloud.test", &[internet.public_address(0)]);
        let mut hide = Command::new("mount");
        hide.args(["--bind", "/dev/null", "/etc/hosts"]);
        testbed.hosts[0].run_there(hide).done();
        found(&mut testbed).await;
        for host in [1, 2] {
            join_by_name(&testbed, host, "cloud.test", internet.public_address(0)).await;
        }
        connect(&testbed, [1, 2], "web").await;
    }

    /// The second host becomes a mesh node if the first is behind 1:1 NAT.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_mesh_node_with_a_public_address_takes_over_from_the_only_direct_node() {
        let (mut testbed, internet) =
            Internet::build(&[Site::public(), Site::public(), home(), home()]).await;
        found(&mut testbed).await;
        for host in 1..4 {
            testbed.invite_and_join(0, host, &["--mesh"]).done();
        }
        let [one, other] = connect(&testbed, [2, 3], "web").await;
        for host in [2, 3] {
            has_path(&testbed.hosts[host], "h2", ("kind", "direct")).await;
        }
        internet.set_faults(&[Fault::Down(0)]);
        has_path(&testbed.hosts[2], "h4", ("relay", "h2")).await;
        one.exchanges_with(&other).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_only_member_with_open_ports_relays_although_it_has_the_highest_id() {
        let public = Site::public();
        let (mut testbed, _internet) =
            Internet::build(&[public, public, public, public, home()]).await;
        found(&mut testbed).await;
        let mut ids = vec![(node_id(&testbed.hosts[0]).await, 0)];
        for host in 1..4 {
            testbed.invite_and_join(0, host, &[]).done();
            ids.push((node_id(&testbed.hosts[host]).await, host));
        }
        ids.sort();
        let (closed, open) = (ids[0].1, ids[3].1);
        ids[..3].iter().for_each(|(_, host)| testbed.hosts[*host].run("nft", &[FIREWALL]));
        testbed.invite_and_join(open, 4, &["--mesh"]).done();
        let [closed_name, open_name] = [closed, open].map(|it| testbed.hosts[it].name.clone());
        has_path(&testbed.hosts[4], &closed_name, ("relay", open_name)).await;
        let one = Container::on(&testbed, 4, "web").await;
        let other = Container::on(&testbed, closed, "db").await;
        one.exchanges_with(&other).await;
        has_silent_doctor(&testbed.hosts[4]).await;

        let stream = one.sandbox.stream_to(other.address);
        testbed.hosts[4].kill();
        start(&mut testbed.hosts[4]).await;
        has_path(&testbed.hosts[4], &closed_name, ("mtu", 1326)).await;
        stream.lost_nothing().await;
    }
}
