//! Liveness and readiness in the format of etcd, and the group's metrics.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_common::metrics::text::Page;
use quorate_raft::{GroupStatus, HistogramSnapshot, MemberId, Role};

use crate::api::{Request, StatusView};
use crate::service::AdminService;

/// Timeout for the leader to confirm its leadership.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the leader to report its position.
const POSITION_TIMEOUT: Duration = Duration::from_secs(1);
/// Time in which a ready member reaches that position.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(1500);
/// Number of committed entries that a ready member may still have to apply.
const APPLY_LAG: u64 = 10_000;

/// One check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// Its name, also used by `exclude`.
    pub name: &'static str,
    /// Why it fails, if it does.
    pub failure: Option<String>,
    /// The failure is reported, but does not make the member unhealthy.
    pub warning: bool,
}

impl Check {
    fn new(name: &'static str, failure: Option<String>) -> Self {
        Self { name, failure, warning: false }
    }
}

/// The response of a health endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// True if no check failed, apart from excluded ones.
    pub healthy: bool,
    /// The text.
    pub text: String,
}

impl AdminService {
    /// The metrics in Prometheus' text format.
    pub async fn metrics(&self) -> String {
        let mut page = Page::new();
        self.backend().local().metrics(&mut page);
        group_metrics(&mut page, &self.backend().status().await);
        page.finish()
    }

    /// `/livez`: restart a member that fails this.
    pub async fn livez(&self, verbose: bool, exclude: &[String]) -> Report {
        let status = self.backend().status().await;
        report("livez", &live(&status, self.backend().local().disk_failure()), verbose, exclude)
    }

    /// `/readyz`: do not send clients to a member that fails this.
    pub async fn readyz(&self, verbose: bool, exclude: &[String]) -> Report {
        let status = self.backend().status().await;
        let mut checks = live(&status, self.backend().local().disk_failure());
        // Only a warning: all members fill up together, and clients must still reach them to delete keys.
        checks.push(Check { name: "memory", failure: self.backend().local().memory_warning(), warning: true });
        checks.push(Check::new("running", self.stopping().then(|| "this member is shutting down".into())));
        let loading = self.backend().loading().then(|| "this member is still loading its data".to_owned());
        let forming = || "waiting until a majority of the initial members are voters".to_owned();
        checks.push(Check::new("loading", loading.or_else(|| self.forming().then(forming))));
        checks.push(Check::new("leader", no_leader(&status)));
        checks.push(Check::new("voter", no_voter_yet(&status)));
        let behind = status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0));
        let lags = (behind > APPLY_LAG).then(|| format!("{behind} committed entries are not applied yet"));
        checks.push(Check::new("applied", lags));
        let is_wanted = |check: &str| !exclude.iter().any(|name| name == check);
        if is_wanted("read") {
            checks.push(Check::new("read", self.check_read(&status).await));
        }
        if is_wanted("replication") {
            checks.push(self.check_replication(&status, is_wanted("read")).await);
        }
        report("readyz", &checks, verbose, exclude)
    }

    /// Compares this member with its group. Its own commit index says nothing: that never exceeds its own log.
    ///
    /// To become ready, a member must apply all that the group had committed when the check began. To stay ready, it
    /// only has to receive as much, so that one slow entry does not make all followers unready at once.
    ///
    /// `needs_leader`: whether the check fails if the leader does not respond.
    async fn check_replication(&self, status: &GroupStatus, needs_leader: bool) -> Check {
        let kept_up = self.keeps_up.load(Relaxed);
        let failure = match status.leader {
            _ if status.receiving_snapshot => Some("this member is receiving a snapshot".to_owned()),
            _ if status.role == Role::Leader => None,
            Some(leader) if !status.removed => match self.position_of(leader).await {
                Ok((index, purged)) => self.lag_behind(index, purged, !kept_up).await,
                Err(why) if needs_leader && !kept_up => Some(format!("the leader's position is unknown: {why}")),
                Err(_) => return Check::new("replication", None),
            },
            // The check `leader` reports this.
            _ => return Check::new("replication", None),
        };
        // A member whose disk fills up falls behind, and still serves its clients through the leader.
        let warning = kept_up && status.no_room;
        self.keeps_up.store(failure.is_none() || warning, Relaxed);
        Check { name: "replication", failure, warning }
    }

    /// The last entries that the leader has applied and purged. After a read barrier, it has applied all that was
    /// committed before. Followers learn of no later commit.
    async fn position_of(&self, leader: MemberId) -> Result<(u64, u64), String> {
        let answer = self.ask(leader, &Request::Status, POSITION_TIMEOUT).await.map_err(|error| error.message)?;
        let view: StatusView = serde_json::from_value(answer).map_err(|error| error.to_string())?;
        Ok((view.applied, view.purged))
    }

    /// Why this member does not reach the entry at `index` in time, if it does not.
    async fn lag_behind(&self, index: u64, purged: u64, must_apply: bool) -> Option<String> {
        if self.backend().reaches(index, must_apply, REPLICATION_TIMEOUT).await {
            return None;
        }
        let status = self.backend().status().await;
        Some(if status.last_log.unwrap_or(0) < purged {
            "this member needs a snapshot, because the leader has purged entries that it lacks".to_owned()
        } else {
            let applied = status.applied.unwrap_or(0);
            format!("this member is catching up: the group has committed entry {index}, and it has applied {applied}")
        })
    }

    async fn check_read(&self, status: &GroupStatus) -> Option<String> {
        if status.removed {
            return no_leader(status);
        }
        let result = if status.role == Role::Leader {
            match tokio::time::timeout(BARRIER_TIMEOUT, self.backend().barrier()).await {
                Ok(result) => result.map_err(|error| error.to_string()),
                Err(_) => Err("no majority responded in time".to_owned()),
            }
        } else {
            match status.leader {
                None => Err("no leader is known".to_owned()),
                Some(leader) => self
                    .ask(leader, &Request::Barrier, BARRIER_TIMEOUT)
                    .await
                    .map(|_| ())
                    .map_err(|error| error.message),
            }
        };
        result.err()
    }
}

