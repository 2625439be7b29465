//! A member that has started (`startup.rs`), and its orderly stop.
//!
//! A stop should cost clients no error. So it takes these steps:
//!
//! 1. The member reports that it is not ready, and leaves the lists of members that clients get.
//! 2. It transfers the leadership of its shards, and keeps serving while its clients move to other members.
//! 3. It closes the remaining connections, if possible between two commands.
//! 4. It writes a checkpoint, which shortens the next start.
//!
//! `SHUTDOWN NOW` skips the second step, and does not wait for commands in the third.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_common::errors::with_causes;
use quorate_common::stop::StopRequest;
use quorate_frontend::announce;
use quorate_frontend::session::Shared;
use quorate_frontend::session::registry::Clients;
use quorate_raft::Group;
use quorate_shard::Task;
use quorate_shard::member::Member;
use quorate_shard::shard::roster::Listed;
use quorate_shard::tenant::OpenShard;
use quorate_storage::identity::DataDir;
use quorate_storage::space::Reserve;
use tokio::time::{Instant, sleep, timeout};

use super::ports::Ports;
use super::services::ServedShard;
use super::tenants::{Failure, Tenants};

/// A member that has loaded its data.
pub(super) struct Running<'a> {
    pub(super) bound: BoundMember,
    pub(super) workload: Workload<'a>,
}

/// What a member has from the moment its ports are bound.
pub(super) struct BoundMember {
    pub(super) member: Arc<Member>,
    /// The sessions of `default`, which the member's ports serve.
    pub(super) default: Arc<Shared>,
    pub(super) ports: Ports,
    /// Locked while the member runs: a second process would corrupt it.
    pub(super) dir: DataDir,
    /// Disk space that is kept for checkpoints.
    pub(super) reserve: Arc<Reserve>,
}

/// What a member has once its log is open. Dropping this closes the tenants and ends the tasks.
pub(super) struct Workload<'a> {
    /// The shard of the meta group.
    pub(super) meta: Arc<ServedShard>,
    pub(super) tenants: Tenants<'a>,
    /// The tasks that belong to no tenant.
    pub(super) tasks: Vec<Task<()>>,
}

/// The time limits of a stop.
///
/// Clients have `shutdown-timeout` to move. The later steps share the same time again. Their limits add up to less, so
/// that some is left for the checkpoint.
#[derive(Clone, Copy)]
struct StopTimes {
    began: Instant,
    shutdown_timeout: Duration,
}

impl StopTimes {
    fn for_clients_to_move(self) -> Duration {
        self.shutdown_timeout.saturating_sub(self.began.elapsed())
    }

    fn for_second_transfers(self) -> Duration {
        self.shutdown_timeout / 8
    }

    fn for_last_commands(self) -> Duration {
        self.shutdown_timeout / 4
    }

    fn for_killed_sessions(self) -> Duration {
        self.shutdown_timeout / 16
    }

    fn for_blocked_calls(self) -> Duration {
        self.remaining().min(self.shutdown_timeout / 4)
    }

    /// The time that is left for the whole stop.
    fn remaining(self) -> Duration {
        (self.shutdown_timeout * 2).saturating_sub(self.began.elapsed())
    }
}

impl Running<'_> {
    /// Follows the catalog until this member is asked to stop. The error is the reason why one of its groups has
    /// failed.
    pub(super) async fn until_stopped(&mut self) -> Result<(), String> {
        tokio::select! {
            biased;
            () = self.bound.member.stop.requested() => Ok(()),
            failure = self.workload.tenants.run() => Err(match failure {
                Failure::Damage(error) => with_causes(&error),
                Failure::Stopped(reason) => reason,
            }),
        }
    }

    /// Stops the member in order.
    pub(super) async fn shut_down(self, request: StopRequest) {
        // The member's tasks run until the end.
        let Self { bound, workload: Workload { meta, mut tenants, tasks: _tasks } } = self;
        let times = StopTimes { began: Instant::now(), shutdown_timeout: bound.member.settings.shutdown_timeout() };
        let node = meta.shard.executor().node().clone();
        let meta_group = meta.shard.group().clone();
        let shards = tenants.served_shards();
        let sessions = tenants.sessions();

        meta.admin.set_stopping();
        shards.iter().for_each(|served| served.shard.roster.set_stopping());
        if !request.now {
            bound.hand_over_work(&meta_group, &shards, &sessions, times).await;
        }

        bound.ports.close_to_clients();
        tenants.close_ports();
        let all_clients = || sessions.iter().chain(&bound.ports.sentinel).map(|sessions| &sessions.clients);
        all_clients().for_each(Clients::dismiss);
        if !request.now {
            let _ = timeout(times.for_last_commands(), until_all_closed(&sessions)).await;
        }
        all_clients().flat_map(Clients::list).for_each(|client| client.kill());
        let _ = timeout(times.for_killed_sessions(), until_all_closed(&sessions)).await;

        // The calls of blocked clients are replicated, so cancelling them needs the node.
        let time_for_calls = times.for_blocked_calls();
        join_all(shards.iter().map(|served| served.shard.until_calls_end(time_for_calls))).await;

        drop(shards);
        drop(meta);
        drop(tenants);
        bound.ports.close_admin();
        node.shutdown(times.remaining()).await;
        tracing::info!("stopped");
    }
}

