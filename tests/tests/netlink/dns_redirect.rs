//! A container's DNS queries are redirected to Weft's resolver for as long as the resolver runs.

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};

use socket2::SockRef;
use weft_datapath::firewall::dns_redirect::{DnsRedirect, MARK, RENEW_EVERY, Resolver};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, run_in};

use crate::egress::listed;
use crate::wire::TIMEOUT;

const SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

#[tokio::test]
async fn queries_are_redirected_while_the_resolver_runs() {
    let sandbox = make_anonymous().unwrap();
    link::set_up(&mut Connection::open(&sandbox).await.unwrap(), "lo").await.unwrap();
    let bound = |port| run_in(&sandbox, || UdpSocket::bind((SERVER, port))).unwrap().unwrap();
    let listening = |port| run_in(&sandbox, || TcpListener::bind((SERVER, port))).unwrap().unwrap();
    let (behind, resolver) = (bound(53), bound(0));
    let (tcp_behind, tcp_resolver) = (listening(53), listening(0));
    let client = run_in(&sandbox, || UdpSocket::bind("127.0.0.1:0")).unwrap().unwrap();
    for socket in [&behind, &resolver, &client] {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    }
    let asked = |of: &UdpSocket| {
        let (mut query, mut answer) = ([0; 8], [0; 8]);
        client.send_to(b"query", (SERVER, 53)).unwrap();
        let (_, from) = of.recv_from(&mut query).unwrap();
        of.send_to(b"answer", from).unwrap();
        let (length, server) = client.recv_from(&mut answer).unwrap();
        assert_eq!((&answer[..length], server), (&b"answer"[..], SocketAddr::from((SERVER, 53))));
    };
    let connects = |to: &TcpListener| {
        let connect = || TcpStream::connect((SERVER, 53)).map(drop);
        run_in(&sandbox, connect).unwrap().unwrap();
        to.accept().unwrap();
    };
    asked(&behind);
    connects(&tcp_behind);
    let (udp, tcp) = (resolver.local_addr().unwrap(), tcp_resolver.local_addr().unwrap());
    let to = Resolver { server: SERVER, udp: udp.port(), tcp: tcp.port() };
    let redirect = DnsRedirect::lead(&sandbox, to).await.unwrap();
    asked(&resolver);
    connects(&tcp_resolver);
    let expires = redirect.expires();
    assert_eq!(listed(&sandbox, "list ruleset").contains("flags owner"), !expires);
    drop(redirect);
    // The kernel deletes the table after its owning netlink socket is released. Before Linux 5.12,
    // the table stays, and an element in it expires.
    let active = if expires { "expires" } else { "weft-names" };
    let has_ended = async || (!listed(&sandbox, "list ruleset").contains(active)).then_some(());
    weft_tests::testbed::eventually("the redirection ends", has_ended).await;
    asked(&behind);
    connects(&tcp_behind);
}

/// Creates a namespace that another user namespace owns, as Docker's `userns-remap` does.
fn remapped_sandbox() -> Namespace {
    let mut unshare = Command::new("unshare");
    unshare.args(["--user", "--net", "sh", "-c", "echo; cat"]);
    let mut child = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let sandbox = Namespace::of_pid(child.id()).unwrap();
    // This closes the child's standard input.
    child.wait().unwrap();
    sandbox
}

#[tokio::test]
async fn a_query_from_the_source_port_of_a_forwarded_query_is_redirected() {
    for sandbox in [make_anonymous().unwrap(), remapped_sandbox()] {
        link::set_up(&mut Connection::open(&sandbox).await.unwrap(), "lo").await.unwrap();
        let [engine, resolver, client] = [53, 5301, 5302].map(|port| {
            let socket = run_in(&sandbox, || UdpSocket::bind((SERVER, port))).unwrap().unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket
        });
        let to = Resolver { server: SERVER, udp: 5301, tcp: 5301 };
        let _redirect = DnsRedirect::lead(&sandbox, to).await.unwrap();
        for (mark, server) in [(MARK, &engine), (0, &resolver), (MARK, &engine), (0, &resolver)] {
            SockRef::from(&client).set_mark(mark).unwrap();
            client.send_to(b"query", (SERVER, 53)).unwrap();
            let (_, from) = server.recv_from(&mut [0; 8]).expect("the query reaches its server");
            server.send_to(b"response", from).unwrap();
            assert_eq!(client.recv_from(&mut [0; 8]).unwrap().1, SocketAddr::from((SERVER, 53)));
        }
    }
}

#[tokio::test]
async fn a_replaced_resolver_can_respond_until_it_exits() {
    let sandbox = make_anonymous().unwrap();
    link::set_up(&mut Connection::open(&sandbox).await.unwrap(), "lo").await.unwrap();
    let [old, new, client] = [5301, 5302, 5303].map(|port| {
        let socket = run_in(&sandbox, || UdpSocket::bind((SERVER, port))).unwrap().unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    });
    let start = async |port| {
        let to = Resolver { server: SERVER, udp: port, tcp: port };
        DnsRedirect::lead(&sandbox, to).await.unwrap()
    };
    let query = |resolver: &UdpSocket| {
        client.send_to(b"query", (SERVER, 53)).unwrap();
        resolver.recv_from(&mut [0; 8]).unwrap().1
    };
    let respond = |resolver: &UdpSocket, to| {
        resolver.send_to(b"response", to).unwrap();
        assert_eq!(client.recv_from(&mut [0; 8]).unwrap().1, SocketAddr::from((SERVER, 53)));
    };
    let mut first = start(5301).await;
    let outstanding = query(&old);
    if first.expires() {
        // Releases up to 0.3.0 delete the tables with this prefix, and leave their own behind.
        assert!(!listed(&sandbox, "list tables").contains("weft-names-"));
        listed(&sandbox, "add table ip weft-names-5301; add chain ip weft-names-5301 queries");
    }
    let mut second = start(5302).await;
    // A replaced resolver runs for ten more seconds.
    for _ in 0..if first.expires() { 10 } else { 0 } {
        tokio::time::sleep(RENEW_EVERY).await;
        first.renew().await.unwrap();
        second.renew().await.unwrap();
    }
    respond(&old, outstanding);
    first.end_queries().await.unwrap();
    respond(&new, query(&new));

    drop(first);
    weft_tests::testbed::eventually("the old tables are deleted", async || {
        second.renew().await.unwrap();
        (!listed(&sandbox, "list tables").contains("5301")).then_some(())
    })
    .await;
    respond(&new, query(&new));
}