/// Why this member knows no leader.
fn no_leader(status: &GroupStatus) -> Option<String> {
    match status.leader {
        _ if status.removed => Some("this member was removed from its group".to_owned()),
        _ if status.cut_off.is_some() => status.cut_off.as_ref().map(|why| format!("no majority is reachable: {why}")),
        None => Some("no leader is known".to_owned()),
        Some(_) => None,
    }
}

/// Why this member does not vote, if it will. An orchestrator replaces the next machine once this member is ready: if it did not
/// vote by then, the group could lose its majority.
fn no_voter_yet(status: &GroupStatus) -> Option<String> {
    let own = status.members.iter().find(|member| member.id == status.id)?;
    let is_joining = own.member.wants_vote && !own.voter && !status.removed;
    is_joining.then(|| "this member still receives the data, and does not vote yet".to_owned())
}

fn live(status: &GroupStatus, disk: Option<String>) -> Vec<Check> {
    // A full disk prevents only writes. If it made the member unready, clients could not even read.
    let warning = disk.is_none();
    let full = || {
        status.no_room.then(|| "the disk is full: reads work, and writes resume when there is free space".to_owned())
    };
    vec![Check { name: "disk", failure: disk.or_else(full), warning }, Check::new("group", status.failed.clone())]
}

fn report(endpoint: &str, checks: &[Check], verbose: bool, exclude: &[String]) -> Report {
    let excluded = |check: &Check| exclude.iter().any(|name| name == check.name);
    let healthy = checks.iter().all(|check| check.failure.is_none() || check.warning || excluded(check));
    if healthy && !verbose {
        return Report { healthy, text: "ok\n".to_owned() };
    }
    let mut text = String::new();
    for check in checks {
        match &check.failure {
            _ if excluded(check) => text.push_str(&format!("[+]{} excluded: ok\n", check.name)),
            None => text.push_str(&format!("[+]{} ok\n", check.name)),
            Some(why) if check.warning => text.push_str(&format!("[-]{} warning: {why}\n", check.name)),
            Some(why) => text.push_str(&format!("[-]{} failed: {why}\n", check.name)),
        }
    }
    text.push_str(&format!("{endpoint} check {}\n", if healthy { "passed" } else { "failed" }));
    Report { healthy, text }
}

