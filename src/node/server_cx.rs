//! Gives server commands access to the running member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_common::acl::Users;
use quorate_common::config::{Id, REPLICATED, Settings, Spec, specs};
use quorate_common::env::Env;
use quorate_common::hub::caches::CacheFacts;
use quorate_common::hub::{Hub, Kind};
use quorate_common::metrics::Metrics;
use quorate_common::resp::Command;
use quorate_frontend::dispatch::facts::{ClientFacts, ClientTotals, ServerFacts, StorageFacts, host_port};
use quorate_frontend::dispatch::{BoxFuture, Call, ServerCx, ShutdownOptions, admit};
use quorate_frontend::pubsub::PubSub;
use quorate_frontend::server::catalog;
use quorate_frontend::session::ServerCxFactory;
use quorate_frontend::session::registry::{Client, Clients, PauseKind};
use quorate_keyspace::entry::{Bug, encode_bug_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::settings::Settings as GroupSettings;
use quorate_keyspace::{self as keyspace, LEVEL, Moment, encode_setting_unit};
use quorate_raft::{ChangeError, GroupStatus, Node};
use quorate_shard::executor::{ExecError, Executor, Router, ServerCommandRunner, Unit};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::local::LastCheckpoint;

/// Options of a stop.
#[derive(Clone, Copy, Debug, Default)]
pub struct StopRequest {
    /// Stop without handing over leadership.
    pub now: bool,
}

/// A request to stop this member.
#[derive(Default)]
pub struct Stop {
    request: Mutex<Option<StopRequest>>,
    wake: Notify,
}

impl Stop {
    /// Requests the stop. The first request wins.
    pub fn request(&self, request: StopRequest) {
        self.request.lock().get_or_insert(request);
        self.wake.notify_one();
    }

    /// Waits for a request.
    pub async fn requested(&self) {
        while self.request.lock().is_none() {
            self.wake.notified().await;
        }
    }

    /// The options of the request.
    pub fn take(&self) -> StopRequest {
        self.request.lock().unwrap_or_default()
    }
}

/// How long CONFIG SET waits until this member has applied a group setting.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The parts of the running member.
pub(super) struct Parts {
    pub(super) node: Node,
    pub(super) router: Arc<Router>,
    pub(super) env: Arc<dyn Env>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) settings: Settings,
    pub(super) users: Arc<Users>,
    pub(super) clients: Arc<Clients>,
    pub(super) hub: Arc<Hub>,
    pub(super) pubsub: Arc<PubSub>,
    pub(super) facts: ServerFacts,
    pub(super) stop: Arc<Stop>,
    pub(super) last_checkpoint: Arc<LastCheckpoint>,
}

/// The state that all views share.
pub(super) struct State {
    parts: Parts,
    active_expire: AtomicBool,
}

impl State {
    pub(super) fn new(parts: Parts) -> Arc<Self> {
        let state = Arc::new(Self { parts, active_expire: AtomicBool::new(true) });
        state.follow_settings();
        state
    }

    /// Whether active expiry is on.
    pub(super) fn active_expire(&self) -> bool {
        self.active_expire.load(Ordering::Relaxed)
    }

    /// Runs `update` now, and whenever one of these settings changes.
    fn follow(&self, settings: &[Id], update: impl Fn(&Settings) + Clone + Send + Sync + 'static) {
        update(&self.parts.settings);
        for id in settings {
            let update = update.clone();
            self.parts.settings.on_change(*id, move |settings| {
                update(settings);
                Ok(())
            });
        }
    }

