//! Judges every attempt of the containers' own clients, also those in the middle of a step.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::model::{Model, RETENTION_MIN};
use super::plan::{Plan, ServiceId};

/// A Unix time in milliseconds, as in the log of `server.c`.
type Time = u128;

fn now() -> Time {
    SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970").as_millis()
}

struct Attempt<'a> {
    start: Time,
    end: Time,
    container_start: Time,
    client: &'a str,
    name: &'a str,
    /// The server's identity, or `!` and an error.
    response: &'a str,
}

impl<'a> Attempt<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.splitn(6, ' ');
        let mut time = || fields.next()?.parse().ok();
        let (start, end, container_start) = (time()?, time()?, time()?);
        let (client, name, response) = (fields.next()?, fields.next()?, fields.next()?);
        Some(Self { start, end, container_start, client, name, response })
    }
}

/// A time in which a guarantee holds for a service's names.
struct Period {
    service: ServiceId,
    /// The guarantee holds for the containers that start after this time.
    declared: Time,
    /// The guarantee holds for all attempts after this time.
    settled: Time,
    end: Time,
}

impl Period {
    fn covers(&self, service: ServiceId, attempt: &Attempt<'_>) -> bool {
        let has_begun = attempt.container_start > self.declared || attempt.start > self.settled;
        self.service == service && has_begun && attempt.end < self.end
    }

    fn is_open(&self) -> bool {
        self.end == Time::MAX
    }
}

pub(super) struct Watch {
    directory: PathBuf,
    log: File,
    unread: String,
    /// The project has the names, so they never lead to another project.
    ownership: Vec<Period>,
    /// The service runs and nothing changes in its project, so every attempt succeeds.
    stability: Vec<Period>,
    /// The number of attempts that each of the two guarantees has covered.
    pub(super) judged: [usize; 2],
}

impl Watch {
    pub(super) fn new(directory: PathBuf) -> Self {
        fs::create_dir(&directory).expect("a directory");
        fs::write(directory.join("attempts"), "").expect("a file");
        let log = File::open(directory.join("attempts")).expect("a file");
        let (ownership, stability) = (Vec::new(), Vec::new());
        Self { directory, log, unread: String::new(), ownership, stability, judged: [0; 2] }
    }

    /// The directory that the containers mount.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Notes that these services exist for all containers that start after `delay`.
    pub(super) fn declare(&mut self, services: &[ServiceId], delay: Duration) {
        let declared = now() + delay.as_millis();
        for &service in services {
            self.ownership.push(Period { service, declared, settled: Time::MAX, end: Time::MAX });
        }
    }

    /// Notes that these services are about to be removed.
    pub(super) fn remove(&mut self, services: &[ServiceId]) {
        for period in self.ownership.iter_mut().filter(|it| services.contains(&it.service)) {
            period.end = period.end.min(now() + RETENTION_MIN.as_millis());
        }
    }

    /// Notes that the projects may reach each other under their own names from now on.
    pub(super) fn share_names(&mut self) {
        self.ownership.iter_mut().for_each(|period| period.end = period.end.min(now()));
    }

    /// Notes that attempts to reach these services may fail until the next [`Self::settle`].
    pub(super) fn disturb(&mut self, services: &[ServiceId]) {
        for period in self.stability.iter_mut().filter(|it| services.contains(&it.service)) {
            period.end = period.end.min(now());
        }
    }

    /// Notes that all clients agree with the model.
    pub(super) fn settle(&mut self, model: &Model) {
        let settled = now();
        let begin = |periods: &mut Vec<Period>, service| match periods
            .iter_mut()
            .find(|it| it.service == service && it.is_open())
        {
            Some(period) => period.settled = period.settled.min(settled),
            None => periods.push(Period { service, declared: settled, settled, end: Time::MAX }),
        };
        for id in model.plan.ids() {
            if model.exists(id) && !model.shares_names {
                begin(&mut self.ownership, id);
            }
            if !model.running_hosts(id).is_empty() {
                begin(&mut self.stability, id);
            }
        }
    }

    /// Reads the new attempts, and describes those that have broken a guarantee.
    pub(super) fn violations(&mut self, plan: &Plan) -> Vec<String> {
        self.log.read_to_string(&mut self.unread).expect("the log");
        let complete = self.unread.rfind('\n').map_or(0, |index| index + 1);
        let lines = String::from_iter(self.unread.drain(..complete));
        let judge = |line| {
            let attempt = Attempt::parse(line).unwrap_or_else(|| panic!("an attempt: {line}"));
            let fault = self.judge(plan, &attempt)?;
            let Attempt { start, end, container_start, client, name, response } = attempt;
            let (age, took) = (start - container_start, end - start);
            Some(format!(
                "{fault}: {client} got `{response}` for `{name}` at {start}, {age} ms after its \
                 start, in {took} ms"
            ))
        };
        lines.lines().filter_map(judge).collect()
    }

    fn judge(&mut self, plan: &Plan, attempt: &Attempt<'_>) -> Option<&'static str> {
        let (service, is_owned) = match plan.project_of(attempt.client) {
            Some(project) => {
                let id = plan.own_holder(project, attempt.name).expect("one of its own names");
                (id, self.ownership.iter().any(|it| it.covers(id, attempt)))
            }
            // The proxy may start before a service, and the precedence may end with the service.
            None => {
                let id = plan.primary_holders(attempt.name)[0];
                let holds = |it: &Period| it.is_open() && attempt.start > it.settled;
                (id, self.ownership.iter().any(|it| it.service == id && holds(it)))
            }
        };
        let is_stable = self.stability.iter().any(|it| it.covers(service, attempt));
        self.judged[0] += usize::from(is_owned);
        self.judged[1] += usize::from(is_stable);
        if attempt.response.starts_with('!') {
            is_stable.then_some("a request to an unchanged project has failed")
        } else {
            let is_foreign = plan.project_of(attempt.response) != Some(service.0);
            (is_owned && is_foreign).then_some("a name has led to another project")
        }
    }
}
