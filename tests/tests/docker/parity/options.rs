//! Options of Docker's bridge that Weft does not implement are refused.

use weft_tests::testbed::Docker;

#[tokio::test(flavor = "multi_thread")]
async fn bridge_options_that_restrict_traffic_are_refused() {
    let docker = Docker::cluster(1).await;
    let (engine, host) = (&docker.engines[0], &docker.testbed.hosts[0]);
    let mut defaults = Vec::new();
    for (key, refused, default) in [
        ("bridge.enable_ip_masquerade", "0", "1"),
        ("bridge.host_binding_ipv4", "127.0.0.1", "0.0.0.0"),
        ("bridge.inhibit_ipv4", "true", "false"),
        ("bridge.gateway_mode_ipv4", "isolated", "nat"),
        ("bridge.gateway_mode_ipv6", "routed", "nat"),
        ("bridge.trusted_host_interfaces", "eth0", ""),
        ("host_ipv4", "198.18.7.1", "0.0.0.0"),
        ("host_ipv6", "fd00:198:18:7::1", "::"),
    ] {
        let option = format!("--opt=com.docker.network.{key}={refused}");
        let create = ["network", "create", "--driver=weft", "--ipam-driver=weft", &option, "blue"];
        engine.docker(&create).refuses(&["does not support", key]);
        host.weft(&["network", "create", "blue", &option]).refuses(&["does not support", key]);
        defaults.push(format!("--opt=com.docker.network.{key}={default}"));
    }
    engine.create_network("blue", &defaults.iter().map(String::as_str).collect::<Vec<_>>());
    engine.remove_network("blue");
    docker.nothing_is_left().await;
}
