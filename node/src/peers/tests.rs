use super::*;

const SECOND: Duration = Duration::from_secs(1);
const FIRST_BOOT: Boot = Boot { counter: 1, nonce: 1 };

fn member(state: MemberState, counter: u64) -> Member {
    Member {
        id: NodeId::from_bytes([2; 16]),
        boot: Boot { counter, ..FIRST_BOOT },
        name: "peer".to_owned(),
        addr: ([192, 0, 2, 2], 7950).into(),
        state,
    }
}

fn peer(paths: &[(Transport, u16)]) -> Peer {
    let address = IpAddr::from([192, 0, 2, 2]);
    let path = |&(transport, port): &(Transport, u16)| Path {
        transport,
        endpoint: SocketAddr::new(address, port),
        verdict: None,
    };
    Peer {
        address,
        boot: FIRST_BOOT,
        agent: Agent::Live,
        paths: paths.iter().map(path).collect(),
        is_running: false,
        is_lost: false,
        reported_down: Vec::new(),
        is_swarm_node_down: false,
    }
}

#[test]
fn a_failing_path_is_replaced_by_the_next_of_its_transport() {
    let transport = Transport::WireGuard;
    let mut peer = peer(&[(Transport::Vxlan, 1), (transport, 2), (transport, 3)]);
    let port = |peer: &Peer| peer.selected_path(transport).map(|path| path.endpoint.port());
    assert_eq!(port(&peer), Some(2));
    peer.set_verdict(transport, Some(Verdict::Silent));
    assert_eq!((port(&peer), peer.state(Some(transport))), (Some(3), HostState::Live));
    peer.set_verdict(transport, Some(Verdict::Silent));
    assert_eq!((port(&peer), peer.state(Some(transport))), (Some(2), HostState::Unreachable));
    assert_eq!(peer.state(Some(Transport::Vxlan)), HostState::Live);
}

#[test]
fn only_an_answered_probe_shows_that_the_host_of_a_silent_agent_runs() {
    let mut peer = Peer { agent: Agent::Silent(None), ..peer(&[(Transport::Vxlan, 1)]) };
    assert_eq!(peer.state(Some(Transport::Vxlan)), HostState::Offline);
    peer.set_verdict(Transport::Vxlan, Some(Verdict::Up));
    assert_eq!(peer.state(Some(Transport::Vxlan)), HostState::AgentSilent);
    assert_eq!(peer.state(None), HostState::Offline);
    peer.is_running = true;
    assert_eq!(peer.state(None), HostState::AgentSilent);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the start of virtual time has no other source")]
fn an_agent_is_silent_from_its_first_suspicion_until_its_successor_has_settled() {
    let (start, mut peer) = (Instant::now(), peer(&[]));
    for (seconds, state, boot, is_live) in [
        (0, MemberState::Suspect, 1, true),
        (9, MemberState::Failed, 1, true),
        (9, MemberState::Alive, 2, true),
        (20, MemberState::Suspect, 2, true),
        // A node without other peers needs much longer to confirm a suspicion.
        (31, MemberState::Suspect, 2, false),
        (40, MemberState::Alive, 3, false),
        (41, MemberState::Suspect, 3, false),
        (42, MemberState::Alive, 3, false),
        (45, MemberState::Alive, 3, true),
    ] {
        peer.agent = peer.agent.next(&member(state, boot), start + SECOND * seconds);
        assert_eq!(peer.has_live_agent(), is_live, "after {seconds} s");
    }
}
