//! Options as users and their tools pass them: each is honoured, or refused with an explanation.

use serde_json::{Value, json};
use weft_agent_daemon::control::Detail;
use weft_api::control::NetworkResource;
use weft_tests::callers::plugins;
use weft_tests::transcript::{Caller, Reply};

const LOCAL: &str = "local";
const REQUEST: &str = "IpamDriver.RequestPool";
const CREATE: &str = "NetworkDriver.CreateNetwork";

/// Creates a network as Compose 2 does, which does not pass the Compose file's `ipam.options` to
/// the IPAM driver.
fn composed(caller: &Caller, id: u32, subnet: &str, driver_opts: &Value) -> Reply {
    let body = json!({"AddressSpace": "weft-local", "Pool": subnet, "SubPool": "",
                      "Options": null, "V6": false});
    let pool = caller.call(REQUEST, body);
    let gateway = caller.gateway(&pool["PoolID"], "");
    let data = json!([{"AddressSpace": "weft-local", "Pool": pool["Pool"], "Gateway": gateway}]);
    let options = json!({"com.docker.network.enable_ipv6": false,
                         "com.docker.network.generic": driver_opts});
    // Engines truncate ids, so the first digits must be unique.
    let id = format!("{id:012}{:052}", 0);
    let body = json!({"NetworkID": id, "Options": options, "IPv4Data": data, "IPv6Data": []});
    caller.post(CREATE, &body)
}

#[tokio::test(flavor = "multi_thread")]
async fn compose_2_shares_one_network_per_file_or_gets_a_hint() {
    let (testbed, callers) = plugins(2, LOCAL, "").await;
    // Give the network's name as a driver option and a fixed subnet, as `compose/app.yml` does.
    let blue = json!({"network": "blue"});
    for (id, caller) in (1..).zip(&callers) {
        let made = composed(caller, id, "10.7.0.0/24", &blue);
        assert_eq!(made.error(), None);
    }
    let client = &testbed.hosts[1].client;
    let known = client.network("blue", Detail::Verbose).await.expect("one network");
    assert_eq!(known.detail.expect("details").nodes.len(), 2);
    // Without a subnet in the Compose file, each engine gets a different subnet. Only the first
    // engine's subnet matches the cluster network, so the second engine is refused.
    let green = json!({"network": "green"});
    assert_eq!(composed(&callers[0], 3, "", &green).error(), None);
    let known = client.network("green", Detail::Plain).await.expect("a network");
    let refused = composed(&callers[1], 4, "", &green);
    let response = refused.error().expect("a refusal");
    let subnet = known.subnets[0].pool.to_string();
    assert!(response.contains(&format!("config: [{{subnet: {subnet}}}]")), "{response}");
    // With a subnet but no network name in the Compose file, the second engine is refused, with a
    // hint to set the same name on both engines.
    assert_eq!(composed(&callers[0], 5, "10.8.0.0/24", &json!({})).error(), None);
    let refused = composed(&callers[1], 6, "10.8.0.0/24", &json!({}));
    let response = refused.error().expect("a refusal").to_owned();
    assert!(response.contains("driver_opts: {network: NAME}"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_encryption_option_is_honoured_or_refused() {
    let (testbed, callers) = plugins(1, LOCAL, "").await;
    let host = &testbed.hosts[0];
    let driver = |name: &str| -> String {
        let network: NetworkResource = host.weft(&["network", "inspect", name, "--json"]).json();
        network.driver
    };
    let overlays = "com.docker.network.driver.overlay.encrypted";
    let spellings = ["encrypted", "encrypted=true", "Encrypted=1", &format!("{overlays}=true")];
    for (n, option) in (1..).zip(spellings) {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        let (name, subnet) = (format!("x{n}"), format!("10.7.{n}.0/24"));
        let response = composed(&callers[0], n, &subnet, &json!({"network": name, key: value}));
        assert_eq!(response.error(), None, "{option}");
        let body = json!({"AddressSpace": "weft-local", "Options": {key: value}});
        callers[0].refused(REQUEST, body, &["network driver option"]);
        let option = format!("{key}={value}");
        let by_hand = format!("y{n}");
        host.weft(&["network", "create", &by_hand, "--opt", &option]).done();
        for name in [name, by_hand] {
            assert_eq!(driver(&name), "overlay-encrypted", "{name} by `{option}`");
        }
    }
    for (key, value) in [("encrypted", "aes"), ("encypted", "true")] {
        let response =
            composed(&callers[0], 9, "10.7.9.0/24", &json!({"network": "z", key: value}));
        assert!(
            response.error().is_some_and(|error| error.contains("encrypted=true")),
            "{response:?}"
        );
        let option = format!("{key}={value}");
        host.weft(&["network", "create", "z", "--opt", &option])
            .fails(2, &option.replace('=', "` is `"));
    }
    let plain = composed(&callers[0], 10, "10.7.10.0/24", &json!({"encrypted": "false"}));
    assert_eq!(plain.error(), None);
    host.weft(&["network", "create", "plain", "--opt", "encrypted=false"]).done();
    assert_eq!(driver("plain"), "overlay");
    // A network's encryption cannot be changed.
    host.weft(&["network", "create", "plain", "--encrypted"])
        .fails(1, "run `weft network encrypt plain`");
    host.weft(&["network", "create", "x1", "--encrypted=false"]).fails(1, "is encrypted");
    let both = ["network", "create", "z", "--encrypted=false", "--opt", "encrypted=true"];
    host.weft(&both).fails(2, "conflicts with an encryption option");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_option_gets_a_suggestion() {
    let (testbed, callers) = plugins(1, LOCAL, "").await;
    let host = &testbed.hosts[0];
    let mtu = "com.docker.network.driver.mtu";
    for (key, value, words) in [
        ("netwrok", "blue", ["netwrok", "did you mean `network`"]),
        ("network", "", ["network=", "has no network name"]),
        (mtu, "1400", ["--ipam-opt", "-o com.docker.network.driver.mtu=1400"]),
    ] {
        let body = json!({"AddressSpace": "weft-local", "Options": {key: value}});
        callers[0].refused(REQUEST, body, &words);
    }
    for (key, value, word) in
        [("netwrok", "blue", "`network`"), ("mtu", "1400", mtu), ("network", "", "no network")]
    {
        let response = composed(&callers[0], 1, "10.7.0.0/24", &json!({key: value}));
        assert!(response.error().is_some_and(|error| error.contains(word)), "{key}: {response:?}");
    }
    host.weft(&["network", "create", "x", "--opt", "vni=7"]).fails(1, "no option `vni`");
    let other = host.weft(&["network", "create", "x", "--opt", "color=red"]);
    other.done();
    assert!(other.stderr.contains("`color`"), "{other:?}");
    // A network created without a cluster network's name exists for one engine only.
    // `weft network ls` and `weft doctor` both point that out.
    assert_eq!(composed(&callers[0], 1, "10.7.0.0/24", &json!({})).error(), None);
    let listed = host.weft(&["network", "ls"]).stdout;
    let alone = listed.lines().find(|line| line.contains("docker-000000000001"));
    assert!(alone.is_some_and(|line| line.contains("alone")), "{listed}");
    let doctor = host.weft(&["doctor", "--verbose"]).stdout;
    assert!(doctor.contains("containers on other hosts cannot join it"), "{doctor}");
}
