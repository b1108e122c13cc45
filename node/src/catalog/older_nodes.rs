//! Applies the rules for projects to the containers of release 0.5.0, which knows none (ADR 93).

use weft_api::NetworkId;

use super::{Catalog, Container};
use crate::hostnames::NAMES_MAX;
use crate::projects::COMPOSE_PROJECT;

impl Catalog {
    /// Adds what a container's node would have published if it knew projects.
    pub(super) fn completed(&self, network: NetworkId, mut container: Container) -> Container {
        container.foreign_ips.clear();
        let labels = container.labels.as_ref().filter(|_| container.is_membership_inferred);
        let Some(labels) = labels.filter(|_| self.has_project_names(network)) else {
            return container;
        };
        if container.project().is_none() && labels.digest_of(COMPOSE_PROJECT).is_some() {
            // The container has a name of its own choice, which its project has from before.
            let name =
                container.names.first().map(|it| it.to_ascii_lowercase()).unwrap_or_default();
            let mut all = self.project_names().filter(|(_, names)| names.all.contains(&name));
            let own =
                all.find(|(project, _)| labels.has_trusted(COMPOSE_PROJECT, project.as_str()));
            container.membership.project = own.map(|(project, _)| project.clone());
        }
        if let Some(unique) = container.membership.unique_name()
            && container.names.len() < NAMES_MAX
            && !container.has_name(&unique)
        {
            container.names.push(unique);
        }
        // That release makes a container a backend of all projects' services with its name.
        let known = self.network(network);
        for name in container.names.iter().filter(|_| !container.serves.is_empty()) {
            let named = known.services_named(&name.to_ascii_lowercase()).iter();
            let foreign =
                named.filter(|it| !it.scope.includes(container.membership.project.as_ref()));
            let foreign = foreign.flat_map(|service| &service.addresses);
            container.foreign_ips.extend(foreign.filter(|ip| container.serves.contains(ip)));
        }
        container
    }

    /// Repeats [`Self::completed`] after a change of a network's services or mode.
    pub(crate) fn complete_again(&mut self, network: NetworkId) {
        let known = self.network(network);
        for (id, container) in known.records().filter(|(_, it)| it.is_membership_inferred) {
            self.set(network, id, Some(container.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use weft_api::EndpointId;
    use weft_names::ProjectNames;
    use weft_policy::Labels;

    use super::*;
    use crate::services::scoped::{Scope, ScopedService};
    use crate::services::{Service, ServiceName};

    #[test]
    fn a_container_of_release_0_5_serves_only_its_own_projects_virtual_ip() {
        let (network, endpoint) = (NetworkId::from_bytes([1; 16]), EndpointId::default());
        let [of_blog, of_wiki] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let mut catalog = Catalog::default();
        catalog.projects.set_networks([network].into());
        let names = ProjectNames { all: ["custom".to_owned()].into(), ..ProjectNames::default() };
        catalog.projects.set_names("blog".parse().unwrap(), names);
        let container = Container {
            names: vec!["custom".to_owned(), "web".to_owned()],
            serves: vec![of_blog, of_wiki],
            labels: Labels::of([(COMPOSE_PROJECT, "blog")]),
            is_membership_inferred: true,
            ..Container::default()
        };
        catalog.set(network, endpoint, Some(container));
        let services = [("blog", of_blog), ("wiki", of_wiki)].map(|(project, address)| {
            let name = ServiceName { name: "web".to_owned(), port: None };
            let service = Service { network, name, addresses: vec![address] };
            ScopedService {
                service,
                scope: Scope::Project(project.parse().ok()),
                has_namesake: true,
            }
        });
        catalog.edit(network, |it| it.services = services.into());
        catalog.complete_again(network);
        let container = catalog.container(network, endpoint).unwrap();
        assert_eq!(Vec::from_iter(container.virtual_ips()), [of_blog]);
    }
}
