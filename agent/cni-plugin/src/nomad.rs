//! The DNS names of a Nomad allocation, from the CNI_ARGS that Nomad passes.

/// The namespace of jobs that do not name one.
const DEFAULT_NAMESPACE: &str = "default";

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
    pub(super) fn names(&self) -> Vec<String> {
        // A periodic or dispatched job has the id `PARENT/SUFFIX`.
        let Some(job) = self.job.as_deref().and_then(|id| id.split('/').next()) else {
            return Vec::new();
        };
        let job = match self.namespace.as_deref() {
            None | Some(DEFAULT_NAMESPACE) => job.to_owned(),
            Some(namespace) => format!("{job}.{namespace}"),
        };
        let group = self.group.as_ref().map(|group| format!("{group}.{job}"));
        group.into_iter().chain([job]).collect()
    }
}
