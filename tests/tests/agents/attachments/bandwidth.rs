//! The bandwidth limits of an attachment.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use weft_api::control::Bandwidth;
use weft_datapath::kernel::namespace::Namespace;
use weft_planner::op::Rates;
use weft_tests::testbed::Kernel;

use super::*;

/// Sends from one sandbox to another for one second; returns the received bits per second.
async fn throughput(from: &Sandbox, to: &Sandbox, address: IpAddr) -> f64 {
    // A fixed port could be in use: another test's child holds the last listener until its exec.
    let listener = run_in(to.namespace(), || TcpListener::bind((address, 0)));
    let listener = listener.expect("the namespace").expect("a port");
    let server = listener.local_addr().expect("its address");
    let stream = run_in(from.namespace(), || TcpStream::connect(server)).expect("the namespace");
    let mut stream = stream.expect("a connection");
    let (mut accepted, _) = listener.accept().expect("the connection");
    let sending = tokio::task::spawn_blocking(move || {
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(1) && stream.write_all(&[0; 8192]).is_ok() {}
    });
    let received = tokio::task::spawn_blocking(move || {
        let (begun, mut bytes, mut buffer) = (Instant::now(), 0_usize, vec![0; 1 << 16]);
        while let Ok(count @ 1..) = accepted.read(&mut buffer) {
            bytes += count;
        }
        8.0 * bytes as f64 / begun.elapsed().as_secs_f64()
    });
    sending.await.expect("it was sent");
    received.await.expect("it was received")
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn bandwidth_limits_apply_only_to_the_limited_container() {
        const RATE: u64 = 20_000_000;
        let testbed = Testbed::cluster(2).await;
        let [host, other] = [&testbed.hosts[0], &testbed.hosts[1]];
        let boxes = ["slow", "free", "far"].map(|name| testbed.sandbox(name));
        let [slow, free, far] = &boxes;
        let rates = Bandwidth { ingress_rate: RATE, egress_rate: RATE, ..Bandwidth::default() };
        let limited = AttachmentAdd { bandwidth: Some(rates), ..add("slow", slow) };
        let limited = added(host, &limited).await;
        let unlimited = added(host, &add("free", free)).await;
        let far_end = added(other, &add("far", far)).await;
        let of = |one: &AttachmentResource| addresses(&one.endpoint)[0];
        slow.reaches(&[of(&unlimited), of(&far_end)]).await;
        let wanted = RATE as f64;
        let near_it = |what: &str, seen: f64| {
            eprintln!("{what}: {:.1} Mbit/s", seen / 1e6);
            assert!((0.3 * wanted..1.7 * wanted).contains(&seen), "{what}: {seen}");
        };
        near_it("to the limited one", throughput(free, slow, of(&limited)).await);
        near_it("from the limited one", throughput(slow, free, of(&unlimited)).await);
        near_it("from the limited one, over the tunnel", throughput(slow, far, of(&far_end)).await);
        let between = throughput(free, far, of(&far_end)).await;
        assert!(between > 5.0 * wanted, "the others: {between}");

        // The agent restores the device that limits bandwidth after the device is deleted manually.
        let kernel = host.kernel().await;
        let shapers = |kernel: &Kernel| -> Vec<String> {
            kernel.observed.namespaces.values().flat_map(|there| there.shapers.clone()).collect()
        };
        let [shaper] = &shapers(&kernel)[..] else { panic!("one shaper: {kernel:?}") };
        let mut rates = kernel.observed.namespaces.values().flat_map(|there| there.rates.values());
        let both = Some(RATE / 8);
        assert_eq!(
            rates.next(),
            Some(&Rates { ingress: both, egress: both }),
            "as it is read back"
        );
        let network = host.run_dir().join("netns").join(&kernel.pins[0]);
        let network = Namespace::open(network).expect("the network's namespace");
        let mut connection = Connection::open(&network).await.expect("netlink");
        link::remove(&mut connection, shaper).await.expect("it goes");
        drop(connection);
        eventually("the limits are repaired", async || {
            let status = host.client.status().await.ok()?;
            status.counters.get("repaired_limits_missing").filter(|count| **count == 1).map(drop)
        })
        .await;
        near_it("from the limited one, repaired", throughput(slow, free, of(&unlimited)).await);
        let namespaces = host.kernel().await.observed.namespaces;
        let port = namespaces.values().flat_map(|there| there.rates.keys()).next().expect("a port");
        let filter = ["filter", "del", "dev", port, "ingress"];
        let removed = run_in(&network, || Command::new("tc").args(filter).status());
        assert!(removed.expect("the namespace").expect("tc runs").success());
        eventually("the redirect filter is repaired", async || {
            let status = host.client.status().await.ok()?;
            status.counters.get("repaired_limits_missing").filter(|count| **count == 2).map(drop)
        })
        .await;
        near_it(
            "from the limited one, redirect repaired",
            throughput(slow, free, of(&unlimited)).await,
        );
        gone(host, "slow").await;
        assert!(shapers(&host.kernel().await).is_empty());
    }
}
