//! Applies the resolver's rules for projects to a listing, for `weft resolve` and `weft trace`.

use weft_agent_client::views::{ContainerView, ServiceView};
use weft_api::NetworkId;
use weft_api::ranking::BackendState;
use weft_collections::SortedMap;
use weft_names::{Choice, InNetwork, NameKind, NameRule, Project, TASKS};
use weft_node::catalog::Catalog;
use weft_node::services::scoped::Scope;

/// Removes a lower-case name from the containers and services that it does not lead to for a
/// client of this project, and gives the other containers with the name their rule.
///
/// Describes the rule if the name belongs to another project too, or only to another.
pub fn restrict(
    catalog: &Catalog,
    (containers, services): (&mut [ContainerView], &mut [ServiceView]),
    name: &str,
    client: Option<&Project>,
) -> Option<String> {
    for view in containers.iter_mut().filter(|it| it.faults.state == BackendState::Standby) {
        view.names.clear();
    }
    let mut holders = SortedMap::<(NetworkId, &str), Vec<usize>>::new();
    for (index, one) in containers.iter().enumerate() {
        let network = InNetwork { network: one.network_id, name: one.network.clone() };
        let has = |it: &&str| one.names.iter().any(|own| own.eq_ignore_ascii_case(it));
        if let Some(meant) = network.candidates(name).find(has) {
            holders.entry((one.network_id, meant)).or_default().push(index);
        }
    }
    let running = Vec::from_iter(holders.values().flatten().map(|it| &containers[*it].membership));
    let is_running = client.is_some() && running.iter().any(|it| it.project.as_ref() == client);
    let is_notable = running.iter().any(|it| it.project.is_some() && it.project.as_ref() != client);
    let mut described = None;
    for ((network, meant), indexes) in holders {
        let bare = meant.strip_prefix(TASKS).unwrap_or(meant);
        let mut with_name = catalog.project_names().filter(|(_, names)| names.all.contains(bare));
        let own = client.filter(|own| is_running || with_name.any(|(project, _)| project == *own));
        let choice = if !catalog.has_project_names(network) {
            Err(NameRule::SharedNames)
        } else if catalog.network(network).service(bare, &Scope::Network).is_some() {
            Err(NameRule::NetworkService)
        } else if let Some(own) = own {
            Ok(Choice::own(own))
        } else {
            let holders = indexes.iter().map(|index| {
                let ContainerView { names, membership, .. } = &containers[*index];
                (membership.project.as_ref(), NameKind::of(meant, names, Some(membership)))
            });
            let reserving = catalog.project_names().filter_map(|(project, names)| {
                Some((Some(project), names.kind_in(network, bare)?))
            });
            Ok(Choice::among(&mut holders.chain(reserving)))
        };
        let rule = choice.as_ref().map_or_else(|rule| *rule, |choice| choice.rule);
        let admits =
            |project: Option<&Project>| choice.as_ref().map_or(true, |it| it.admits(project));
        for index in indexes {
            let view = &mut containers[index];
            if admits(view.membership.project.as_ref()) {
                view.rule = Some(rule);
            } else {
                view.names.retain(|own| !own.eq_ignore_ascii_case(meant));
            }
        }
        for view in services.iter_mut().filter(|it| it.network_id == network) {
            rename(view, meant, admits(view.project.as_ref()));
        }
        described = described.or_else(|| is_notable.then(|| rule.to_string()));
    }
    described
}

/// Gives a project's service the name under which the client finds it, or else another name.
fn rename(view: &mut ServiceView, meant: &str, is_admitted: bool) {
    let short = view.short_name().to_owned();
    let unique = view.project.as_ref().map(|project| project.qualify(&short));
    if short == meant || unique.as_deref() == Some(meant) {
        let other = if short == meant { unique.unwrap_or_default() } else { short.clone() };
        view.name = if is_admitted { meant.to_owned() } else { other };
        view.short_name = Some(short);
    }
}
