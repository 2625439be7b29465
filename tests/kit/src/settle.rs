//! Waits until a member has settled, so that a test can read its figures once.
//!
//! Every step waits for a fact that the member reports on its admin port. None waits for a time, or for two equal
//! readings.

use std::time::Duration;

use serde_json::Value as Json;

use crate::figures::value_in;
use crate::{Member, TIMEOUT, wait_for};

/// Without writes, a checkpoint stores only 4 MB a second, and some tests have several hundred.
const SETTLE_TIMEOUT: Duration = TIMEOUT.saturating_mul(3);

/// `Err` says what has not settled.
type Check<T = ()> = Result<T, String>;

impl Member {
    /// Waits until this member has settled:
    ///
    /// 1. Each of its replicas has applied all that its leader had logged before this call.
    /// 2. It has opened the tenants of the catalog, and raised their feature levels. It has finished evicting,
    ///    indexing, moving keys to flash, freeing deleted values, writing checkpoints, and purging the log after them.
    /// 3. It has sampled its memory and all tenants since, and that sample has caused no new work. That takes one or
    ///    two seconds.
    ///
    /// Stop the test's own writes first. The following go on regardless, so wait for their effects with
    /// [`crate::wait_until`]: what other members and sites do, the closing of connections, the return of free pages to
    /// the system, and work that waits for a timer.
    ///
    /// # Panics
    /// If it does not settle in time, as without a leader. The message says what has not settled.
    #[track_caller]
    pub fn wait_settled(&self) {
        // The catalog says which other shards exist.
        self.wait_applied("default");
        self.wait_until_ok(|| self.idle_samples());
        for shard in self.wait_until_ok(|| self.shard_names()) {
            self.wait_applied(&shard);
        }

        let mut idle_since = None;
        self.wait_until_ok(|| {
            let samples = self.idle_samples().inspect_err(|_| idle_since = None)?;
            // The first sample to end may have begun while there was still work.
            let has_new_sample = samples >= *idle_since.get_or_insert(samples) + 2;
            if has_new_sample { Ok(()) } else { Err("it has not sampled its memory since its last work".to_owned()) }
        });
    }

    #[track_caller]
    fn wait_until_ok<T>(&self, mut check: impl FnMut() -> Check<T>) -> T {
        let mut obstacle = String::new();
        match wait_for(SETTLE_TIMEOUT, || check().map_err(|why| obstacle = why).ok()) {
            Some(found) => found,
            None => panic!("the member at {} has not settled after {SETTLE_TIMEOUT:?}: {obstacle}", self.admin),
        }
    }

    /// Waits until this member has applied the entries that the shard's leader has now.
    #[track_caller]
    fn wait_applied(&self, shard: &str) {
        let path = format!("/v1/tenants/{shard}/status");
        let mut log_end: Option<LogEnd> = None;

        self.wait_until_ok(|| {
            let answer = self.ask(&path).map_err(|error| format!("{path}: {error}"))?;
            let status = answer.json();
            let has_no_replica = answer.status == 404 || status["role"] == "proxy";
            if has_no_replica {
                return Ok(());
            }

            // A new leader may have dropped the last entries of its predecessor.
            let end = match log_end.filter(|end| status["term"] == end.term) {
                Some(end) => end,
                None => *log_end.insert(self.log_end_of_leader(&path, &status)?),
            };
            match status["applied"].as_u64() {
                Some(applied) if applied >= end.index => Ok(()),
                _ => Err(format!("{shard} has applied entry {} of {}", status["applied"], end.index)),
            }
        });
    }

    /// Asks the leader that `own_status` names. `path` is that of the shard's status.
    fn log_end_of_leader(&self, path: &str, own_status: &Json) -> Check<LogEnd> {
        let members = self.members().ok_or("it does not list the members")?;
        let leader = members.iter().find(|member| member["id"] == own_status["leader"]);
        let admin = leader.and_then(|leader| leader["admin"].as_str()?.parse().ok());
        let admin = admin.ok_or_else(|| format!("{path} names no leader: {own_status}"))?;

        let status = self.ask_at(admin, path).map_err(|error| format!("{path} of the leader: {error}"))?.json();
        match (status["term"].as_u64(), status["last_log"].as_u64()) {
            (Some(term), Some(index)) if status["role"] == "leader" => Ok(LogEnd { term, index }),
            _ => Err(format!("{path} names a member that does not lead: {status}")),
        }
    }

    /// The open shards as the admin API names them: `shop` for a tenant's primary shard, and `shop:7` for another.
    fn shard_names(&self) -> Check<Vec<String>> {
        let page = self.metrics_page()?;
        let name = |line: &str| Some(line.strip_prefix("quorate_tenant_term{tenant=\"")?.split_once('"')?.0.to_owned());
        Ok(page.lines().filter_map(name).collect())
    }

    /// The number of samples that the member has taken, if it has no background work.
    fn idle_samples(&self) -> Check<u64> {
        let page = self.metrics_page()?;
        let work = page.lines().filter(|line| line.starts_with("quorate_background_work{") && !line.ends_with(" 0"));
        match Vec::from_iter(work).as_slice() {
            [] => Ok(value_in(&page, "quorate_samples_total") as u64),
            work => Err(format!("it has work left: {}", work.join(", "))),
        }
    }

    fn metrics_page(&self) -> Check<String> {
        let page = self.ask("/metrics").map_err(|error| format!("/metrics: {error}"))?.body;
        if page.contains("quorate_background_work{") {
            Ok(page)
        } else {
            Err("it reports no background work".to_owned())
        }
    }
}

/// The last entry in a leader's log.
#[derive(Clone, Copy)]
struct LogEnd {
    /// The term of that leader.
    term: u64,
    index: u64,
}
