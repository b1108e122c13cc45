//! Creates and removes the users of the network.

use serde_json::json;

use super::observation::text;
use super::plan::Workload;
use super::swarm::{IMAGE, PREFIX, Swarm};
use crate::adoption::stack::NETWORK;

/// Serves HTTP on port 80, and on the port that the policy denies.
const SERVE: &str = "httpd -p 81 -h /etc; exec httpd -f -h /etc";
/// The end of every script that crashes.
pub(super) const CRASH: &str = "exit 1";
/// The attempts to create a container whose id is in one half of all ids.
const ID_ATTEMPTS: usize = 64;

impl Swarm {
    pub(super) fn deploy(&self) {
        let web = json!({
            "image": IMAGE,
            "command": ["sh", "-c", SERVE],
            // A virtual IP on Docker's overlay would need the kernel's IPVS.
            "deploy": {"replicas": 2, "endpoint_mode": "dnsrr"},
        });
        let ipam = json!({"config": [{"subnet": format!("{PREFIX}.0/24")}]});
        let networks = json!({"default": {"attachable": true, "ipam": ipam}});
        let stack = json!({"version": "3.8", "services": {"web": web}, "networks": networks});
        let file = self.docker.testbed.path("stack.yml");
        std::fs::write(&file, stack.to_string()).expect("a file");
        self.cli(&format!("stack deploy --resolve-image=never -c {} shop", file.display()));
    }

    /// Removes the stack, and everything that would keep its network in use.
    pub(super) fn remove_all(&self) {
        let all = self.settled();
        for name in all.containers.keys() {
            self.cli(&format!("rm --force {name}"));
        }
        for name in all.services.keys().filter(|name| !name.starts_with("shop_")) {
            self.cli(&format!("service rm {name}"));
        }
        self.until("the stack is removed", &mut || {
            let ran = self.docker.engines[self.layout.operator].docker(&["stack", "rm", "shop"]);
            if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
        });
        self.until("no engine has the network", &mut || {
            for engine in &self.docker.engines {
                let networks = engine.cli.list("/networks").ok_or("cannot list the networks")?;
                if networks.iter().any(|network| network["Name"] == NETWORK) {
                    return Err(format!("{} has it", engine.name));
                }
            }
            Ok(())
        });
    }

    /// Adds a workload, and returns its name. `number` makes the name unique.
    pub(super) fn add(&self, number: usize, workload: Workload) -> String {
        let kind = format!("{workload:?}").to_lowercase().replace(['(', ')'], "");
        let name = format!("{kind}-{number}");
        let slow = "--replicas 2 --update-delay 1h --rollback-monitor 500ms";
        let log = self.docker.testbed.path("runs");
        let logged = format!("--mount type=bind,src={},dst=/runs", log.display());
        let log_run = format!("echo {name} >>/runs/log");
        std::fs::create_dir_all(log).expect("a directory");
        match workload {
            Workload::Updated => {
                self.create_service(&name, "--update-monitor 500ms", SERVE);
                self.update(&name, &format!("true; {SERVE}"), "completed");
            }
            Workload::Updating => {
                self.create_service(&name, slow, SERVE);
                self.update(&name, &format!("true; {SERVE}"), "updating");
            }
            Workload::Paused => {
                self.create_service(&name, slow, SERVE);
                self.update(&name, CRASH, "paused");
            }
            Workload::RolledBack => {
                let options = format!("{slow} --update-failure-action rollback");
                self.create_service(&name, &options, SERVE);
                self.update(&name, CRASH, "rollback_completed");
            }
            Workload::Crashing => self.add_crashing_service(&name),
            Workload::Finished => {
                self.create_service(&name, &format!("--restart-condition none {logged}"), &log_run);
            }
            Workload::Job => {
                self.create_service(&name, &format!("--mode replicated-job {logged}"), &log_run);
            }
            Workload::Volume => self.add_volume_service(&name),
            Workload::Global => drop(self.create_service(&name, "--mode global", SERVE)),
            Workload::Container => self.add_container(&name, None),
            Workload::Fixed(byte) => self.add_container(&name, Some(byte)),
            Workload::FixedStopped(byte) => {
                self.add_container(&name, Some(byte));
                self.cli(&format!("kill {name}"));
            }
        }
        name
    }

    /// Runs a `docker` command whose last argument has spaces.
    fn cli_with(&self, line: &str, last: &str) -> String {
        let arguments = Vec::from_iter(line.split_whitespace().chain([last]));
        self.docker.engines[self.layout.operator].docker(&arguments).line()
    }

    /// Returns the service's id.
    fn create_service(&self, name: &str, options: &str, script: &str) -> String {
        // Without an init process, a task would ignore SIGTERM.
        let create = "service create --detach --no-resolve-image --init --endpoint-mode dnsrr";
        let line = format!("{create} --name {name} --network {NETWORK} {options} {IMAGE} sh -c");
        self.cli_with(&line, script)
    }

    /// Changes a running service's script, and waits for this state of the update.
    fn update(&self, name: &str, script: &str, state: &str) {
        self.settled();
        let line = format!("service update --detach --no-resolve-image {name} --args");
        self.cli_with(&line, &format!("sh -c '{script}'"));
        self.until(&format!("the update of {name} is {state}"), &mut || {
            let services = self.list("/services")?;
            let service = services.iter().find(|it| it["Spec"]["Name"] == name);
            let found = text(&service.ok_or("the service is missing")?["UpdateStatus"]["State"]);
            if found == state { Ok(()) } else { Err(found) }
        });
    }

    /// Until its first crash, nothing would distinguish the service from one that works.
    fn add_crashing_service(&self, name: &str) {
        let id = self.create_service(name, "--restart-delay 8s", &format!("sleep 1; {CRASH}"));
        self.until(&format!("{name} has crashed"), &mut || {
            let tasks = self.list("/tasks")?;
            let mut own = tasks.iter().filter(|task| task["ServiceID"] == id);
            own.find(|task| task["Status"]["State"] == "failed").map(drop).ok_or("no".to_owned())
        });
    }

    /// All these services start on the last node, so the scheduler would spread new tasks.
    fn add_volume_service(&self, name: &str) {
        let constraint = format!("node.hostname==h{}", self.docker.engines.len());
        let options = format!("--constraint {constraint} --mount src={name},dst=/data");
        let script = format!("[ -e /data/id ] || hostname >/data/id; {SERVE}");
        self.create_service(name, &options, &script);
        self.settled();
        let update = "service update --detach --no-resolve-image";
        self.cli(&format!("{update} --constraint-rm {constraint} {name}"));
    }

    /// A low address gets a high id, so that the order of the ids is the worst order to connect.
    fn add_container(&self, name: &str, byte: Option<u8>) {
        let address = byte.map(|byte| format!("--ip {PREFIX}.{byte}")).unwrap_or_default();
        let network = format!("--network {NETWORK} --network-alias alias-{name} {address}");
        for _ in 0..ID_ATTEMPTS {
            let id = self.cli_with(&format!("create --name {name} {network} {IMAGE} sh -c"), SERVE);
            if byte.is_none_or(|byte| (byte < 128) == (id.as_str() >= "8")) {
                break;
            }
            self.cli(&format!("rm {name}"));
        }
        self.cli(&format!("start {name}"));
    }
}

/// Returns the fixed address of a container that [`Swarm::add`] has named.
pub(super) fn fixed_address(name: &str) -> Option<String> {
    let rest = name.strip_prefix("fixedstopped").or_else(|| name.strip_prefix("fixed"))?;
    Some(format!("{PREFIX}.{}", rest.split_once('-')?.0))
}
