//! A small topology that needs no Docker Engine, for tests of the data path's variants.

use std::ops::Range;

use super::{Kind, Party, PathKind, Report, Role, Scene, Suite, Via};
use crate::testbed::{Testbed, knows};

/// Each container's host and label.
const CONTAINERS: [(usize, &str); 4] = [(0, "prod"), (0, "test"), (1, "prod"), (1, "test")];

/// Creates a network with these options on a cluster of two, and runs [`Suite::enforce`] for each
/// seed.
///
/// # Panics
/// The model, Weft's answers and the real connections disagree.
pub async fn agrees(testbed: &Testbed, options: &[&str], seeds: Range<u64>) {
    let (host, network) = (&testbed.hosts[0], "modelled");
    let create = ["network", "create", network, "--subnet=10.97.0.0/24", "--subnet=fd97::/64"];
    host.weft(&[&create, options].concat()).done();
    knows(&testbed.hosts[1].client, network).await;
    host.weft(&["expose", network]).done();
    let attach = |(number, (host, env)): (usize, (usize, &'static str))| {
        let name = format!("c{number}");
        let it = testbed.container(host, &name, &format!("{network} -o weft.label.env={env}"));
        let party = Party::new(&name, (Kind::Attach, host), it.namespace(), &it.addresses);
        Party { env: Some(env), ..party }
    };
    let containers: Vec<_> = CONTAINERS.into_iter().enumerate().map(attach).collect();
    let hosts = testbed.hosts.iter().enumerate().map(|(index, host)| {
        Party::new(&host.name, (Kind::Host, index), &host.namespace, &host.addresses())
    });
    let parties = hosts.chain(containers).collect();
    let scene = Scene { network: network.to_owned(), parties, services: Vec::new() };
    // Under emulation, the eBPF verifier can take longer than a request's timeout.
    let audit = format!("network: {network}\nmode: audit\nisolate: {{ingress: all}}");
    let is_loaded = |_| host.apply_policy(&audit, &["--dry-run"]).code == 0;
    assert!((0..4).any(is_loaded), "the policy filter cannot be loaded");
    let must_work =
        |it: PathKind| it.client == Kind::Attach && it.via == Via::Address(Role::Primary);
    let (suite, report) = (Suite::start(&testbed.hosts, scene, must_work).await, Report::default());
    for seed in seeds {
        suite.enforce(seed, &report).await;
    }
    report.finish();
}
