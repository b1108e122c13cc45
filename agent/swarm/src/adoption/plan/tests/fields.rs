//! The table of what a move does about each field of a service and of a container's endpoint, as of
//! the engine's API 1.52. `Future` stands for a field that a later engine adds.

use super::Verdict::{Keep, Refuse, Renew, Warn};
use super::*;
use crate::adoption::swarm::ServiceSpec;

/// A field's path, its value as JSON, and the verdict.
type Row = (&'static str, &'static str, Verdict);

const STATUS: &[Row] = &[
    ("ID", r#""other-id""#, Keep),
    ("Version/Index", "9", Renew),
    ("CreatedAt", r#""2020-01-01T00:00:00Z""#, Keep),
    ("UpdatedAt", r#""2020-01-01T00:00:00Z""#, Renew),
    ("PreviousSpec", r#"{"Name": "web"}"#, Warn(Kind::RollbackTarget)),
    ("Endpoint/Spec", r#"{"Mode": "vip"}"#, Keep),
    ("Endpoint/Ports", r#"[{"TargetPort": 80, "PublishedPort": 30000}]"#, Keep),
    ("Endpoint/VirtualIPs", r#"[{"Addr": "10.9.0.2/24"}]"#, Renew),
    ("UpdateStatus/State", r#""completed""#, Renew),
    ("UpdateStatus/State", r#""rollback_completed""#, Renew),
    ("UpdateStatus/State", r#""updating""#, Refuse(Kind::UpdateRunning)),
    ("UpdateStatus/State", r#""paused""#, Refuse(Kind::UpdatePaused)),
    ("UpdateStatus/State", r#""rollback_started""#, Refuse(Kind::RollbackUnfinished)),
    ("UpdateStatus/State", r#""rollback_paused""#, Refuse(Kind::RollbackUnfinished)),
    ("UpdateStatus/State", r#""future""#, Refuse(Kind::UpdateRunning)),
    ("UpdateStatus/StartedAt", r#""2020-01-01T00:00:00Z""#, Renew),
    ("UpdateStatus/CompletedAt", r#""2020-01-01T00:00:00Z""#, Renew),
    ("UpdateStatus/Message", r#""update completed""#, Renew),
    ("ServiceStatus", r#"{"RunningTasks": 1, "DesiredTasks": 1, "CompletedTasks": 0}"#, Renew),
    // Only a job has this field, and its mode is refused.
    ("JobStatus", r#"{"JobIteration": {"Index": 1}}"#, Renew),
];

const SPEC: &[Row] = &[
    ("Name", r#""other""#, Keep),
    ("Labels", r#"{"traefik.enable": "true", "a/b": ""}"#, Keep),
    ("Mode/Replicated/Replicas", "0", Keep),
    ("Mode/Replicated/Replicas", "3", Keep),
    ("Mode", r#"{"Global": {}}"#, Keep),
    ("Mode", r#"{"ReplicatedJob": {"MaxConcurrent": 1}}"#, Refuse(Kind::Job)),
    ("Mode", r#"{"GlobalJob": {}}"#, Refuse(Kind::Job)),
    ("Mode", r#"{"Future": {}}"#, Refuse(Kind::Job)),
    ("UpdateConfig/Parallelism", "2", Keep),
    ("UpdateConfig/Delay", "600000000000", Keep),
    ("UpdateConfig/FailureAction", r#""rollback""#, Keep),
    ("UpdateConfig/Monitor", "30000000000", Keep),
    ("UpdateConfig/MaxFailureRatio", "0.3", Keep),
    ("UpdateConfig/Order", r#""start-first""#, Keep),
    ("RollbackConfig", r#"{"Parallelism": 0, "Order": "stop-first"}"#, Keep),
    ("EndpointSpec/Mode", r#""dnsrr""#, Keep),
    ("EndpointSpec/Ports", r#"[{"TargetPort": 80, "PublishMode": "ingress"}]"#, Keep),
    ("EndpointSpec/Ports", r#"[{"PublishedPort": 80, "PublishMode": "host"}]"#, Keep),
    ("EndpointSpec/Ports", r#"[{"PublishMode": "host"}]"#, Warn(Kind::RandomPort)),
    ("Future", r#"{"Big": 18446744073709551615, "Empty": null}"#, Keep),
];

const TASK_TEMPLATE: &[Row] = &[
    ("Resources/Limits", r#"{"NanoCPUs": 1, "MemoryBytes": 2, "Pids": 3}"#, Keep),
    ("Resources/Reservations", r#"{"MemoryBytes": 2, "GenericResources": [{}]}"#, Keep),
    ("Resources/SwapBytes", "-1", Keep),
    ("Resources/MemorySwappiness", "0", Keep),
    ("RestartPolicy/Condition", r#""any""#, Keep),
    ("RestartPolicy/Condition", r#""on-failure""#, Warn(Kind::MayExit)),
    ("RestartPolicy/Condition", r#""none""#, Refuse(Kind::OneShot)),
    ("RestartPolicy/Delay", "1000000000", Keep),
    ("RestartPolicy/MaxAttempts", "3", Keep),
    ("RestartPolicy/Window", "1000000000", Keep),
    ("Placement/Constraints", r#"["node.role==manager", "node.id!=h2"]"#, Keep),
    ("Placement/Preferences", r#"[{"Spread": {"SpreadDescriptor": "node.labels.a"}}]"#, Keep),
    ("Placement/MaxReplicas", "1", Keep),
    ("Placement/Platforms", r#"[{"Architecture": "arm64"}]"#, Keep),
    ("Networks", r#"[{"Target": "other"}, {"Target": "$ID", "Aliases": ["www"]}]"#, Keep),
    ("Networks", r#"[{"Target": "$ID", "DriverOpts": {"a": "b"}, "Future": 1}]"#, Keep),
    ("Networks", r#"[{"Target": "$ID", "DriverOpts": {"weft.a": ""}}]"#, Warn(Kind::DriverOptions)),
    ("LogDriver", r#"{"Name": "local", "Options": {"max-size": "1m"}}"#, Keep),
    ("ForceUpdate", "4", Keep),
    ("Runtime", r#""container""#, Keep),
    ("PluginSpec", r#"{"Name": "plugin"}"#, Keep),
    ("Future", "true", Keep),
];

const CONTAINER_SPEC: &[Row] = &[
    ("Image", r#""web:2""#, Keep),
    ("Labels", r#"{"a": "b"}"#, Keep),
    ("Command", r#"["sh"]"#, Keep),
    ("Args", r#"["-c", "true"]"#, Keep),
    ("Hostname", r#""web{{.Task.Slot}}""#, Keep),
    ("Env", r#"["A=b"]"#, Keep),
    ("Dir", r#""/srv""#, Keep),
    ("User", r#""www""#, Keep),
    ("Groups", r#"["www"]"#, Keep),
    ("Privileges", r#"{"CredentialSpec": null, "NoNewPrivileges": true}"#, Keep),
    ("Init", "false", Keep),
    ("StopSignal", r#""SIGQUIT""#, Keep),
    ("TTY", "true", Keep),
    ("OpenStdin", "true", Keep),
    ("ReadOnly", "true", Keep),
    ("Mounts", r#"[{"Type": "volume", "Source": "data", "Target": "/data"}]"#, Keep),
    ("Mounts", r#"[{"Type": "volume", "Target": "/data"}]"#, Warn(Kind::AnonymousVolume)),
    ("Mounts", r#"[{"Type": "bind", "Source": "/srv", "BindOptions": {}}]"#, Keep),
    ("Mounts", r#"[{"Type": "tmpfs", "TmpfsOptions": {"SizeBytes": 1}}]"#, Keep),
    ("Mounts", r#"[{"Type": "cluster", "Source": "group:data"}]"#, Keep),
    ("Mounts", r#"[{"Type": "image", "Source": "assets:1"}]"#, Keep),
    ("StopGracePeriod", "60000000000", Keep),
    ("StopGracePeriod", "600000000000", Warn(Kind::SlowStop)),
    ("Healthcheck", r#"{"Test": ["CMD", "true"], "StartPeriod": 1000000000}"#, Keep),
    ("Hosts", r#"["192.0.2.1 db"]"#, Keep),
    ("DNSConfig", r#"{"Nameservers": ["192.0.2.1"], "Search": ["example"]}"#, Keep),
    ("Secrets", r#"[{"SecretID": "a", "File": {"Mode": 292}}]"#, Keep),
    ("Configs", r#"[{"ConfigID": "a", "Runtime": {}}]"#, Keep),
    ("Isolation", r#""default""#, Keep),
    ("Sysctls", r#"{"net.core.somaxconn": "9"}"#, Keep),
    ("CapabilityAdd", r#"["CAP_NET_ADMIN"]"#, Keep),
    ("CapabilityDrop", r#"["ALL"]"#, Keep),
    ("Ulimits", r#"[{"Name": "nofile", "Soft": -1, "Hard": -1}]"#, Keep),
    ("OomScoreAdj", "-500", Keep),
    ("Future", "[1]", Keep),
];

/// The fields of a running container's endpoint, as the engine stores them.
const ENDPOINT: &[Row] = &[
    ("IPAMConfig/IPv4Address", r#""10.9.0.200""#, Keep),
    ("IPAMConfig/IPv6Address", r#""fd00::9""#, Keep),
    ("IPAMConfig/LinkLocalIPs", r#"["169.254.0.9"]"#, Keep),
    ("Links", r#"["db:database"]"#, Keep),
    ("Aliases", r#"["www"]"#, Keep),
    ("DriverOpts", r#"{"com.docker.network.endpoint.ifname": "lan0"}"#, Keep),
    ("DriverOpts", r#"{"weft.endpoint.egress_rate": "1"}"#, Warn(Kind::DriverOptions)),
    ("GwPriority", "-1", Keep),
    ("NetworkID", r#""$ID""#, Renew),
    ("EndpointID", r#""other""#, Renew),
    ("EndpointID", r#""""#, Refuse(Kind::FailedConnection)),
    ("Gateway", r#""10.9.0.1""#, Renew),
    ("IPAddress", r#""10.9.0.7""#, Renew),
    ("IPPrefixLen", "24", Renew),
    ("IPv6Gateway", r#""fd00::1""#, Renew),
    ("GlobalIPv6Address", r#""fd00::7""#, Renew),
    ("GlobalIPv6PrefixLen", "64", Renew),
    ("MacAddress", r#""02:42:0a:09:00:07""#, Renew),
    ("DNSNames", r#"["client"]"#, Renew),
    ("Future", r#"{"A": 1}"#, Keep),
];

fn parse(text: &str) -> Value {
    serde_json::from_str(&text.replace("$ID", NETWORK_ID)).expect(text)
}

#[track_caller]
fn check_verdict(swarm: &Swarm, (path, value, verdict): &Row) -> Plan {
    let plan = plan(swarm, Driver::Weft);
    let expected = if matches!(verdict, Keep | Renew) { vec![] } else { vec![*verdict] };
    assert_eq!(verdicts(&plan), expected, "{path}: {value}");
    // Only Weft acts on its driver options.
    if *verdict != Warn(Kind::DriverOptions) {
        judge(swarm);
    }
    plan
}

/// Applies all updates of a move, and then gives the network its id, as the engine does.
fn moved(stopped: &ServiceSpec) -> Value {
    assert!(stopped.is_stopped());
    let mut spec = stopped.detached(NETWORK_ID);
    assert!(!spec.uses(NETWORK_ID));
    if stopped.json()["Mode"]["Replicated"].is_object() {
        spec = spec.pinned(1, vec!["node.id!=h2".to_owned(), "node.id!=h3".to_owned()]);
    }
    parse(&spec.released().json().to_string().replace("\"shop\"", "\"$ID\""))
}

fn check_service(prefix: &str, rows: &[Row]) {
    for row @ (path, value, verdict) in rows {
        let service = service(&[(&format!("{prefix}{path}"), parse(value))]);
        let plan = check_verdict(&swarm_with(service.clone(), &["h1"]), row);
        if !matches!(verdict, Refuse(_)) {
            assert_eq!(moved(&plan.stops[0].stopped), *service.spec.json(), "{path}: {value}");
        }
    }
}

#[test]
fn each_field_of_a_services_status_has_its_verdict() {
    check_service("", STATUS);
}

#[test]
fn each_field_of_a_services_specification_has_its_verdict() {
    check_service("Spec/", SPEC);
    check_service("Spec/TaskTemplate/", TASK_TEMPLATE);
    check_service("Spec/TaskTemplate/ContainerSpec/", CONTAINER_SPEC);
}

#[test]
fn the_deprecated_networks_field_moves_into_the_task_template() {
    let networks = json!([{"Target": NETWORK_ID}]);
    let old = service(&[("Spec/Networks", networks), ("Spec/TaskTemplate/Networks", Value::Null)]);
    let plan = plan(&swarm_with(old, &["h1"]), Driver::Weft);
    assert_eq!(moved(&plan.stops[0].stopped), *service(&[]).spec.json());
}

/// Returns the settings with which a resumed move connects the container.
fn reconnected(plan: &Plan) -> Document {
    Document(stored(&plan.record).expect("a record").containers["client-id"].endpoint().clone())
}

#[test]
fn each_field_of_a_containers_endpoint_has_its_verdict() {
    for row @ (path, value, verdict) in ENDPOINT {
        let containers = vec![container("client", &[(path, parse(value))])];
        let plan = check_verdict(&Swarm { containers, ..shop() }, row);
        let expected = if matches!(verdict, Keep | Warn(_)) { parse(value) } else { Value::Null };
        assert_eq!(reconnected(&plan).part(path).0, expected, "{path}");
    }
}

#[test]
fn only_addresses_that_the_user_has_chosen_are_kept() {
    let endpoint = |fields: &[(&str, Value)]| {
        let containers = vec![container("client", fields)];
        reconnected(&plan(&Swarm { containers, ..shop() }, Driver::Weft))
    };
    let assigned =
        [("IPAMConfig/IPv4Address", json!("10.9.0.7")), ("IPAMOperational", json!(true))];
    assert!(!endpoint(&assigned).has("IPAMConfig"));
    assert!(!endpoint(&[("IPAMConfig/IPv4Address", json!(""))]).has("IPAMConfig"));
    let desired = endpoint(&[("DesiredMacAddress", json!("02:00:00:00:00:09"))]);
    assert_eq!(desired.text("MacAddress"), "02:00:00:00:00:09");
}