    /// Updates the modules that keep copies of settings when these change.
    fn follow_settings(&self) {
        let metrics = self.parts.metrics.clone();
        self.follow(&[Id::SlowlogLogSlowerThan, Id::SlowlogMaxLen], move |settings| {
            let threshold = settings.slowlog_log_slower_than().map_or(-1, |time| time.as_micros() as i64);
            metrics.slowlog.configure(threshold, settings.slowlog_max_len() as u64);
        });
        let metrics = self.parts.metrics.clone();
        self.follow(&[Id::Maxmemory], move |settings| metrics.memory_limit.set(settings.maxmemory()));
        let metrics = self.parts.metrics.clone();
        self.follow(&[Id::LatencyMonitorThreshold], move |settings| {
            metrics.latency.configure(settings.latency_monitor_threshold_ms());
        });
        let node = self.parts.node.clone();
        self.parts.settings.on_change(Id::Appendfsync, move |settings| {
            node.set_sync_policy(super::sync_policy(settings));
            Ok(())
        });
        for id in [Id::WriteTimeout, Id::ReplyMemoryLimit] {
            let router = Arc::downgrade(&self.parts.router);
            self.parts.settings.on_change(id, move |settings| {
                for executor in router.upgrade().iter().flat_map(|router| router.all()) {
                    executor.set_limits(settings.write_timeout(), settings.reply_memory_limit());
                }
                Ok(())
            });
        }
    }
}

/// Creates a view for each command.
#[derive(Clone)]
pub(super) struct CxFactory(pub(super) Arc<State>);

impl CxFactory {
    fn view(&self, client: Option<Arc<Client>>, db: u16, call: &Call<'_>) -> View {
        View { state: self.0.clone(), executor: self.0.parts.router.of_call(call).clone(), client, db }
    }
}

impl ServerCxFactory for CxFactory {
    fn for_client(&self, client: Arc<Client>, db: u16, call: &Call<'_>) -> Box<dyn ServerCx> {
        Box::new(self.view(Some(client), db, call))
    }
}

impl ServerCommandRunner for CxFactory {
    fn run(&self, proto: Proto, db: u16, args: Vec<Bytes>) -> quorate_raft::BoxFuture<Bytes> {
        let factory = self.clone();
        Box::pin(async move {
            let mut out = ReplyBuf::new(proto);
            let request = Command::from_args(args);
            let call = [catalog().call(&request, LEVEL)];
            let done = match admit(Some(factory.0.parts.users.member()), &call) {
                Ok(call) => {
                    let permit = call.first();
                    permit.run(&factory.view(None, db, &permit), &mut out).await
                }
                Err(error) => Err(error),
            };
            if let Err(error) = done {
                out.fail(&error);
            }
            out.take()
        })
    }
}

/// The member as one command sees it. `client` is `None` for commands forwarded by another member.
struct View {
    state: Arc<State>,
    /// The group that the command concerns.
    executor: Arc<Executor>,
    client: Option<Arc<Client>>,
    db: u16,
}

impl View {
    fn parts(&self) -> &Parts {
        &self.state.parts
    }

    /// Asks the leader how many other voters have all writes of now, and lets it wait for `voters` of them.
    async fn wait_on_leader(&self, voters: u64, timeout: Duration) -> Result<u64, CmdError> {
        let failed = |error: ExecError| CmdError::new(error.to_string());
        // A forwarded command is on the leader already. At least 1 ms, because 0 stands for no limit.
        if self.client.is_some() {
            let args = ["WAIT".to_owned(), voters.to_string(), timeout.as_millis().max(1).to_string()].map(Bytes::from);
            if let Some(reply) = self.executor.run_on_leader(Proto::Resp2, 0, &args).await.map_err(failed)? {
                let number = reply.strip_prefix(b":").and_then(|reply| parse_int(reply.trim_ascii_end()));
                return number.map(|number| number as u64).ok_or_else(|| {
                    CmdError::new(String::from_utf8_lossy(reply.trim_ascii_end()).trim_start_matches('-').to_owned())
                });
            }
        }
        let wanted = usize::try_from(voters).unwrap_or(usize::MAX);
        Ok(self.executor.group().wait_synced(wanted, Some(timeout)).await as u64)
    }

    /// The address of the master if this member reports to be a replica, as `replicaof` shows it.
    fn master(&self) -> Option<String> {
        let group = self.executor.group();
        let (_, leader) = group.leader().filter(|_| !self.is_master(group.is_leader()))?;
        let (host, port) = host_port(&leader.client);
        Some(format!("{host} {port}"))
    }

