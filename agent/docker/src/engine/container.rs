//! A container, and the response of the engine's API that describes it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_agent_client::docker_names::SHORT_ID_LENGTH;
use weft_agent_client::docker_networks::DOCKER_OPTION;
use weft_collections::SortedMap;
use weft_names::{Membership, TASKS};
use weft_node::projects::{COMPOSE_SERVICE, STACK};

use super::projects::{ProjectContainer, membership};
use super::{ContainerNetwork, Details, Image, ImageLabels, ImageTrust, Network, weft_labels};

/// The label with the service name of a Swarm task.
pub(crate) const SERVICE: &str = "com.docker.swarm.service.name";
pub(super) const SERVICE_ID: &str = "com.docker.swarm.service.id";
/// The number of failed health checks after which the engine reports a container as unhealthy.
const DEFAULT_RETRIES: u64 = 3;

/// A container as the engine last reported it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Container {
    /// The attachments that have an endpoint.
    pub places: Vec<ContainerNetwork>,
    /// All labels, except those of a distrusted image.
    pub labels: Vec<(String, String)>,
    /// The image's labels, unless the operator has chosen to trust them.
    pub image: ImageLabels,
    /// `None` unless the container is known to be running.
    pub details: Option<Details>,
    /// The project that the trusted labels name.
    pub membership: Membership,
    /// `None` unless the container belongs to a Compose service.
    pub in_project: Option<ProjectContainer>,
}

/// The response to `GET /containers/ID/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Inspection {
    pub(super) id: String,
    pub(super) name: String,
    #[serde(default)]
    image: String,
    /// Only the containerd image store has images with several platforms.
    image_manifest_descriptor: Option<Manifest>,
    #[serde(skip)]
    pub(super) image_labels: ImageLabels,
    #[serde(default)]
    pub(super) config: ContainerConfig,
    #[serde(default)]
    pub(super) host_config: HostConfig,
    #[serde(default)]
    pub(super) state: State,
    #[serde(default)]
    restart_count: u64,
    pub(super) network_settings: NetworkSettings,
    pub(super) mounts: Option<Vec<Mount>>,
}

#[derive(Deserialize)]
struct Manifest {
    platform: Option<Platform>,
}

