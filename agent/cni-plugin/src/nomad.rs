//! The DNS names of a Nomad allocation, from the CNI_ARGS that Nomad passes.

use weft_agent_client::runtimes::{DEFAULT_NAMESPACE, NOMAD_DOMAIN};

/// The job and task group that an allocation belongs to.
#[derive(Debug, Default)]
pub(super) struct Allocation {
    job: Option<String>,
    group: Option<String>,
    namespace: Option<String>,
}

impl Allocation {
    /// Stores one of the `NOMAD_...` arguments. Ignores arguments that are not needed to build DNS
    /// names.
    pub(super) fn set(&mut self, key: &str, value: &str) {
        let field = match key {
            "NOMAD_JOB_ID" => &mut self.job,
            "NOMAD_GROUP_NAME" => &mut self.group,
            "NOMAD_NAMESPACE" => &mut self.namespace,
            _ => return,
        };
        *field = (!value.is_empty()).then(|| value.to_owned());
    }

    /// Returns `GROUP.JOB` and `JOB`. Outside the default namespace both end in `.NAMESPACE`, so
    /// that jobs of the same name in two namespaces do not receive each other's connections.
    ///
    /// `api.prod` can be a job in a namespace or a group in a job, so the unambiguous forms
    /// `GROUP.JOB.NAMESPACE.nomad` and `JOB.NAMESPACE.nomad` follow.
    pub(super) fn names(&self) -> Vec<String> {
        // A periodic or dispatched job has the id `PARENT/SUFFIX`.
        let Some(job) = self.job.as_deref().and_then(|id| id.split('/').next()) else {
            return Vec::new();
        };
        let namespace = self.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
        let short = if namespace == DEFAULT_NAMESPACE {
            job.to_owned()
        } else {
            format!("{job}.{namespace}")
        };
        let mut names = Vec::new();
        for job in [short, format!("{job}.{namespace}.{NOMAD_DOMAIN}")] {
            names.extend(self.group.as_ref().map(|group| format!("{group}.{job}")));
            names.push(job);
        }
        names
    }
}