/// Adds the group's metrics.
fn group_metrics(page: &mut Page, status: &GroupStatus) {
    let index = |value: Option<u64>| value.unwrap_or(0) as f64;
    page.gauge("quorate_raft_term", "Current Raft term.", status.term as f64);
    page.gauge("quorate_raft_is_leader", "1 if this member is the leader.", f64::from(status.role == Role::Leader));
    page.gauge("quorate_raft_has_leader", "1 if a leader is known.", f64::from(status.leader.is_some()));
    page.gauge("quorate_raft_leader_id", "Id of the leader; 0 if no leader is known.", index(status.leader));
    page.gauge(
        "quorate_raft_lease",
        "1 if this member holds the leader lease and can serve linearizable reads without a round trip.",
        f64::from(status.lease),
    );
    page.gauge("quorate_raft_last_log_index", "Index of the last log entry.", index(status.last_log));
    page.gauge("quorate_raft_committed_index", "Index of the last committed entry.", index(status.committed));
    page.gauge("quorate_raft_applied_index", "Index of the last applied entry.", index(status.applied));
    page.gauge(
        "quorate_raft_checkpoint_index",
        "Index of the last entry in the newest checkpoint.",
        index(status.checkpoint),
    );
    page.gauge("quorate_raft_purged_index", "Index of the last entry purged from the log.", index(status.purged));
    page.gauge(
        "quorate_raft_proposals_waiting",
        "Units of commands that wait to be proposed.",
        status.proposals_waiting as f64,
    );
    page.gauge(
        "quorate_raft_entries_in_flight",
        "Entries that are proposed but not applied yet.",
        status.entries_in_flight as f64,
    );
    page.gauge("quorate_data_damaged", "1 if this member's data was found to be damaged.", f64::from(status.damaged));
    page.gauge(
        "quorate_check_good_index",
        "Index of the last entry at which all members had identical data.",
        index(status.check.last_good),
    );
    page.gauge("quorate_raft_members", "Number of members in the group.", status.members.len() as f64);
    page.gauge(
        "quorate_raft_voters",
        "Number of voters in the group.",
        status.members.iter().filter(|m| m.voter).count() as f64,
    );
    page.gauge(
        "quorate_time_ahead_seconds",
        "Difference between the group's time, which expires keys, and the time of a majority of the clocks.",
        status.time_ahead.as_secs_f64(),
    );
    let skews = status.members.iter().filter_map(|m| {
        let skew = m.clock_skew_ms? as f64 / 1e3;
        Some((vec![("member", m.id.to_string())], skew))
    });
    let help = "Difference between a member's clock and the time that a majority of the voters agrees on.";
    page.gauges("quorate_clock_skew_seconds", help, skews);
    let seconds = |time: Option<Duration>| time.unwrap_or_default().as_secs_f64();
    let took = seconds(status.checkpoint_took);
    page.gauge("quorate_checkpoint_duration_seconds", "Duration of the last checkpoint.", took);
    let running = seconds(status.checkpoint_running);
    page.gauge(
        "quorate_checkpoint_running_seconds",
        "Time since the running checkpoint started; 0 if none is running.",
        running,
    );
    let full = f64::from(status.no_room);
    page.gauge("quorate_disk_full", "1 if the disk is too full for the log, a checkpoint or a snapshot.", full);
    let counters = [
        ("quorate_checkpoint_failures_total", "Failed checkpoints.", status.checkpoint_failures),
        ("quorate_raft_proposals_total", "Units of commands proposed to the log.", status.proposals),
        (
            "quorate_raft_proposals_unknown_total",
            "Proposed units of commands with an unknown outcome.",
            status.proposals_unknown,
        ),
        ("quorate_raft_elections_total", "Elections that this member started.", status.elections),
        ("quorate_raft_leader_changes_total", "Leader changes that this member observed.", status.leader_changes),
        ("quorate_raft_checkpoints_total", "Completed checkpoints.", status.checkpoints),
        (
            "quorate_checks_total",
            "Comparisons of the members' data that this member ran as the leader.",
            status.check.runs,
        ),
        ("quorate_check_differences_total", "Members whose data differed from the majority.", status.check.differences),
        (
            "quorate_checks_undecided_total",
            "Comparisons in which no majority of the voters agreed.",
            status.check.undecided,
        ),
        ("quorate_raft_snapshots_sent_total", "Snapshots sent to other members.", status.snapshots_sent),
        ("quorate_raft_snapshot_sent_bytes_total", "Snapshot bytes sent to other members.", status.snapshot_bytes_sent),
        ("quorate_raft_snapshots_received_total", "Snapshots received from a leader.", status.snapshots_received),
        (
            "quorate_raft_snapshot_received_bytes_total",
            "Snapshot bytes received from a leader.",
            status.snapshot_bytes_received,
        ),
    ];
    for (name, help, value) in counters {
        page.counter(name, help, value);
    }
    power_histogram(
        page,
        "quorate_raft_commit_seconds",
        "Time from proposing a unit of commands to applying it.",
        &status.commit_us,
        1e-6,
    );
    power_histogram(
        page,
        "quorate_raft_apply_seconds",
        "Time to apply one entry and to report its events to clients.",
        &status.apply_us,
        1e-6,
    );
    power_histogram(
        page,
        "quorate_raft_batch_units",
        "Number of units of commands in one entry.",
        &status.batch_units,
        1.0,
    );
    power_histogram(page, "quorate_raft_batch_bytes", "Size of one entry in bytes.", &status.batch_bytes, 1.0);
    peer_metrics(page, status);
}

