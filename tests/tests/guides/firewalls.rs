//! The firewall guide, with ufw on one host and firewalld on the other.

use weft_tests::testbed::Machines;

use crate::page::{blocks, create_cluster};
use crate::shell::{assert_silent_doctor, run};

const GUIDE: &str = "docs/guides/firewalls.md";
const START_FIREWALLD: &str = "systemctl start dbus firewalld
    timeout 60 sh -c 'until firewall-cmd --state; do sleep 0.2; done'
    systemctl restart docker";

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_forms_through_the_ports_that_the_guide_opens() {
    let machines = Machines::boot_with_agents(2, "28").await;
    let [members, ufw, firewalld] = blocks(GUIDE, "Use Weft with firewalls and VPN clients", "sh");
    let [first, second] = [0, 1].map(|host| machines.testbed.hosts[host].address());
    let members = members.replace("192.0.2.1 192.0.2.2", &format!("{first} {second}"));
    run(&machines, 0, &format!("ufw --force enable\n{members}{ufw}"));
    run(&machines, 1, &format!("{START_FIREWALLD}\n{members}{firewalld}"));
    create_cluster(&machines);
    let [doctor] = blocks(GUIDE, "Check the result", "sh");
    assert_silent_doctor(&machines, 0, &doctor);

    let [create, server, client] = blocks("docs/guides/docker.md", "Create a network", "sh");
    run(&machines, 0, &(create + &server));
    for heading in
        ["Restrict published ports and egress", "Keep the host from routing other traffic"]
    {
        let [rules] = blocks(GUIDE, heading, "sh");
        run(&machines, 0, &rules);
    }
    run(&machines, 1, &client);
}
