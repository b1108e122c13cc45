//! The settings of a schedule, which is a random sequence of actions and faults.

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::nodes::Mutation;

macro_rules! knobs {
    ($($(#[doc = $doc:literal])+ $field:ident: $chance:literal,)+) => {
        /// The settings of a random simulator run. Within these settings, the seed selects which
        /// kinds of faults occur and how severe they are.
        #[derive(Debug, Clone, PartialEq)]
        pub struct Knobs {
            /// Number of actions.
            pub actions: u32,
            /// If not zero, the run replaces this many hosts instead of performing `actions`.
            pub replacements: u32,
            /// If not zero, the run encrypts this many running networks instead.
            pub encryptions: u32,
            /// If not zero, the run creates and deletes this many networks instead; at least 400.
            pub networks: u32,
            /// The range for the number of hosts. `None` means 3 to 25, with small clusters more
            /// likely.
            pub hosts: Option<RangeInclusive<usize>>,
            /// Maximum fraction of lost datagrams, in 0..=1.
            pub loss: f64,
            /// Maximum fraction of duplicated datagrams, in 0..=1.
            pub duplicate: f64,
            /// Maximum one-way delay.
            pub delay: Duration,
            /// Maximum jitter, which reorders packets.
            pub jitter: Duration,
            /// Maximum clock drift, in parts per million.
            pub drift_ppm: u32,
            $($(#[doc = $doc])+ pub $field: Faults,)+
            /// The bug to plant.
            pub mutation: Option<Mutation>,
        }

        impl Knobs {
            /// Settings without faults.
            pub const CALM: Self = Self {
                actions: 40,
                replacements: 0,
                encryptions: 0,
                networks: 0,
                hosts: None,
                loss: 0.0,
                duplicate: 0.0,
                delay: Duration::ZERO,
                jitter: Duration::ZERO,
                drift_ppm: 0,
                $($field: Faults::Never,)+
                mutation: None,
            };

            /// Returns the name and setting of every kind of fault.
            pub fn faults(&mut self) -> Vec<(&'static str, &mut Faults)> {
                vec![$((stringify!($field), &mut self.$field),)+]
            }

            /// Selects the faults for one seed.
            pub(super) fn draw(&self, rng: &mut ChaCha8Rng) -> Self {
                let mut drawn = self.clone();
                drawn.loss *= rng.random::<f64>();
                drawn.duplicate *= rng.random::<f64>();
                drawn.delay = drawn.delay.mul_f64(rng.random::<f64>().powi(3));
                drawn.jitter = drawn.jitter.mul_f64(rng.random());
                drawn.drift_ppm = (f64::from(drawn.drift_ppm) * rng.random::<f64>()) as u32;
                $(
                    let has: bool = rng.random_bool($chance);
                    if drawn.$field == Faults::Sometimes && !has {
                        drawn.$field = Faults::Never;
                    }
                )+
                drawn
            }
        }
    };
}

knobs! {
    /// Whether agents crash, either between two inputs or at any stage of a disk commit.
    crashes: 0.7,
    /// Whether the network is partitioned into two sides.
    splits: 0.6,
    /// Whether traffic between two hosts is sometimes blocked in one direction.
    one_way: 0.6,
    /// Whether hosts flap.
    flaps: 0.4,
    /// Whether hosts stall.
    stalls: 0.4,
    /// Whether nodes leave.
    leaves: 0.6,
    /// Whether crashed nodes are removed with `weft forget`. Some of them restart anyway.
    forgets: 0.6,
    /// Whether some nodes are removed with `weft forget --force`.
    force: 0.1,
    /// Whether the run ends with the eviction of a node that keeps writing, while others are down.
    evictions: 0.2,
    /// Whether disks are lost.
    lost_disks: 0.25,
    /// Whether disks are rolled back.
    old_disks: 0.2,
    /// Whether disks are cloned.
    cloned_disks: 0.15,
    /// Whether all agents restart at once.
    power_cuts: 0.3,
    /// Whether the run ends with some nodes becoming disposable, and all of those failing at once.
    group_failures: 0.25,
    /// Whether nodes join during a partition.
    joins_in_splits: 0.7,
    /// Whether several hosts operate on the same name or network at once.
    concurrent: 0.8,
    /// Whether driver operations are sometimes slow or fail.
    odd_drivers: 0.6,
    /// Whether engines repeat some calls and omit others.
    odd_engines: 0.6,
    /// Whether sandboxes vanish.
    vanishing: 0.6,
}

/// Whether a kind of fault happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Faults {
    /// The fault never happens.
    Never,
    /// The fault happens occasionally, but only in the runs of some seeds.
    Sometimes,
    /// The fault happens occasionally in the run of every seed.
    Always,
}

impl Default for Knobs {
    fn default() -> Self {
        let mut knobs = Self {
            loss: 0.3,
            duplicate: 0.2,
            delay: Duration::from_millis(60),
            jitter: Duration::from_millis(40),
            drift_ppm: 20_000,
            ..Self::CALM
        };
        knobs.faults().into_iter().for_each(|(_, fault)| *fault = Faults::Sometimes);
        knobs
    }
}

impl Knobs {
    /// Sets a knob by its name, as the command line does.
    ///
    /// # Errors
    /// The name is unknown, or the value is invalid.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let bad = || format!("knob `{name}` cannot be `{value}`");
        let part = || value.parse().ok().filter(|part| (0.0..=1.0).contains(part)).ok_or_else(bad);
        let millis = || value.parse().map(Duration::from_millis).map_err(|_| bad());
        match name {
            "actions" => self.actions = value.parse().map_err(|_| bad())?,
            "replacements" => self.replacements = value.parse().map_err(|_| bad())?,
            "encryptions" => self.encryptions = value.parse().map_err(|_| bad())?,
            "networks" => self.networks = value.parse().map_err(|_| bad())?,
            "hosts" => {
                let (from, to) = value.split_once("..").unwrap_or((value, value));
                let number = |text: &str| text.parse::<usize>().map_err(|_| bad());
                let hosts = number(from)?..=number(to)?;
                self.hosts = Some(hosts).filter(|hosts| !hosts.is_empty() && *hosts.start() > 0);
                self.hosts.as_ref().ok_or_else(bad)?;
            }
            "loss" => self.loss = part()?,
            "duplicate" => self.duplicate = part()?,
            "delay_ms" => self.delay = millis()?,
            "jitter_ms" => self.jitter = millis()?,
            "drift_ppm" => self.drift_ppm = value.parse().map_err(|_| bad())?,
            _ => {
                let faults = match value {
                    "never" => Faults::Never,
                    "sometimes" => Faults::Sometimes,
                    "always" => Faults::Always,
                    _ => return Err(bad()),
                };
                let knob = self.faults().into_iter().find(|(knob, _)| *knob == name);
                *knob.ok_or_else(|| format!("there is no knob `{name}`"))?.1 = faults;
            }
        }
        Ok(())
    }

    /// Selects the number of hosts for one seed.
    pub(super) fn hosts(&self, rng: &mut ChaCha8Rng) -> usize {
        match &self.hosts {
            _ if self.networks > 0 => super::lifetime::HOSTS,
            _ if self.replacements > 0 => super::replacement::HOSTS,
            Some(hosts) => rng.random_range(hosts.clone()),
            None => match rng.random_range(0..100) {
                0..70 => rng.random_range(3..=7),
                70..92 => rng.random_range(8..=12),
                _ => rng.random_range(13..=25),
            },
        }
    }
}