fn peer_metrics(page: &mut Page, status: &GroupStatus) {
    type Value = fn(&quorate_raft::MemberStatus) -> Option<f64>;
    let families: &[(&str, &str, Value)] = &[
        ("quorate_raft_peer_matched_index", "Index of the last entry known to be on the peer's disk.", |m| {
            m.matched.map(|v| v as f64)
        }),
        ("quorate_raft_peer_lag_entries", "Number of entries by which the peer lags.", |m| m.lag.map(|v| v as f64)),
        ("quorate_raft_peer_last_ack_seconds", "Time since the last response from the peer.", |m| {
            m.last_ack_age.map(|age| age.as_secs_f64())
        }),
        ("quorate_raft_peer_snapshot_bytes", "Bytes sent of the snapshot in progress to the peer.", |m| {
            m.snapshot.map(|s| s.bytes_sent as f64)
        }),
        ("quorate_raft_peer_snapshot_ratio", "Fraction of that snapshot that is sent.", |m| {
            m.snapshot.map(|s| s.chunks_done as f64 / s.chunks_total.max(1) as f64)
        }),
        ("quorate_raft_peer_healthy", "1 if the peer responds.", |m| m.healthy.map(f64::from)),
    ];
    for (name, help, value) in families {
        let peers = status.members.iter().filter(|m| m.id != status.id);
        page.gauges(name, help, peers.filter_map(|m| Some((vec![("peer", m.id.to_string())], value(m)?))));
    }
}

/// Converts a histogram of the `raft` crate, which counts `[2^(i-1), 2^i)` in bucket `i`.
pub fn power_histogram(page: &mut Page, name: &str, help: &str, snapshot: &HistogramSnapshot, scale: f64) {
    let last = snapshot.buckets.iter().rposition(|n| *n > 0).unwrap_or(0);
    let mut below = 0;
    let buckets: Vec<(f64, u64)> = snapshot.buckets[..snapshot.buckets.len().min(last + 1)]
        .iter()
        .enumerate()
        .map(|(power, n)| {
            below += n;
            (((1u64 << power) - 1) as f64 * scale, below)
        })
        .collect();
    page.buckets(name, help, &buckets, snapshot.sum as f64 * scale, snapshot.count);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checks() -> Vec<Check> {
        vec![Check::new("disk", None), Check::new("leader", Some("no leader is known".into()))]
    }

    #[test]
    fn a_failure_is_shown_without_verbose() {
        let readyz = report("readyz", &checks(), false, &[]);
        assert!(!readyz.healthy);
        assert_eq!(readyz.text, "[+]disk ok\n[-]leader failed: no leader is known\nreadyz check failed\n");
    }

    #[test]
    fn a_removed_member_reports_no_leader() {
        let mut status = crate::service::tests::quiet_status(1);
        status.leader = Some(2);
        assert_eq!(no_leader(&status), None);
        status.removed = true;
        assert_eq!(no_leader(&status).as_deref(), Some("this member was removed from its group"));
    }

    #[test]
    fn a_member_that_will_vote_is_not_ready_before() {
        let mut status = crate::service::tests::quiet_status(2);
        let ready = |status: &GroupStatus| no_voter_yet(status).is_none();
        for (wants_vote, voter, is_ready) in [(true, false, false), (true, true, true), (false, false, true)] {
            let mut own = crate::service::tests::member(2, voter);
            own.member.wants_vote = wants_vote;
            status.members = vec![own];
            assert_eq!(ready(&status), is_ready, "wants to vote: {wants_vote}, votes: {voter}");
        }
    }

    #[test]
    fn a_full_disk_is_a_warning() {
        let status = GroupStatus { no_room: true, ..GroupStatus::loading(1) };
        let readyz = report("readyz", &live(&status, None), true, &[]);
        assert!(readyz.healthy && readyz.text.starts_with("[-]disk warning: the disk is full"), "{}", readyz.text);
        assert!(!report("livez", &live(&status, Some("a sync has failed".into())), true, &[]).healthy);
    }

    #[test]
    fn an_excluded_failure_does_not_count() {
        let readyz = report("readyz", &checks(), true, &["leader".to_owned()]);
        assert!(readyz.healthy);
        assert_eq!(readyz.text, "[+]disk ok\n[+]leader excluded: ok\nreadyz check passed\n");
        assert_eq!(report("livez", &checks()[..1], false, &[]).text, "ok\n");
    }
}
