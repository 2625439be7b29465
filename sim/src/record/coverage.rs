//! Counts how often the events that the swarm is meant to cause have happened.
//!
//! The counts must not influence a run. A large swarm in which an essential event never happened fails, because it no
//! longer tests what it should.

use std::collections::BTreeMap;
use std::fmt;

pub const POWER_CUTS: &str = "power cuts";
pub const LOSSES: &str = "power cuts with lost data";
pub const FROZEN_CLOCKS: &str = "leaders frozen with their clocks";
pub const TORN_TAILS: &str = "torn tails";
pub const FLIPS: &str = "flipped bits";
pub const FLIPS_FOUND: &str = "flipped bits detected";
pub const REPAIRS: &str = "repairs of replicas";
pub const CORRUPTIONS: &str = "silent damage in memory";
pub const OUTVOTED: &str = "states given up for a digest";
pub const REPLAYS: &str = "replays in a dispute";
pub const CHOICES: &str = "disputes ended by the operator";
pub const RIGHT_STATES_KEPT: &str = "disputes that kept the right state";
pub const RECOVERIES: &str = "recoveries during a repair";
pub const UNREPAIRABLE: &str = "stops without an intact replica";
pub const SNAPSHOTS: &str = "snapshots installed";
pub const LOADING: &str = "LOADING replies";
pub const ADDED: &str = "members added";
pub const PROMOTED: &str = "members promoted";
pub const REMOVED: &str = "members removed";
pub const LEADERS_REMOVED: &str = "leaders removed";
pub const STARTED_ANEW: &str = "restarts after a panic";
pub const LOCAL_FAILURES: &str = "stops after a local failure";
pub const DOCUMENTS: &str = "writes to documents and filters";
pub const SENT_AGAIN: &str = "retried writes";
pub const SERVED: &str = "blocked clients served";
pub const SCRIPTS: &str = "operations sent as scripts";
pub const ENDLESS: &str = "scripts over their budget";
pub const CACHED: &str = "uses of cached values";
pub const HEARD: &str = "messages received";
pub const REPEATED: &str = "writes repeated after their reply";
pub const DENIED: &str = "commands after a revocation";
pub const TENANT_LEADERS: &str = "leaders of a tenant";
pub const MOVES: &str = "moves of buckets";
pub const LONG_PIPELINES: &str = "pipelines for several shards";
pub const LISTINGS: &str = "listings after a transaction across shards";
pub const INSTANTS: &str = "listings and queries that were checked for one instant";
pub const TOKENS: &str = "fencing tokens";
pub const WATCHES: &str = "watched keys that ended as they began";
pub const EVENTS: &str = "entries of event streams";
pub const QUERIES: &str = "queries";
pub const QUEUED_QUERIES: &str = "queries in transactions";
pub const CURSOR_PAGES: &str = "further pages of cursors";
pub const SITE_QUERIES: &str = "queries at sites";
pub const SITE_INCREMENTS: &str = "increments at sites";
pub const SITES_LEFT: &str = "sites that left";
pub const SITE_MOVES: &str = "moves of buckets at sites";
pub const SITE_COPIES: &str = "scripts and LMOVE across shards at sites";
pub const SITE_JOBS: &str = "reads of consumer groups at sites";
pub const SITE_CONFIRMATIONS: &str = "writes that WAITSITES confirmed";
pub const SITE_COMPARISONS: &str = "comparisons of sites";
pub const SITE_EVICTIONS: &str = "evictions at sites";
pub const TEMPORARY_FILES: &str = "uses of spilled or staged snapshots";
pub const KILLS_AT_TEMPORARY_FILES: &str = "kills while a snapshot is spilled, staged or loaded";
pub const WITNESS_PURGES: &str = "looks at a witness that has purged";
pub const WITNESS_LEADERS: &str = "looks at a witness that leads";
pub const FULL: &str = "runs that reached maxmemory";

/// Events that a swarm with at least this many seeds must cause. By chance alone, none would be missing in a thousand
/// swarms.
const CHIEF: &[(u64, &str)] = &[
    (20, LOSSES),
    (20, LOADING),
    (20, SERVED),
    (20, SCRIPTS),
    (20, ENDLESS),
    (30, CACHED),
    (40, HEARD),
    (40, TENANT_LEADERS),
    (80, MOVES),
    (80, LONG_PIPELINES),
    (100, LISTINGS),
    (100, INSTANTS),
    (80, TOKENS),
    (80, WATCHES),
    (80, EVENTS),
    (80, QUERIES),
    (100, QUEUED_QUERIES),
    (100, CURSOR_PAGES),
    (500, SITE_QUERIES),
    (30, REPEATED),
    (60, DOCUMENTS),
    (50, DENIED),
    (200, FULL),
    (100, TEMPORARY_FILES),
    (200, KILLS_AT_TEMPORARY_FILES),
    (150, SITE_INCREMENTS),
    (150, SITE_JOBS),
    (150, SITE_CONFIRMATIONS),
    (150, SITE_COMPARISONS),
    (400, SITES_LEFT),
    (300, SITE_MOVES),
    (300, SITE_COPIES),
    (800, SITE_EVICTIONS),
    (30, SNAPSHOTS),
    (30, REMOVED),
    (150, TORN_TAILS),
    (200, FLIPS_FOUND),
    (150, REPAIRS),
    (80, WITNESS_PURGES),
    (300, WITNESS_LEADERS),
    (150, CORRUPTIONS),
    (400, OUTVOTED),
    (200, LOCAL_FAILURES),
];

/// Counts by name.
#[derive(Clone, Debug, Default)]
pub struct Coverage(BTreeMap<String, usize>);

impl Coverage {
    pub fn of(counts: BTreeMap<String, usize>) -> Self {
        Self(counts)
    }

    pub fn counts(&self) -> &BTreeMap<String, usize> {
        &self.0
    }

    pub fn note(&mut self, what: &str) {
        match self.0.get_mut(what) {
            Some(count) => *count += 1,
            None => drop(self.0.insert(what.to_owned(), 1)),
        }
    }

    pub fn add(&mut self, other: &Self) {
        for (what, count) in &other.0 {
            *self.0.entry(what.clone()).or_default() += count;
        }
    }

    /// Essential events that are missing although there were enough seeds, and those for which there were too few.
    pub fn missing(&self, seeds: u64) -> (Vec<&'static str>, Vec<&'static str>) {
        let absent = CHIEF.iter().filter(|(_, what)| !self.0.contains_key(*what));
        let (due, early): (Vec<_>, Vec<_>) = absent.partition(|(from, _)| seeds >= *from);
        let names = |rows: Vec<&(u64, &'static str)>| rows.into_iter().map(|(_, what)| *what).collect();
        (names(due), names(early))
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<String> = self.0.iter().map(|(what, count)| format!("{count} {what}")).collect();
        f.write_str(&counts.join(", "))
    }
}
