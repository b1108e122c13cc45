//! Checks the use of the cluster-wide limits.

use weft_agent_client::views::{Condition, Finding};
use weft_node::limits::{Resource, Usage};

const WARNING_PERCENT: usize = 80;
const NEW_CLUSTER: &str = "this number does not shrink; move to a new cluster before the limit";

/// Reports each limit that is nearly reached.
pub fn checks(usage: &[Usage]) -> Vec<Finding> {
    let high = usage.iter().filter(|it| it.max > 0 && it.used * 100 >= it.max * WARNING_PERCENT);
    let records =
        "remove unused networks and services, and the waiting policies in `weft policy ls`";
    let check = |&Usage { resource, used, max }: &Usage| {
        let (what, hint) = match resource {
            Resource::Records => ("cluster-wide records", records),
            Resource::Nodes => ("nodes", "remove dead nodes with `weft forget --failed`"),
            Resource::FormerNodes => ("former nodes", NEW_CLUSTER),
            Resource::Vnis => ("VXLAN network identifiers (VNIs)", NEW_CLUSTER),
            Resource::OwnershipRecord => ("bytes in a record of range owners", NEW_CLUSTER),
        };
        let detail = format!("the cluster has {used} of at most {max} {what}");
        if used < max {
            Finding::warn(Condition::LimitNear, detail, hint)
        } else {
            Finding::fail(Condition::LimitReached, detail, hint)
        }
    };
    high.map(check).collect()
}

#[cfg(test)]
mod tests {
    use weft_api::control::CheckStatus;

    use super::*;

    #[test]
    fn every_limit_warns_at_80_percent_and_fails_when_it_is_reached() {
        for resource in [Resource::Records, Resource::Nodes, Resource::FormerNodes, Resource::Vnis]
        {
            let status = |used, max| {
                checks(&[Usage { resource, used, max }]).first().map(|check| check.status)
            };
            assert_eq!([status(79, 100), status(0, 0)], [None, None]);
            assert_eq!(status(80, 100), Some(CheckStatus::Warn));
            assert_eq!(status(100, 100), Some(CheckStatus::Fail));
        }
    }
}
