use super::*;
use crate::firewall::FORWARD_HOOK;
use crate::firewall::expression::Expressions;
use crate::firewall::table::Key;
use crate::kernel::namespace::make_anonymous;

async fn open() -> Firewall {
    Firewall::open(&make_anonymous().unwrap()).await.unwrap()
}

/// A table with one rule and one keyed chain for each port.
fn with_ports(ports: impl IntoIterator<Item = u16>) -> Table {
    let mut table = Table::new(Family::Inet, "weft");
    table.base_chain("forward", Hook::filter(FORWARD_HOOK, 0));
    for port in ports {
        let drop = Expressions::default().destination_port(17, port).verdict(Verdict::Drop);
        table.rule("forward", &port.to_string(), drop.clone());
        table.keyed_rule("ports", Key::Port(port), "weft port", drop);
    }
    table
}

async fn rules(firewall: &mut Firewall, table: &Table) -> Vec<(String, u64)> {
    let installed = installed::read(firewall, &table.id).await.unwrap();
    assert!(is_current(table, &installed));
    let rules = installed.chains["forward"].rules.iter();
    rules.map(|rule| (rule.comment.clone(), rule.handle)).collect()
}

#[tokio::test]
async fn an_update_keeps_equal_rules_and_installs_the_desired_order_as_root() {
    let firewall = &mut open().await;
    let first = with_ports([2, 4, 6]);
    assert!(reconcile(firewall, &first).await.unwrap());
    assert!(!reconcile(firewall, &first).await.unwrap());
    let before = rules(firewall, &first).await;
    let second = with_ports([1, 2, 3, 6, 7]);
    reconcile(firewall, &second).await.unwrap();
    let after = rules(firewall, &second).await;
    assert_eq!((&after[1], &after[3]), (&before[0], &before[2]));
    for ports in [&[7, 6, 1][..], &[6, 6, 7, 6], &[]] {
        let table = with_ports(ports.iter().copied());
        reconcile(firewall, &table).await.unwrap();
        let comments = rules(firewall, &table).await.into_iter().map(|rule| rule.0);
        assert!(comments.eq(ports.iter().map(u16::to_string)));
    }
}

#[tokio::test]
async fn a_refused_update_leaves_the_installed_rules_as_root() {
    let firewall = &mut open().await;
    let good = with_ports([1, 2]);
    reconcile(firewall, &good).await.unwrap();
    let before = rules(firewall, &good).await;
    // The kernel acknowledges a loop of jumps, and then fails the commit.
    let mut bad = with_ports([3]);
    for (from, to) in [("forward", "one"), ("one", "two"), ("two", "one")] {
        bad.rule(from, "weft loop", Expressions::default().jump(to));
    }
    assert!(reconcile(firewall, &bad).await.is_err());
    firewall.listings.clear();
    assert_eq!(rules(firewall, &good).await, before);
}

#[tokio::test]
async fn an_update_that_exceeds_the_send_buffer_is_split_as_root() {
    let firewall = &mut open().await;
    firewall.socket.shrink_send_buffer(32 << 10);
    for table in [with_ports(1..500), with_ports(400..900)] {
        reconcile(firewall, &table).await.unwrap();
        assert!(rules(firewall, &table).await.len() >= 499);
    }
}