#[derive(Deserialize, Serialize, Default)]
#[serde(default)]
struct Platform {
    architecture: String,
    os: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    variant: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Mount {
    name: String,
    driver: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

impl Mount {
    /// Returns the name of a writable named volume of the driver `local`.
    pub(super) fn named_volume(&self) -> Option<String> {
        let is_anonymous =
            self.name.len() == 64 && self.name.bytes().all(|b| b.is_ascii_hexdigit());
        (self.is_writable && self.driver == "local" && !is_anonymous).then(|| self.name.clone())
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct HostConfig {
    dns: Option<Vec<String>>,
    pub(super) network_mode: String,
    /// The bindings as the user has requested them.
    pub(super) port_bindings: Option<SortedMap<String, Option<Vec<PortBinding>>>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct State {
    running: bool,
    restarting: bool,
    pub(super) started_at: String,
    paused: bool,
    health: Option<Health>,
}

#[derive(Debug, Clone, Copy, Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Healthcheck {
    /// 0 selects the default.
    retries: i64,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Health {
    status: String,
    failing_streak: Option<u64>,
}

#[derive(Debug, Clone, Deserialize, Default)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerConfig {
    pub(super) hostname: Option<String>,
    healthcheck: Option<Healthcheck>,
    #[serde(default)]
    pub(super) labels: Option<BTreeMap<String, String>>,
    pub(super) stop_signal: Option<String>,
    /// In seconds. With a negative value, the engine never kills the container.
    pub(super) stop_timeout: Option<i64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    #[serde(default)]
    pub(super) networks: Option<SortedMap<String, EndpointSettings>>,
    /// The bindings of each container port, such as `53/udp`.
    pub(super) ports: Option<SortedMap<String, Option<Vec<PortBinding>>>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct PortBinding {
    pub(super) host_ip: String,
    pub(super) host_port: String,
}

impl NetworkSettings {
    /// Lists the attachments that have an endpoint, sorted by the network's name.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = &EndpointSettings> {
        self.networks.iter().flat_map(SortedMap::values).filter(|it| !it.endpoint_id.is_empty())
    }

    fn published_udp_ports(&self) -> BTreeSet<u16> {
        let is_local =
            |it: &PortBinding| it.host_ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let all = self.ports.iter().flatten();
        let public = all.filter(|(_, bindings)| !bindings.iter().flatten().all(is_local));
        public.filter_map(|(port, _)| port.strip_suffix("/udp")?.parse().ok()).collect()
    }
}

/// A container's settings in one network.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EndpointSettings {
    #[serde(rename = "EndpointID", default)]
    pub(super) endpoint_id: String,
    #[serde(rename = "NetworkID", default)]
    pub(super) network_id: String,
    #[serde(default)]
    gw_priority: i64,
    #[serde(rename = "IPAddress", default)]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address", default)]
    ipv6: String,
    /// The container's `--link` entries, each as `CONTAINER:ALIAS`.
    #[serde(default)]
    links: Option<Vec<String>>,
    #[serde(default)]
    pub(super) aliases: Option<Vec<String>>,
    /// All DNS names of the container in this network. Engines report them from version 25 on.
    #[serde(rename = "DNSNames", default)]
    dns_names: Option<Vec<String>>,
}

impl EndpointSettings {
    pub(super) fn in_network(network_id: String) -> Self {
        Self { network_id, ..Self::default() }
    }
}

impl Inspection {
    /// Returns the name of the service that the label `weft.publish` alone declares.
    pub fn default_service_name(&self) -> Option<String> {
        Details::of(self).service_names.first().map(|name| name.to_ascii_lowercase())
    }

    /// Lists the ids of the networks that [`Self::into_container`] needs.
    pub fn network_ids(&self) -> Vec<String> {
        self.network_settings.endpoints().map(|it| it.network_id.clone()).collect()
    }

    /// Returns the image's id, unless the container has no label that could come from the image.
    pub fn labelled_image(&self) -> Option<&str> {
        self.config.labels.as_ref().filter(|labels| !labels.is_empty()).map(|_| self.image.as_str())
    }

    /// Returns the container's platform, unless it is this host's, which the engine assumes when it
    /// describes an image. Each platform of an image has its own labels.
    pub fn foreign_platform(&self) -> Option<impl Serialize> {
        let platform = self.image_manifest_descriptor.as_ref()?.platform.as_ref()?;
        let is_native = matches!(
            (std::env::consts::ARCH, platform.architecture.as_str(), platform.variant.as_str()),
            ("x86_64", "amd64", "") | ("aarch64", "arm64", "" | "v8") | (_, "", _)
        );
        (!is_native).then_some(platform)
    }

    /// Returns the container's id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Reconstructs the image from the labels that an earlier release verified and `stored`, by the
    /// engine's id of the endpoint.
    pub fn inferred_image(&self, stored: &[(String, weft_policy::Labels)]) -> Option<Image> {
        let is_own =
            |id: &String| self.network_settings.endpoints().any(|it| it.endpoint_id == *id);
        let mut own = stored.iter().filter(|(endpoint, _)| is_own(endpoint));
        own.find_map(|(_, labels)| Image::inferred(self.config.labels.as_ref()?, labels))
    }

    /// Separates the image's labels. Without this call, all labels and the host name are trusted.
    pub fn apply_trust(&mut self, image: Result<Image, String>, trust: ImageTrust) {
        let labels = self.config.labels.get_or_insert_default();
        self.image_labels = ImageLabels::split((&self.name, labels), image, trust);
    }

    /// Returns the container whose network namespace this one uses, if it runs under this name.
    pub fn namespace_owner(&self, name: &str) -> Option<&str> {
        // The engine also accepts short prefixes of ids, which a name such as `db` can match.
        let is_meant = self.name.strip_prefix('/') == Some(name) || name.len() >= SHORT_ID_LENGTH;
        let owner = self.host_config.network_mode.strip_prefix("container:");
        owner.filter(|_| is_meant && self.state.running)
    }

    /// Converts the response. `networks` may lack those that a socket proxy hides.
    pub fn into_container(self, networks: &[Network]) -> Container {
        let labels = self.config.labels.clone().into_iter().flatten().collect();
        let is_running = self.state.running && !self.state.restarting;
        let mut details = Details::of(&self);
        let image = self.image_labels.clone();
        let membership = self.config.labels.as_ref().map(membership).unwrap_or_default();
        let in_project = ProjectContainer::of(&self);
        let mut places = places_of(self);
        for place in &mut places {
            let Some(network) = networks.iter().find(|it| it.id == place.network) else { continue };
            place.is_internal = network.internal;
            let mut misplaced = weft_labels(network.labels.clone());
            misplaced.remove(DOCKER_OPTION);
            if !misplaced.is_empty() {
                details.network_labels.insert(place.network_name.clone(), misplaced);
            }
        }
        Container {
            places,
            labels,
            image,
            details: is_running.then_some(details),
            membership,
            in_project,
        }
    }
}

/// Lists a container's networks and names. Engines before 25 report only aliases, but also resolve
/// the container's name and short id. No engine reports the names of a task's service.
fn places_of(container: Inspection) -> Vec<ContainerNetwork> {
    let name = container.name.trim_start_matches('/').to_owned();
    let short: String = container.id.chars().take(SHORT_ID_LENGTH).collect();
    let mut labels = container.config.labels.unwrap_or_default();
    let service = labels.remove(SERVICE);
    let service_id = labels.remove(SERVICE_ID).unwrap_or_default();
    // In the Docker stack `shop`, the service `shop_web` also has the alias `web`.
    let alias_in = |stack: &str| service.as_ref()?.strip_prefix(&format!("{stack}_"));
    let alias = labels.get(STACK).and_then(|stack| alias_in(stack));
    let image_stack = container.image_labels.distrusted().find(|(key, _)| *key == STACK);
    let image_alias = image_stack.and_then(|(_, stack)| alias_in(stack)).map(str::to_lowercase);
    let of_service = service.as_deref().into_iter().chain(alias);
    let of_service: Vec<String> =
        of_service.flat_map(|name| [format!("{TASKS}{name}"), name.to_owned()]).collect();
    // Compose 1 passes the short id among the aliases, in random order.
    let compose_service = labels.remove(COMPOSE_SERVICE);
    let chosen = of_service.iter().chain([&name, &short]).chain(&compose_service);
    let host_name = container.config.hostname.unwrap_or_default();
    let is_host_name = |name: &String| name.eq_ignore_ascii_case(&host_name);
    let is_chosen = host_name.is_empty() || chosen.into_iter().any(is_host_name);
    let State { paused, health, .. } = container.state;
    let Health { status: health, failing_streak } = health.unwrap_or_default();
    let (is_unhealthy, is_starting) = (paused || health == "unhealthy", health == "starting");
    // A pause sets the status `unhealthy`, which lasts until the next check after the pause.
    let retries = container.config.healthcheck.and_then(|check| u64::try_from(check.retries).ok());
    let retries = retries.filter(|count| *count > 0).unwrap_or(DEFAULT_RETRIES);
    let has_failed = health == "unhealthy" && failing_streak.is_none_or(|streak| streak >= retries);
    let is_paused = is_unhealthy && !has_failed;
    let has_dns = container.host_config.dns.is_some_and(|servers| !servers.is_empty());
    let udp_ports = container.network_settings.published_udp_ports();
    let places = container.network_settings.networks.unwrap_or_default().into_iter();
    let places = places.map(|(network_name, entry)| {
        // Older APIs append the short id and then the host name to the operator's aliases.
        let mut aliases = entry.aliases.as_deref().unwrap_or_default();
        if let Some((_, earlier)) = aliases.split_last().filter(|it| it.1.contains(&short)) {
            aliases = earlier;
        }
        let is_chosen = is_chosen || aliases.iter().any(is_host_name);
        let others = entry.dns_names.or(entry.aliases).unwrap_or_default();
        let names = [name.clone()].into_iter().chain(others).chain([short.clone()]);
        let links = entry.links.unwrap_or_default();
        ContainerNetwork {
            network: entry.network_id,
            network_name,
            endpoint: entry.endpoint_id,
            names: names.chain(of_service.clone()).chain(image_alias.clone()).collect(),
            image_alias: image_alias.clone(),
            host_name: (!is_chosen).then(|| host_name.to_ascii_lowercase()),
            links: links.iter().filter_map(|link| parse_link(link)).collect(),
            priority: entry.gw_priority,
            is_internal: false,
            is_dual_stack: !entry.ipv4.is_empty() && !entry.ipv6.is_empty(),
            has_dns,
            udp_ports: udp_ports.clone(),
            is_unhealthy,
            is_paused,
            is_starting,
            has_restarted: container.restart_count > 0,
            service: service.clone(),
            service_id: service_id.clone(),
        }
    });
    places.filter(|place| !place.endpoint.is_empty()).collect()
}

/// Parses `TARGET:ALIAS` or `/TARGET:/CONTAINER/ALIAS` into alias and target.
fn parse_link(link: &str) -> Option<(String, String)> {
    let (target, alias) = link.rsplit_once(':')?;
    let name = |path: &str| path.rsplit('/').next().map(str::to_ascii_lowercase);
    name(alias).zip(name(target))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(container: &str) -> Vec<ContainerNetwork> {
        places_of(serde_json::from_str(container).unwrap())
    }

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn names_match_those_the_engine_resolves() {
        let old = r#"{"Id": "0123456789abcdef", "Name": "/shop-web-1", "NetworkSettings":
            {"Networks": {"blue": {"EndpointID": "e1", "NetworkID": "n1", "Aliases": ["web"],
            "Links": ["shop-db-1:db", "odd"]}, "red": {"EndpointID": "e2", "Aliases": null},
            "off": {"EndpointID": ""}}}}"#;
        let [blue, red] = <[ContainerNetwork; 2]>::try_from(places(old)).unwrap();
        assert_eq!(blue.names, texts(&["shop-web-1", "web", "0123456789ab"]));
        assert_eq!((&*blue.network, &*blue.network_name, &*blue.endpoint), ("n1", "blue", "e1"));
        assert_eq!(blue.links, BTreeMap::from([("db".to_owned(), "shop-db-1".to_owned())]));
        assert!(red.links.is_empty());
        assert_eq!(red.names, texts(&["shop-web-1", "0123456789ab"]));
        let new = r#"{"Id": "0123456789abcdef", "Name": "/one", "NetworkSettings": {"Networks":
            {"blue": {"EndpointID": "e1", "Aliases": ["a"], "DNSNames": ["one", "a", "host"]}}}}"#;
        assert_eq!(places(new)[0].names, texts(&["one", "one", "a", "host", "0123456789ab"]));
        assert!(places(r#"{"Id": "0", "Name": "", "NetworkSettings": {}}"#).is_empty());
    }

    #[test]
    fn a_host_name_is_untrusted_unless_it_is_also_a_name_or_an_alias() {
        let host_name = |name: &str, aliases: &str| {
            let text = format!(
                r#"{{"Id": "0123456789abcdef", "Name": "/one", "Config": {{"Hostname": "{name}"}},
                "NetworkSettings": {{"Networks": {{"blue":
                {{"EndpointID": "e1", "Aliases": [{aliases}]}}}}}}}}"#
            );
            places(&text).remove(0).host_name
        };
        for aliases in ["", r#""a""#, r#""a", "0123456789ab", "API""#] {
            assert_eq!(host_name("API", aliases).as_deref(), Some("api"));
        }
        for aliases in [r#""api""#, r#""api", "0123456789ab""#] {
            assert_eq!(host_name("api", aliases), None);
        }
        assert_eq!(["one", "0123456789ab"].map(|name| host_name(name, "")), [None, None]);
    }

    #[test]
    fn a_task_is_found_by_its_service() {
        let task = r#"{"Id": "0123456789abcdef", "Name": "/web.1.x",
            "Config": {"Labels": {"com.docker.swarm.service.name": "web"}},
            "NetworkSettings": {"Networks": {"blue": {"EndpointID": "e1"}}}}"#;
        let names = texts(&["web.1.x", "0123456789ab", "tasks.web", "web"]);
        assert_eq!(places(task)[0].names, names);
        let labels = r#""shop_web", "com.docker.stack.namespace": "shop""#;
        let in_stack = places(&task.replace(r#""web""#, labels));
        let names = texts(&["tasks.shop_web", "shop_web", "tasks.web", "web"]);
        assert_eq!(in_stack[0].names[2..], names);
    }
}