    /// A follower applies the change shortly after the leader has replied, and the client must see its new setting
    /// here. The wait has a timeout, because another client may have changed the setting again.
    async fn until_applied(&self, name: &str, value: i64) {
        let applied = || self.executor.engine().with(|keyspace| keyspace.get_setting(name)) == Some(value);
        let wait = async {
            while !applied() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(APPLY_TIMEOUT, wait).await;
    }
}

fn refused(error: &ChangeError) -> CmdError {
    CmdError::new(format!("ERR {error}"))
}

/// The definition of a setting by its name or alias, ignoring case.
fn spec(name: &str) -> Option<&'static Spec> {
    specs().find(|spec| spec.name.eq_ignore_ascii_case(name) || spec.alias.eq_ignore_ascii_case(name))
}

impl ServerCx for View {
    fn client(&self) -> ClientFacts {
        match &self.client {
            Some(client) => client.facts(self.db),
            None => {
                let user = self.users().member().name().to_owned();
                ClientFacts { id: 0, db: self.db, name: String::new(), user, addr: None }
            }
        }
    }

    fn clients(&self) -> ClientTotals {
        self.parts().clients.totals()
    }

    fn caches(&self) -> CacheFacts {
        self.parts().hub.cache_facts()
    }

    fn subscriptions(&self) -> [usize; 3] {
        self.parts().hub.totals()
    }

