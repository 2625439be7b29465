//! Liveness and readiness in the format of etcd.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_common::metrics::text::Page;
use quorate_raft::{GroupStatus, MemberId, Role};

use crate::backend::BoxFuture;
use crate::metrics::group_metrics;
pub use crate::metrics::power_histogram;
use crate::service::{AdminService, disk_hangs};
use quorate_cluster::api::{MembersView, Request, StatusView, TenantView};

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
        self.cluster_metrics(&mut page).await;
        let sites = self.sites().await;
        crate::site::metrics(&mut page, &sites);
        group_metrics(&mut page, &self.backend().status().await);
        let at_risk = self.members_here(false).await.zone_warning().is_some();
        page.gauge(
            "quorate_zone_risk",
            "1 if the loss of one zone would take the majority of the voters.",
            f64::from(at_risk),
        );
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
        // Not in `/livez`: a process cannot end while it waits for its disk.
        checks.push(Check::new("sync", status.disk_hangs.map(disk_hangs)));
        // Only a warning: all members fill up together, and clients must still reach them to delete keys.
        checks.push(Check { name: "memory", failure: self.backend().local().memory_warning(), warning: true });
        checks.push(Check::new("running", self.stopping().then(|| "this member is shutting down".into())));
        let loading = self.backend().loading().then(|| "this member is still loading its data".to_owned());
        let forming = || "waiting until a majority of the initial members are voters".to_owned();
        checks.push(Check::new("loading", loading.or_else(|| self.forming().then(forming))));
        checks.push(Check::new("leader", no_leader(&status)));
        let voter_position = checks.len();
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
        // A new member learns that it should vote only with its first entries, for which the last check has waited.
        checks.insert(voter_position, Check::new("voter", no_voter_yet(&self.backend().status().await)));
        if is_wanted("tenants") {
            checks.extend(self.check_tenants(exclude).await);
        }
        report("readyz", &checks, verbose, exclude)
    }

    /// To become ready, a member must be ready for each tenant, so that the next one can be restarted or replaced.
    /// Later, one tenant's trouble is only a warning, because the others still need the member.
    async fn check_tenants(&self, exclude: &[String]) -> Option<Check> {
        let all = self.cluster().ok()?.tenants_and_shards();
        let tenants: Vec<_> = all.into_iter().skip(1).filter(|tenant| tenant.state != "restoring").collect();
        let warning = self.had_all_tenants.load(Relaxed);
        let main = self.backend().local().main()?.group();
        let voters = main.voters();
        let catalog = main.catalog();
        let all_hosts = catalog.hosts(&voters).len();
        let hosts_for_copies = catalog.hosts(&main.voters_with_data()).len();
        // A replica that is still being copied does not count. Without a replica, only the leader knows which ones
        // vote.
        let lacks_replicas = async |tenant: &TenantView, service: &AdminService| {
            let mut voting = tenant.voters.clone();
            if !warning && service.is_elsewhere() {
                let listed = service.members_of_leader().await.into_iter().flat_map(|view| view.members);
                voting = listed.filter(|member| member.voter).map(|member| member.id).collect();
            }

            let copies = tenant.replicas.unwrap_or(0).min(hosts_for_copies);
            let has_witness = copies > 0 && copies.is_multiple_of(2) && copies < all_hosts;
            voting.iter().filter(|id| voters.contains(id)).count() < copies + usize::from(has_witness)
        };
        let check = async |tenant: &TenantView| {
            let why = match self.find(&tenant.name).filter(|_| ["ok", "no password"].contains(&&*tenant.state)) {
                None => tenant.state.clone(),
                Some(service) if lacks_replicas(tenant, &service).await => "it has too few replicas".to_owned(),
                Some(service) if warning || service.is_elsewhere() => return None,
                Some(service) => {
                    let Report { healthy, text } = service.boxed_readyz(exclude).await;
                    text.lines().find_map(|line| line.strip_prefix("[-]")).filter(|_| !healthy)?.to_owned()
                }
            };
            Some(format!("{}: {why}", tenant.name))
        };
        let failed: Vec<String> =
            join_all(tenants.iter().map(check).collect::<Vec<_>>()).await.into_iter().flatten().collect();
        self.had_all_tenants.fetch_or(failed.is_empty() && self.keeps_up.load(Relaxed), Relaxed);
        let failure =
            failed.first().map(|first| format!("{} of {} are not ready, first {first}", failed.len(), tenants.len()));
        (!tenants.is_empty()).then_some(Check { name: "tenants", failure, warning })
    }

    async fn members_of_leader(&self) -> Option<MembersView> {
        let (leader, _) = self.backend().local().main()?.group().leader()?;
        serde_json::from_value(self.ask(leader, &Request::Members, POSITION_TIMEOUT).await.ok()?).ok()
    }

    fn boxed_readyz<'a>(&'a self, exclude: &'a [String]) -> BoxFuture<'a, Report> {
        Box::pin(self.readyz(false, exclude))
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
            format!("this member is catching up: the cluster has committed entry {index}, and it has applied {applied}")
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
        _ if status.removed => Some("this member was removed from its cluster".to_owned()),
        _ if status.cut_off.is_some() => status.cut_off.as_ref().map(|why| format!("no majority is reachable: {why}")),
        None => Some("no leader is known".to_owned()),
        Some(_) => None,
    }
}

/// Why this member does not vote, if it will. An orchestrator replaces the next machine once this member is ready: if
/// it did not vote by then, the group could lose its majority.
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
        assert_eq!(no_leader(&status).as_deref(), Some("this member was removed from its cluster"));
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
