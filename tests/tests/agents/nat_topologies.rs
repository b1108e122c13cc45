//! Generated clusters across NAT, under faults. `WEFT_SEEDS=A..B` selects the seeds.
//!
//! After each event, every pair with a path must exchange a large transfer that no capture can
//! read, and `weft doctor` must name every other pair.

mod checks;
mod cluster;
mod model;
mod plan;

use weft_tests::seeds;
use weft_tests::testbed::{Fault, Nat, Site, Stack};

use self::cluster::Cluster;
use self::plan::{Event, Join, Plan};

/// Returns which hosts have become mesh nodes.
fn run(name: &str, plan: &Plan) -> Vec<bool> {
    eprintln!("{name}: {plan:?}");
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let mut cluster = Cluster::form(name, plan).await;
        for event in &plan.events {
            cluster.apply(*event).await;
        }
        checks::doctor_passes(&cluster).await;
        cluster.model.is_mesh.clone()
    })
}

mod tier_ci {
    use super::*;

    #[test]
    fn every_pair_with_a_path_transfers_and_doctor_names_the_others() {
        // A plan depends only on its seed, so there are no steps to replay.
        let no_steps = |_| Vec::<()>::new();
        // The default seeds have three hosts each, and six kinds of event between them.
        seeds::run_all_on(4, 106..108, no_steps, |seed, _| {
            run(&format!("seed {seed}"), &Plan::generate(seed));
        });
    }
}

mod tier_long {
    use super::*;

    /// All four hosts have the addresses of the other site's hosts. The cloud's hosts keep using
    /// theirs. The home's hosts share a public address and a port, and have no hairpinning.
    #[test]
    fn two_sites_with_the_same_addresses_connect_directly_within_and_between_them() {
        let sites = [Nat::OneToOne, Nat::PortPreserving].map(|nat| Site::behind(nat).hosts(2));
        let joins = [0, 0, 1].map(|issuer| Join { issuer, is_ipv6: false });
        let events = vec![Event::ExpireMappings(2), Event::Renumber(2), Event::RebootAll(2)];
        let is_mesh = run("two sites", &Plan { sites: sites.into(), joins: joins.into(), events });
        assert_eq!(is_mesh, [false, false, true, true]);
    }

    /// Small enough for an emulated guest, where it runs on the kernel's WireGuard.
    #[test]
    fn one_cluster_has_relayed_and_punched_paths_over_both_families() {
        let sites = vec![
            Site::public().stack(Stack::Dual),
            Site::behind(Nat::PortPreserving),
            Site::behind(Nat::Double),
            Site::behind(Nat::Symmetric).stack(Stack::V6),
        ];
        let join = |is_ipv6| Join { issuer: 0, is_ipv6 };
        let events = vec![
            Event::LowerMtu(1, 1400),
            Event::Renumber(2),
            Event::KillAgent(0),
            Event::Outage(Fault::Between(1, 2)),
            Event::Reboot(3),
        ];
        run("fixed", &Plan { sites, joins: vec![join(false), join(false), join(true)], events });
    }
}
