//! A machine that is not a member sends VXLAN packets with a container's source address.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use etherparse::PacketBuilder;
use rand::SeedableRng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use weft_api::Definition;

use super::scene::{Kind, Party};
use super::{Report, Suite};
use crate::testbed::policy::Sink;
use crate::testbed::{bind_in, knows};

const PORT: u16 = 5999;

fn ipv4(party: &Party) -> Option<Ipv4Addr> {
    party.addresses.iter().find_map(|(address, _)| match address {
        IpAddr::V4(address) => Some(*address),
        IpAddr::V6(_) => None,
    })
}

impl Suite<'_> {
    /// Sends one forged packet from outside, and then the same packet from a member. Only the
    /// second may arrive. No policy may be in force, because it could drop both.
    pub(super) async fn compare_senders(&self, seed: u64, report: &Report) {
        let (parties, rng) = (&self.scene.parties, &mut ChaCha8Rng::seed_from_u64(seed));
        let containers: Vec<_> = parties.iter().filter(|party| party.is_container()).collect();
        let victim = *containers.choose(rng).expect("a container");
        let remote: Vec<_> = containers.iter().filter(|party| party.host != victim.host).collect();
        let claimed = **remote.choose(rng).expect("a container on another host");
        let outsider = parties.iter().find(|party| party.kind == Kind::Outside).expect("a machine");

        let host = &self.hosts[victim.host];
        let network = knows(&host.client, &self.scene.network).await;
        let vni = network.subnets[0].vni.get();
        let member = &self.hosts[claimed.host];
        let tunnel =
            (network.driver == Definition::ENCRYPTED_OVERLAY).then(|| member.wireguard_namespace());
        let mut senders = vec![(&outsider.namespace, "outsider")];
        // In an encrypted network, even a member's packet counts only inside the tunnel.
        senders.extend(tunnel.is_some().then_some((&member.namespace, "outsider")));
        senders.push((tunnel.as_ref().unwrap_or(&member.namespace), "member"));
        let [from, to] = [claimed, victim].map(|party| ipv4(party).expect("an address").octets());
        let mut sink = Sink::on(&victim.namespace, PORT);
        for (sender, text) in senders {
            let mut packet = [[8, 0, 0, 0], (vni << 8).to_be_bytes()].concat();
            let frame = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 1], [0xff; 6]).ipv4(from, to, 64);
            frame.udp(PORT, PORT).write(&mut packet, text.as_bytes()).expect("a short packet");
            let socket = bind_in(sender, || UdpSocket::bind("[::]:0"));
            socket.send_to(&packet, (host.address(), 4789)).expect("a route");
        }
        sink.receives("member", 1).await;
        report.count("forged packets", 1);
        if sink.count("outsider") > 0 {
            let detail = format!("as {} to {}", claimed.name, victim.name);
            report.add(seed, "an outsider's packet arrived", format!("{:?}", victim.kind), &detail);
        }
    }
}
