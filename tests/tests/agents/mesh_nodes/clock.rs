//! A mesh node returns although its clock went back, so that its peer ignores its handshakes.
//!
//! WireGuard reads the machine's clock, which a test must not set. So the test sends the handshake
//! that the host would have sent while its clock was ahead.

mod tier_ci {
    use std::net::{SocketAddr, UdpSocket};
    use std::time::UNIX_EPOCH;

    use blake2::digest::consts::U16;
    use blake2::digest::{Digest, KeyInit, Mac};
    use blake2::{Blake2s256, Blake2sMac};
    use weft_agent_daemon::core::store::Store;
    use weft_agent_daemon::core::tunnel_keys::TunnelKeys;
    use weft_tests::testbed::{Host, PATIENCE, Site, bind_in};

    use super::super::fixture::{cluster, connect, home, start};

    const RESPONSE_BYTES: usize = 92;

    fn keys(stopped: &Host) -> TunnelKeys {
        let store = Store::open(&stopped.data_dir().join("weft.redb")).expect("the state file");
        TunnelKeys::load(&store).expect("a readable record").expect("a key pair")
    }

    /// Builds a handshake initiation whose timestamp is a day ahead.
    fn future_initiation(sender: &TunnelKeys, receiver: &TunnelKeys) -> Vec<u8> {
        let builder = snow::Builder::new("Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s".parse().unwrap());
        let builder = builder.prologue(b"WireGuard v1 zx2c4 Jason@zx2c4.com").unwrap();
        let builder = builder.local_private_key(sender.private.as_bytes()).unwrap();
        let builder = builder.remote_public_key(receiver.public.as_bytes()).unwrap();
        let mut noise = builder.psk(2, &[0; 32]).unwrap().build_initiator().unwrap();
        let tai64 = (1 << 62) + UNIX_EPOCH.elapsed().unwrap().as_secs() + 86_400;
        let mut message = [0; 200];
        let timestamp = [&tai64.to_be_bytes()[..], &[0; 4]].concat();
        let length = noise.write_message(&timestamp, &mut message).unwrap();
        let packet = [&[1, 0, 0, 0, 7, 7, 7, 7], &message[..length]].concat();
        let key = Blake2s256::digest([b"mac1----", &receiver.public.as_bytes()[..]].concat());
        let mut mac = <Blake2sMac<U16> as KeyInit>::new_from_slice(&key).unwrap();
        Mac::update(&mut mac, &packet);
        [&packet[..], &mac.finalize().into_bytes()[..], &[0; 16]].concat()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_mesh_node_returns_after_its_clock_went_back() {
        let (mut testbed, internet) = cluster(&[Site::public(), home()]).await;
        testbed.hosts[1].power_off();
        testbed.hosts[0].stop();
        let initiation = future_initiation(&keys(&testbed.hosts[1]), &keys(&testbed.hosts[0]));
        let socket = bind_in(&testbed.hosts[1].namespace, || UdpSocket::bind("0.0.0.0:0"));
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket.send_to(&initiation, SocketAddr::new(internet.public_address(0), 7951)).unwrap();
        assert_eq!(socket.recv(&mut [0; 1500]).expect("a response"), RESPONSE_BYTES);
        // The peer must not be able to start the handshake itself.
        drop(socket);
        internet.expire_mappings(1);

        for host in &mut testbed.hosts {
            start(host).await;
        }
        testbed.settled().await;
        connect(&testbed, [0, 1], "web").await;
        assert!(testbed.hosts[1].log().contains("resets=true"), "the old timestamp had no effect");
    }
}
