//! The order in which a Docker Engine gets its released addresses back.

use serde_json::{Value, json};
use weft_tests::callers::{engine_id, plugins, start_again};
use weft_tests::transcript::Caller;

/// Enough containers for their node to request several ranges, each below the previous one.
const CONTAINERS: usize = 40;

/// Requests an address for each container, in this order. Engine 29 sends the names.
fn request(caller: &Caller, pool: &Value, numbers: &[usize], prefix: Option<&str>) -> Vec<Value> {
    let request = |number: &usize| {
        let mac = format!("02:42:00:00:00:{number:02x}");
        let mut options = json!({"com.docker.network.endpoint.macaddress": mac});
        if let Some(prefix) = prefix {
            options["com.docker.network.endpoint.name"] = json!(format!("{prefix}-{number}"));
        }
        let body = json!({"PoolID": pool, "Address": "", "Options": options});
        caller.call("IpamDriver.RequestAddress", body)["Address"].clone()
    };
    numbers.iter().map(request).collect()
}

fn release(caller: &Caller, pool: &Value, addresses: &[Value]) {
    for address in addresses {
        let address = address.as_str().and_then(|text| text.split('/').next());
        caller.call("IpamDriver.ReleaseAddress", json!({"PoolID": pool, "Address": address}));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_return_by_name_or_else_in_the_order_of_first_use() {
    let (mut testbed, callers) = plugins(2, "local", "").await;
    callers[0].whole_network(&engine_id(1), "blue", "10.85.0.0/24");
    let caller = &callers[1];
    let pool = caller.whole_network(&engine_id(2), "blue", "10.85.0.0/24");
    let forwards = Vec::from_iter(0..CONTAINERS);
    let backwards = Vec::from_iter((0..CONTAINERS).rev());
    let first = request(caller, &pool, &forwards, Some("app"));
    release(caller, &pool, &first);
    testbed.hosts[1].kill();
    start_again(&mut testbed, 1, "local").await;

    let mut by_name = request(caller, &pool, &backwards, Some("app"));
    by_name.reverse();
    assert_eq!(by_name, first);
    for prefix in [Some("other"), None] {
        release(caller, &pool, &first);
        assert_eq!(request(caller, &pool, &backwards, prefix), first, "{prefix:?}");
    }

    // A fixed address keeps its reuse delay, so that its container can restart.
    release(caller, &pool, &first[..2]);
    let fixed = first[0].as_str().and_then(|text| text.split('/').next()).unwrap();
    release(caller, &pool, &[caller.address(&pool, fixed, "02:42:00:00:01:00")]);
    assert_eq!(request(caller, &pool, &[CONTAINERS], None), first[1..2]);
}