impl BoundMember {
    /// Gives this member's leaderships and clients to other members. `sessions` has an element for each tenant.
    async fn hand_over_work(
        &self,
        meta_group: &Group,
        shards: &[Arc<ServedShard>],
        sessions: &[Arc<Shared>],
        times: StopTimes,
    ) {
        join_all(shards.iter().map(|served| transfer_leadership(&served.shard))).await;
        let led_by_others: Vec<_> = shards.iter().filter(|served| !served.shard.group().is_leader()).collect();

        let time_to_move = times.for_clients_to_move();
        for of_tenant in sessions {
            if let Some(router) = of_tenant.router() {
                let status = router.primary().group().status().await;
                announce::moving(of_tenant, &of_tenant.members(&status), time_to_move);
            }
        }
        self.let_clients_move(meta_group, sessions, time_to_move).await;

        // These shards may have elected this member meanwhile. In the others, a transfer has failed or was impossible.
        let second_transfers = led_by_others.into_iter().map(|served| transfer_leadership(&served.shard));
        let _ = timeout(times.for_second_transfers(), join_all(second_transfers)).await;
    }

    /// Serves clients until they have left, at most for `time`, and only while another member could serve them. New
    /// connections are still accepted, because a load balancer needs time to notice that `/readyz` fails.
    async fn let_clients_move(&self, meta_group: &Group, sessions: &[Arc<Shared>], time: Duration) {
        tokio::select! {
            biased;
            () = until_all_closed(sessions) => {}
            () = self.member.stop.hurried() => {}
            () = self.until_clients_have_nowhere_to_go(meta_group) => {}
            () = sleep(time) => {}
        }
    }

    /// Waits until this member knows no other one that serves clients. A removed member knows none.
    async fn until_clients_have_nowhere_to_go(&self, meta_group: &Group) {
        loop {
            let changed = self.member.roster.next_change(meta_group);
            if meta_group.is_removed() {
                return;
            }

            let status = meta_group.status().await;
            if !self.default.members(&status).iter().any(Listed::serves) {
                return;
            }
            changed.await;
        }
    }
}

/// Waits until these tenants have no connections.
async fn until_all_closed(sessions: &[Arc<Shared>]) {
    join_all(sessions.iter().map(|of_tenant| of_tenant.clients.all_closed())).await;
}

/// Transfers the leadership of a shard, if this member leads it and has a successor.
async fn transfer_leadership(open: &OpenShard) {
    let group = open.group();
    if !group.is_leader() || group.voters_with_data().len() < 2 {
        return;
    }

    let preferred = open.roster.successor(open.executor(), &group.status().await).map(|member| member.status.id);
    let transferred = match group.transfer_preferring(preferred).await {
        // Any other voter is better than an election.
        Err(_) if preferred.is_some() && group.is_leader() => group.transfer(None).await,
        transferred => transferred,
    };

    // Log lines about the meta group name no tenant and no shard.
    let tenant = group.is_dependent().then(|| open.tenant().name());
    let shard = group.is_dependent().then(|| group.id());
    match transferred {
        Ok(to) => tracing::info!(to, tenant, shard, "leadership transferred"),
        Err(error) => tracing::warn!(%error, tenant, shard, "cannot transfer leadership"),
    }
}