    fn subscribed_names(&self, kind: Kind) -> BoxFuture<'_, BTreeSet<Bytes>> {
        Box::pin(self.parts().pubsub.names(kind))
    }

    fn subscribed_patterns(&self) -> BoxFuture<'_, usize> {
        Box::pin(self.parts().pubsub.patterns())
    }

    fn subscribers(&self, kind: Kind, names: Vec<Bytes>) -> BoxFuture<'_, Vec<usize>> {
        Box::pin(self.parts().pubsub.subscribers(kind, names))
    }

    fn server(&self) -> &ServerFacts {
        &self.parts().facts
    }

    fn is_master(&self, leads: bool) -> bool {
        self.parts().settings.is_master(leads)
    }

    fn group(&self) -> BoxFuture<'_, GroupStatus> {
        Box::pin(self.executor.group().status())
    }

    fn storage(&self) -> StorageFacts {
        let parts = self.parts();
        super::local::storage_facts(&parts.node, &parts.last_checkpoint)
    }

    fn users(&self) -> &Users {
        &self.parts().users
    }

    fn metrics(&self) -> &Arc<Metrics> {
        &self.parts().metrics
    }

    fn now_us(&self) -> u64 {
        self.parts().env.wall_us()
    }

    fn group_time_ms(&self) -> u64 {
        self.executor.engine().now_ms()
    }

    fn random(&self) -> u64 {
        self.parts().env.random()
    }

    fn keyspace(&self) -> keyspace::View {
        self.executor.engine().current()
    }

    fn read_keys<'a>(
        &'a self,
        look: &'a mut (dyn FnMut(&keyspace::View, &Moment) + Send),
    ) -> BoxFuture<'a, Result<(), CmdError>> {
        let read = self.executor.inspect(look);
        Box::pin(async move { read.await.map_err(|error| CmdError::new(error.to_string())) })
    }

    fn setting(&self, name: &str) -> Option<String> {
        let spec = spec(name)?;
        let of_group = match spec.name {
            "databases" => Some(self.executor.engine().with(keyspace::View::databases).to_string()),
            "replicaof" => Some(self.master().unwrap_or_default()),
            name if spec.has(REPLICATED) => {
                self.executor.engine().with(|keyspace| keyspace.get_setting(name)).map(|value| value.to_string())
            }
            _ => None,
        };
        of_group.or_else(|| self.parts().settings.get(name))
    }

    fn settings_matching(&self, patterns: &[&[u8]]) -> Vec<(String, String)> {
        let mut found = self.parts().settings.matching(patterns);
        for (name, value) in &mut found {
            if let Some(newest) = self.setting(name) {
                *value = newest;
            }
        }
        found
    }

    fn set_settings<'a>(&'a self, pairs: &'a [(&'a [u8], &'a [u8])]) -> BoxFuture<'a, Result<(), CmdError>> {
        Box::pin(async move {
            let settings = &self.parts().settings;
            let change = settings.plan(pairs).map_err(|error| CmdError::new(error.to_string()))?;
            let level = self.executor.engine().level();
            if let Some((name, _)) = change.replicated().iter().find(|(name, _)| GroupSettings::level_of(name) > level)
            {
                return Err(CmdError::new(format!(
                    "ERR CONFIG SET failed (possibly related to argument '{name}') - not all members run a version that \
                     supports this setting"
                )));
            }
            for (name, text) in change.replicated() {
                let value = text.parse().map_err(|_| CmdError::NOT_INTEGER)?;
                let done = self.executor.write(Unit::of_member(encode_setting_unit(name, value))).await;
                done.map_err(|error| CmdError::new(error.to_string()))?;
                self.until_applied(name, value).await;
                settings.set_replicated(name, text);
            }
            settings.apply(&change).map_err(|error| CmdError::new(error.to_string()))?;
            self.parts().hub.follow_settings();
            Ok(())
        })
    }

    fn rewrite_settings(&self) -> BoxFuture<'_, Result<(), CmdError>> {
        Box::pin(async { self.parts().settings.rewrite().map_err(|error| CmdError::new(error.to_string())) })
    }

    fn checkpoint(&self) -> BoxFuture<'_, Result<(), CmdError>> {
        Box::pin(async { self.executor.group().checkpoint().await.map(|_| ()).map_err(|error| refused(&error)) })
    }

    fn checkpoint_soon(&self) {
        let group = self.executor.group().clone();
        tokio::spawn(async move { group.checkpoint_soon().await });
    }

    fn wait_replicated(&self, voters: u64, timeout: Option<Duration>) -> BoxFuture<'_, Result<u64, CmdError>> {
        Box::pin(async move {
            let until = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
            // Within EXEC, no command waits. A forwarded one waits for one step, and its sender repeats it.
            let repeats = self.client.as_ref().is_some_and(|client| client.blocking.is_blocked());
            let may_wait = repeats || self.client.is_none();
            // After `write-timeout`, the sender takes the leader for dead.
            let longest = if may_wait { self.executor.write_timeout() / 2 } else { Duration::ZERO };
            loop {
                let left = until.map_or(Duration::MAX, |until| until.saturating_duration_since(Instant::now()));
                let held = self.wait_on_leader(voters, left.min(longest)).await?;
                if held >= voters || !repeats || left <= longest {
                    return Ok(held);
                }
            }
        })
    }

    fn sync_log(&self, timeout: Option<Duration>) -> BoxFuture<'_, bool> {
        let sync = async move { self.parts().node.sync_log().await.is_ok() };
        Box::pin(async move {
            match timeout {
                Some(timeout) => tokio::time::timeout(timeout, sync).await.unwrap_or(false),
                None => sync.await,
            }
        })
    }

    fn transfer_leader(&self, to: Option<u64>) -> BoxFuture<'_, Result<(), CmdError>> {
        Box::pin(async move { self.executor.group().transfer(to).await.map(|_| ()).map_err(|error| refused(&error)) })
    }

    fn shutdown(&self, options: ShutdownOptions) -> BoxFuture<'_, Result<(), CmdError>> {
        Box::pin(async move {
            if options.save == Some(true) && !options.force {
                self.checkpoint().await?;
            }
            self.parts().stop.request(StopRequest { now: options.now });
            Ok(())
        })
    }

    fn abort_shutdown(&self) -> bool {
        // A shutdown starts at once, so it can never be aborted.
        false
    }

    fn set_active_expire(&self, on: bool) {
        self.state.active_expire.store(on, Ordering::Relaxed);
    }

    fn damage(&self, db: u16, key: &[u8]) -> bool {
        self.executor.engine().damage(db, key)
    }

    fn kill_scripts(&self) -> Result<(), CmdError> {
        self.executor.engine().scripts().kill()
    }

    fn fail_in_apply<'a>(&'a self, bug: Bug, key: &'a [u8]) -> BoxFuture<'a, Result<(), CmdError>> {
        Box::pin(async move {
            if self.executor.engine().level() < bug.level() {
                return Err(CmdError::fixed(
                    "ERR not all members run a version that can recover from this; nothing was done",
                ));
            }
            let done = self.executor.write(Unit::of_member(encode_bug_unit(bug, key))).await;
            done.map(|_| ()).map_err(|error| CmdError::new(error.to_string()))
        })
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.parts().clients.pause(PauseKind::All, time);
        Box::pin(tokio::time::sleep(time))
    }
}
