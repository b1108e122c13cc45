//! Checks the single services (ADR 94).

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::single::{Owner, OwnerState};
use weft_agent_client::views::{Condition, Finding};
use weft_api::Definition;
use weft_collections::SortedSet;
use weft_node::State;
use weft_node::catalog::{Network, Single};
use weft_node::services::single::rivals;

/// Returns a single service's owner, with the state of its node.
pub fn owner_of(cluster: &State, single: &Single) -> Owner {
    let Some(id) = single.owner else { return Owner { host: None, state: OwnerState::Undecided } };
    let Some(member) = cluster.member(id).filter(|it| !it.state.is_gone()) else {
        return Owner { host: Some(single.owner_name.clone()), state: OwnerState::Removed };
    };
    let state = if member.state.is_live() { OwnerState::Alive } else { OwnerState::Unreachable };
    Owner { host: Some(member.name.clone()), state }
}

/// Checks the single services of all networks.
pub fn checks(state: &State) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, known) in state.catalog().networks() {
        let Some(network) = state.definition(id) else { continue };
        for single in known.singles() {
            let service = Service { state, network, known, single };
            // While the owners differ, a container on standby may have clients and data.
            let split = service.split();
            let standby = service.standby().filter(|_| split.is_none());
            findings.extend(service.removed_owner().or(split).or_else(|| service.contested()));
            findings.extend(standby);
        }
    }
    findings
}

struct Service<'a> {
    state: &'a State,
    network: &'a Definition,
    known: &'a Network,
    single: &'a Single,
}

impl Service<'_> {
    /// Returns the short name, unless another project has it too.
    fn name(&self) -> String {
        let name = &self.single.name;
        let namesakes = self.known.singles().iter().filter(|it| it.name == *name).count();
        let is_ambiguous = namesakes > 1 || self.known.services_named(name).len() > 1;
        if is_ambiguous { self.single.unique_name() } else { name.clone() }
    }

    fn subject(&self) -> String {
        format!("the single service `{}` in `{}`", self.name(), self.network.name)
    }

    /// A project's unique name moves its service in all networks at once.
    fn move_command(&self, host: &str) -> String {
        let name = self.single.unique_name();
        match self.single.declared_in.project() {
            Some(_) => format!("`weft service move {name} --to {host}`"),
            None => {
                format!("`weft service move {name} --to {host} --network {}`", self.network.name)
            }
        }
    }

    fn removed_owner(&self) -> Option<Finding> {
        let Owner { host, state } = owner_of(self.state, self.single);
        let host = host.filter(|_| state == OwnerState::Removed)?;
        let (name, network) = (self.name(), &self.network.name);
        let detail =
            format!("{} belongs to `{host}`, which was removed from the cluster", self.subject());
        let hint = format!(
            "restore its data on a host and run {}, or run `weft service rm {name} --network \
             {network}`",
            self.move_command("HOST")
        );
        Some(Finding::fail(Condition::SingleServiceOwnerRemoved(&name, network), detail, hint))
    }

    /// Fails if one of the service's containers is in a network where it has another owner.
    fn split(&self) -> Option<Finding> {
        let (single, owner) = (self.single, owner_of(self.state, self.single).host?);
        let own = self.known.containers().map(|(_, it)| it);
        let own = Vec::from_iter(own.filter(|it| it.sandbox.is_some() && single.covers(it)));
        let (other_network, other_owner) =
            self.state.catalog().networks().find_map(|(id, known)| {
                let other = own.iter().find_map(|container| {
                    let other = known.single(&single.name, container.project())?;
                    let mut all = known.containers().map(|(_, it)| (it.node, &it.sandbox));
                    (other.owner != single.owner
                        && all.any(|it| it == (container.node, &container.sandbox)))
                    .then_some(other)
                })?;
                Some((&self.state.definition(id)?.name, owner_of(self.state, other).host?))
            })?;
        let detail = format!(
            "{} belongs to `{owner}`, but in `{other_network}` to `{other_owner}`, so both hosts \
             can have clients",
            self.subject()
        );
        let hint = format!("compare the data; then run {}", self.move_command("HOST"));
        let name = self.name();
        let condition = Condition::SingleServiceContested(&name, &self.network.name);
        Some(Finding::fail(condition, detail, hint))
    }

    fn contested(&self) -> Option<Finding> {
        let owner = owner_of(self.state, self.single).host?;
        let rivals = rivals(self.state, self.network, self.single);
        let rivals = Vec::from_iter(rivals.iter().map(|host| format!("`{host}`")));
        let rivals = (!rivals.is_empty()).then(|| abridged(&rivals))?;
        let detail = format!(
            "{} belonged to `{owner}` and to {rivals} at the same time; `{owner}` has won, but \
             clients may have written to {rivals} too",
            self.subject()
        );
        let hint = format!(
            "compare the data; then confirm the owner with {}, or name the other host instead",
            self.move_command(&owner)
        );
        let name = self.name();
        let condition = Condition::SingleServiceContested(&name, &self.network.name);
        Some(Finding::warn(condition, detail, hint))
    }

    fn standby(&self) -> Option<Finding> {
        let (single, owner) = (self.single, owner_of(self.state, self.single).host?);
        let mut all = Vec::from_iter(self.known.containers());
        all.retain(|(_, it)| it.is_standby() && Some(it.node) != single.owner && single.covers(it));
        let described = all.iter().map(|(id, it)| {
            format!("`{}` on `{}`", it.display_name(*id), self.state.member_name(it.node))
        });
        let described = Vec::from_iter(described.collect::<SortedSet<_>>());
        let (id, first) = all.first()?;
        let (container, host) = (first.display_name(*id), self.state.member_name(first.node));
        let (name, network) = (self.name(), &self.network.name);
        let containers = self.known.containers().map(|(_, it)| it);
        let serving = Vec::from_iter(containers.filter(|it| !it.is_standby() && single.covers(it)));
        let is_of_other_project = if serving.is_empty() {
            !single.declarations().any(|it| it.includes(first.project()))
        } else {
            serving.iter().all(|it| it.project() != first.project())
        };
        let has_shared_names = !self.state.catalog().has_project_names(self.network.id);
        let hint = if is_of_other_project && !has_shared_names {
            format!(
                "to give each project its own service, run `weft service rm {name} --network \
                 {network}`, and use labels"
            )
        } else if is_of_other_project {
            format!(
                "to give each project its own names, run `weft network names {network} project`"
            )
        } else if serving.is_empty() {
            format!(
                "start the service's container on `{owner}`; or if `{container}` on `{host}` has \
                 your data, run {}",
                self.move_command(&host)
            )
        } else {
            format!(
                "on `{host}`, run `docker rm --force {container}`; or if that container has your \
                 data, run {}",
                self.move_command(&host)
            )
        };
        let summary =
            format!("{} belongs to `{owner}`, so these containers get no clients", self.subject());
        let finding = Finding::warn(Condition::SingleServiceStandby(&name, network), summary, hint);
        Some(finding.with_specifics(&abridged(&described)))
    }
}
