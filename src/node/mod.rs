//! Assembles a member: data directory, group, sessions and admin service, and controls its start and stop.
//!
//! This is the only place that depends on all other modules. It contains no logic of its own.

mod cached_values;
mod environment;
mod identity;
mod loading;
mod local;
pub mod offline;
mod periodic_tasks;
#[cfg(not(madsim))]
mod process;
mod rebuild;
#[cfg(not(madsim))]
mod restart;
mod server_cx;
#[cfg(not(madsim))]
mod threads;
#[cfg(not(madsim))]
mod watchdog;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use anyhow::{Context, bail};
use quorate_admin::backend::PEER_SERVICE;
use quorate_admin::service::PeerService;
use quorate_admin::waiting::{self, Waiting};
use quorate_admin::{AdminService, LiveBackend, forming};
use quorate_common::acl::Users;
use quorate_common::config::{Appendfsync, Settings, TlsMode};
use quorate_common::env::Env;
use quorate_common::errors::with_causes;
use quorate_common::hub::Hub;
use quorate_common::metrics::Metrics;
use quorate_frontend::dispatch::facts::{ServerFacts, node_id};
use quorate_frontend::pubsub::{PubSub, reports};
use quorate_frontend::server::catalog;
use quorate_frontend::session::registry::Clients;
use quorate_frontend::session::{self, Listener, Loaded, Shared, WritingScripts};
use quorate_keyspace::{Keyspace, View};
use quorate_raft::{
    BoxFuture, Event, Group, GroupId, Limits, Member, Node, NodeConfig, NodeError, PeerTls, RaftTimings, Skips,
    StateMachine,
};
use quorate_shard::engine::Engine;
use quorate_shard::executor::{Executor, Router};
use quorate_storage::checkpoint::CheckpointConfig;
use quorate_storage::disk::Disk;
use quorate_storage::identity::DataDir;
use quorate_storage::wal::{SyncPolicy, WalConfig};
use tokio::net::TcpListener;
use tokio::sync::Notify;

pub use environment::MemberEnvironment;
#[cfg(not(madsim))]
pub use environment::Process;
use local::LastCheckpoint;
pub use server_cx::{Stop, StopRequest};
#[cfg(not(madsim))]
use threads::Threads;

/// Maximum rebuild attempts per start. A second one helps if the first member that was asked had outdated information.
const REBUILDS: u32 = 3;
/// Time until the operating system releases a closed port.
const PORT_RELEASE_DELAY: std::time::Duration = std::time::Duration::from_millis(100);
/// Polling interval until enough initial members vote.
const VOTERS_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(50);
/// A group contacts a new member at once; after this time something is wrong.
const CALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
/// A unit that runs for this many times `write-timeout` counts as hanging.
const HANG_AFTER_WRITE_TIMEOUTS: u32 = 12;
/// The id of the group that a member begins with, and the only one of a node until there is sharding.
pub(crate) const FIRST_GROUP: GroupId = 1;

/// How a member starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Create a new group, unless the directory holds a member.
    Bootstrap,
    /// Form a group with the members at these admin addresses, or join theirs, unless the directory holds a member.
    Form {
        /// The initial members, including this one.
        members: Vec<String>,
        /// If the directory is damaged, remove the old member from the group and join as a new one.
        rebuild: bool,
    },
    /// Join the group of the members at these admin addresses, unless the directory holds a member.
    Join(Vec<String>),
    /// Like `Join`. If the directory is damaged, remove the old member from the group and join as a new one.
    Rebuild(Vec<String>),
    /// Continue as the member in the directory.
    Resume,
}

/// Runs one member until it is asked to stop. Errors are written for operators, and say what to do.
#[cfg(not(madsim))]
pub fn run(
    settings: Settings,
    start: Start,
    parent_exit: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    process::allow_clients(&settings);
    process::warn_if_readable(&settings.dir());
    // Otherwise the first script would stop this member.
    quorate_keyspace::check_script_memory()
        .map_err(|failure| anyhow::anyhow!("this member cannot run scripts: {}", failure.0))?;
    let threads = Threads::start(settings.io_threads()).context("cannot start the threads")?;
    let consensus = threads.consensus();
    let result = threads.sessions().block_on(async move {
        let stop = Arc::new(Stop::default());
        let signals = tokio::spawn(wait_for_signals(stop.clone(), parent_exit));
        let result = match Process::new(consensus, &settings) {
            Ok(process) => serve(settings, start, &process, stop).await,
            Err(error) => Err(error),
        };
        signals.abort();
        result
    });
    threads.end();
    result
}

/// Turns signals, and the end of a parent process if `parent_exit` watches one, into a request to stop.
#[cfg(not(madsim))]
async fn wait_for_signals(stop: Arc<Stop>, parent_exit: impl Future<Output = ()>) {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut term), Ok(mut int)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else {
        tracing::error!("cannot listen for signals: stop this member with SHUTDOWN");
        return;
    };
    let why = tokio::select! {
        biased;
        _ = term.recv() => "SIGTERM",
        _ = int.recv() => "SIGINT",
        () = parent_exit => "the parent process has exited",
    };
    tracing::info!(why, "shutting down");
    stop.request(StopRequest::default());
}

/// A running member.
struct Running {
    node: Node,
    group: Group,
    engine: Arc<Engine>,
    admin: Arc<AdminService>,
    listeners: Vec<Listener>,
    clients: Arc<Clients>,
    settings: Settings,
    admin_stop: Arc<Notify>,
    // Keeps the directory locked while the member runs: a second process would corrupt it.
    _dir: DataDir,
}

/// Runs one member: consensus on the runtime that `environment` names, everything else on the current one.
pub async fn serve(
    settings: Settings,
    start: Start,
    environment: &dyn MemberEnvironment,
    stop: Arc<Stop>,
) -> anyhow::Result<()> {
    let mut tries = 0;
    let up = loop {
        let error = match bring_up(&settings, start.clone(), environment, stop.clone()).await {
            Ok(up) => break up,
            Err(error) => error,
        };
        let (Start::Rebuild(urls) | Start::Form { members: urls, rebuild: true }) = &start else {
            return Err(rebuild::advise(error));
        };
        tries += 1;
        if tries > REBUILDS || !(rebuild::is_damage(&error) || rebuild::is_forgotten(&error)) {
            return Err(error);
        }
        let (why, admin_port) = (with_causes(&error), bind_admin(&settings).await?);
        tokio::select! {
            biased;
            () = stop.requested() => break None,
            rebuilt = rebuild::rebuild(&settings, environment, admin_port, urls, &why) => rebuilt?,
        }
    };
    let Some(running) = up else {
        tracing::info!("stopped before the data was loaded");
        return Ok(());
    };
    let failed = tokio::select! {
        biased;
        () = stop.requested() => None,
        reason = running.group.failed() => Some(reason),
    };
    if let Some(reason) = failed {
        // Acknowledge and save nothing more: neither disk nor state can be trusted.
        return Err(rebuild::advise_stopped(&reason));
    }
    running.bring_down(stop.take()).await;
    Ok(())
}

/// The addresses under which others reach this member.
fn addresses(settings: &Settings) -> Member {
    Member {
        peer: settings.advertise_peer(),
        client: settings.advertise_client(),
        admin: settings.advertise_admin(),
        ..Member::default()
    }
}

/// Starts a member. `None` means that it was asked to stop before it had joined or loaded its data.
#[expect(clippy::too_many_lines, reason = "the assembly of a member, whose order matters")]
async fn bring_up(
    settings: &Settings,
    start: Start,
    environment: &dyn MemberEnvironment,
    stop: Arc<Stop>,
) -> anyhow::Result<Option<Running>> {
    let started = Instant::now();
    let env = environment.env();
    settings.check().map_err(anyhow::Error::new)?;
    let path = settings.dir();
    let dir = DataDir::open(environment.disk(), &path)?;
    let me = addresses(settings);
    // Open the ports before the member joins or creates a group.
    let client_ports = bind_clients(settings).await?;
    let admin_port = bind_admin(settings).await?;
    let mut doors =
        Ports { client_ports, admin_port: None, listeners: Vec::new(), admin_stop: Arc::new(Notify::new()) };
    let metrics = Arc::new(Metrics::new(catalog().names()));
    metrics.note_start();
    let keyspace = Keyspace::new(settings.databases(), [0, 0]).with_known_level(environment.known_level());
    let engine = Arc::new(Engine::new(keyspace, env.clone(), metrics.clone()));
    let clients = Arc::new(Clients::default());
    let users = Arc::new(Users::new(settings.clone()));
    let hub = Arc::new(Hub::new(settings.clone()));
    let loading = Arc::new(loading::Parts {
        engine: engine.clone(),
        env: env.clone(),
        metrics: metrics.clone(),
        settings: settings.clone(),
        users: users.clone(),
        clients: clients.clone(),
        process: server_facts(settings, started, &path, &*env),
        facts: OnceLock::new(),
        stop: stop.clone(),
        progress: Arc::default(),
        since_s: env.wall_ms() / 1000,
    });
    let shared = Arc::new(Shared {
        writing_scripts: WritingScripts::default(),
        env: env.clone(),
        loaded: OnceLock::new(),
        clients: clients.clone(),
        hub: hub.clone(),
        metrics: metrics.clone(),
        settings: settings.clone(),
        users: users.clone(),
        tls: environment.tls(),
        loading_cx: Arc::new(loading::LoadingCxFactory(loading.clone())),
    });
    // A member that creates the group is ready within moments, so let its first clients wait. All others may take long,
    // so reply with -LOADING.
    if start != Start::Bootstrap {
        doors.open_to_clients(&shared, environment);
    }
    let initial_members = match &start {
        Start::Form { members, .. } => forming::sorted(members, settings.requires_https()),
        _ => Vec::new(),
    };
    let listed = initial_members.len();
    let state = Arc::new(Waiting::new(env.random(), initial_members));
    let found = tokio::select! {
        biased;
        () = stop.requested() => return Ok(None),
        found = identity::find_or_create(&dir, settings, start, &me, environment, &state) => found,
        never = waiting::answer(&admin_port, environment.tls(), &state) => match never {},
    };
    doors.admin_port = Some(admin_port);
    let found = match found {
        Ok(found) => found,
        Err(error) => {
            doors.close(&clients).await;
            return Err(error);
        }
    };
    let facts = ServerFacts {
        node_id: node_id(&found.cluster.to_string(), found.member),
        group: found.cluster.to_string(),
        member: found.member,
        ..loading.process.clone()
    };
    // Each is set exactly once per start.
    let _ = loading.facts.set(facts.clone());
    let mut config = node_config(settings, &found, &path, environment.disk());
    config.clock = engine.clock().clone();
    config.restart = Some(environment.restart());
    let skips = Arc::new(Skips::read(environment.disk(), &path, FIRST_GROUP, engine.applying().clone())?);
    let hang_timeout = settings.write_timeout() * HANG_AFTER_WRITE_TIMEOUTS;
    environment.watch(&skips, hang_timeout).context("cannot start a thread")?;
    config.skips = Some((skips.clone(), hang_timeout));
    if settings.tls_replication() != TlsMode::No {
        config.tls = environment.tls().map(|tls| -> Arc<dyn PeerTls> { tls });
    }
    config.progress = loading.progress.clone();
    let local = Arc::new(local::LocalProcess {
        group: found.cluster.to_string(),
        addresses: me.clone(),
        started,
        settings: settings.clone(),
        engine: engine.clone(),
        clients: clients.clone(),
        hub: hub.clone(),
        metrics: metrics.clone(),
        env: env.clone(),
        node: OnceLock::new(),
    });
    let backend = Arc::new(LiveBackend::new(found.member, local.clone()).with_skips(skips, environment.restart()));
    let admin = AdminService::new(backend.clone());
    if found.has_run_before() {
        // From here on clients get -LOADING, and health checks see a live process.
        doors.open(&shared, &admin, environment, settings);
    }
    let (node, machine, begin) = (environment.open(config), environment.machine(engine.clone()), found.start(me));
    let mut opening = environment.consensus().spawn(open(node, machine, begin));
    let opened = tokio::select! {
        biased;
        opened = &mut opening => opened.context("consensus did not start")?,
        () = stop.requested() => {
            opening.abort();
            return Ok(None);
        }
    };
    let (node, group) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            doors.close(&clients).await;
            return Err(error.into());
        }
    };
    identity::settle(&dir, &found, node.log_salt())?;
    // Do not report effects during the replay: clients received them before the restart.
    engine.report_to(hub.clone(), found.identity().incarnation.as_u128());
    tokio::spawn(hub.clone().run());

    let executor = Executor::new(node.clone(), group.clone(), engine.clone(), metrics.clone());
    executor.set_limits(settings.write_timeout(), settings.reply_memory_limit());
    let router = Arc::new(Router::new(executor.clone()));
    let pubsub = PubSub::new(node.clone(), group.clone(), hub.clone(), engine.clone(), metrics.clone());
    let last_checkpoint = Arc::new(LastCheckpoint::none(env.wall_ms() / 1000));
    let server = server_cx::State::new(server_cx::Parts {
        node: node.clone(),
        router: router.clone(),
        env: env.clone(),
        metrics: metrics.clone(),
        settings: settings.clone(),
        users: users.clone(),
        clients: clients.clone(),
        hub: hub.clone(),
        pubsub: pubsub.clone(),
        facts,
        stop,
        last_checkpoint: last_checkpoint.clone(),
    });
    executor.set_command_runner(Arc::new(server_cx::CxFactory(server.clone())));
    let _ = local.node.set(node.clone());
    backend.open(node.clone(), group.clone());
    node.serve(group.service(PEER_SERVICE), Arc::new(PeerService(admin.clone())));
    tokio::spawn(log_events(group.clone(), last_checkpoint, env.clone()));
    tokio::spawn(warn_if_not_contacted(group.clone(), settings.advertise_peer()));
    tokio::spawn(periodic_tasks::compare_after_panics(admin.clone(), metrics.clone()));
    if found.begins_group() {
        // Before the first client is served, so that initial settings cannot overwrite a client's.
        periodic_tasks::init_keyspace(&executor, settings, &*env).await;
    }
    periodic_tasks::start(router.clone(), settings.clone(), server.clone(), env.clone(), metrics.clone());
    for executor in router.all() {
        tokio::spawn(reports::report_subscribers(executor.clone(), hub.clone(), env.clone()));
        tokio::spawn(reports::drop_lost_subscribers(executor.clone()));
        tokio::spawn(cached_values::limit_staleness(executor.clone(), hub.clone(), settings.clone()));
    }
    if engine.with(View::keys) == 0 {
        // More accurate than the value from before the log and the checkpoint were opened.
        metrics.note_start();
    }
    environment.start_backups(group.clone(), settings.clone(), env, metrics);
    let loaded = Loaded { router, pubsub, server_cx: Arc::new(server_cx::CxFactory(server)) };
    if found.begins_group() && listed > 1 {
        admin.set_forming(true);
        tokio::spawn(load_when_formed(shared.clone(), loaded, admin.clone(), group.clone(), listed));
    } else {
        let _ = shared.loaded.set(loaded);
    }
    doors.open(&shared, &admin, environment, settings);
    environment.up(&node, &group);
    tracing::info!(
        member = found.member,
        group = %found.cluster,
        clients = %settings.advertise_client(),
        peers = %node.peer_addr(),
        admin = %settings.admin(),
        dir = %path.display(),
        "ready"
    );
    let Ports { listeners, admin_stop, .. } = doors;
    Ok(Some(Running {
        node,
        group,
        engine,
        admin,
        listeners,
        clients,
        settings: settings.clone(),
        admin_stop,
        _dir: dir,
    }))
}

/// Serves clients of the member that has created the group, once a majority of the initial members votes.
async fn load_when_formed(shared: Arc<Shared>, loaded: Loaded, admin: Arc<AdminService>, group: Group, listed: usize) {
    while !forming::majority_votes(&group.members(), listed) {
        if admin.stopping() {
            return;
        }
        tokio::time::sleep(VOTERS_POLL_INTERVAL).await;
    }
    let _ = shared.loaded.set(loaded);
    admin.set_forming(false);
}

/// Opens the node and its group.
async fn open(
    node: BoxFuture<Result<Node, NodeError>>,
    machine: Arc<dyn StateMachine>,
    start: quorate_raft::Start,
) -> Result<(Node, Group), NodeError> {
    let node = node.await?;
    match node.open_group(FIRST_GROUP, machine, start).await {
        Ok(group) => Ok((node, group)),
        Err(error) => {
            // Free the port for the next attempt.
            node.kill().await;
            Err(error)
        }
    }
}

/// The client and admin ports: bound early, served once the member can answer.
struct Ports {
    /// Each with whether its clients use TLS.
    client_ports: Vec<(TcpListener, bool)>,
    admin_port: Option<TcpListener>,
    listeners: Vec<Listener>,
    admin_stop: Arc<Notify>,
}

impl Ports {
    /// Starts to serve clients.
    fn open_to_clients(&mut self, shared: &Arc<Shared>, environment: &dyn MemberEnvironment) {
        let ports = self.client_ports.drain(..);
        let listen = |(port, secure)| session::listen(shared.clone(), port, environment.tls().filter(|_| secure));
        self.listeners.extend(ports.map(listen));
    }

    /// Starts to serve the ports that are not served yet.
    fn open(
        &mut self,
        shared: &Arc<Shared>,
        admin: &Arc<AdminService>,
        environment: &dyn MemberEnvironment,
        settings: &Settings,
    ) {
        self.open_to_clients(shared, environment);
        if let Some(port) = self.admin_port.take() {
            environment.serve_admin(port, admin.clone(), settings, self.admin_stop.clone());
        }
    }

    /// Closes all ports and connections, because this start has failed and the next one needs the ports.
    async fn close(&self, clients: &Clients) {
        self.listeners.iter().for_each(Listener::stop);
        clients.list().iter().for_each(|client| client.kill());
        self.admin_stop.notify_one();
        tokio::time::sleep(PORT_RELEASE_DELAY).await;
    }
}

impl Running {
    /// Stops in order: refuse new clients, hand over leadership, finish running requests, take a checkpoint.
    async fn bring_down(self, request: StopRequest) {
        let timeout = self.settings.shutdown_timeout();
        let began = Instant::now();
        self.admin.set_stopping();
        for listener in &self.listeners {
            listener.stop();
        }
        if !request.now
            && self.group.is_leader()
            && self.group.members().iter().filter(|(_, _, votes)| *votes).count() > 1
        {
            match self.group.transfer(None).await {
                Ok(to) => tracing::info!(to, "leadership transferred"),
                Err(error) => tracing::warn!(%error, "cannot transfer leadership"),
            }
        }
        for client in self.clients.list() {
            client.kill();
        }
        let drained = async {
            while self.clients.count() > 0 {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        let _ = tokio::time::timeout(timeout / 4, drained).await;
        // Otherwise the group would pop elements for disconnected clients.
        let calls = self.engine.calls();
        let over = async {
            while !calls.are_finished() {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        let _ = tokio::time::timeout(timeout / 4, over).await;
        self.admin_stop.notify_one();
        self.node.shutdown(timeout.saturating_sub(began.elapsed())).await;
        tracing::info!("stopped");
    }
}

fn node_config(settings: &Settings, found: &identity::MemberIdentity, path: &Path, disk: Arc<dyn Disk>) -> NodeConfig {
    let (election_min, election_max) = settings.election_timeout();
    let mut config = NodeConfig::new(found.identity(), path, settings.peer());
    config.disk = disk;
    config.secret = settings.secret().to_string();
    config.timings = RaftTimings { heartbeat: settings.heartbeat(), election_min, election_max };
    config.wal = WalConfig {
        segment_bytes: settings.segment_bytes(),
        cache_bytes: settings.log_cache_bytes(),
        sync: sync_policy(settings),
        ..WalConfig::default()
    };
    config.checkpoint =
        CheckpointConfig { cache_bytes: settings.checkpoint_cache_bytes(), ..CheckpointConfig::default() };
    config.limits = Limits {
        checkpoint_log_bytes: settings.checkpoint_log_bytes(),
        checkpoint_interval: settings.checkpoint_interval(),
        keep_log_bytes: settings.keep_log_bytes(),
        check_interval: settings.check_interval(),
        snapshot_rate: settings.snapshot_rate(),
        ..Limits::default()
    };
    config
}

fn sync_policy(settings: &Settings) -> SyncPolicy {
    match settings.appendfsync() {
        Appendfsync::Always => SyncPolicy::Always,
        Appendfsync::Everysec => SyncPolicy::EverySecond,
        Appendfsync::No => SyncPolicy::Never,
    }
}

/// Binds the client ports. Each has whether its clients use TLS.
async fn bind_clients(settings: &Settings) -> anyhow::Result<Vec<(TcpListener, bool)>> {
    let mut ports = Vec::new();
    let mut last = None;
    let wanted = [(settings.port(), "port", false), (settings.tls_port(), "tls-port", true)];
    for (port, setting, secure) in wanted.into_iter().filter(|(port, ..)| *port != 0) {
        for (host, optional) in settings.bind() {
            let addr = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
            match bind(&addr, "the client port", setting).await {
                Ok(listener) => ports.push((listener, secure)),
                Err(error) if optional => last = Some(error),
                Err(error) => return Err(error),
            }
        }
    }
    match (ports.is_empty(), last) {
        (true, Some(error)) => Err(error),
        (true, None) => bail!("'bind' is empty: set at least one address, for example 127.0.0.1"),
        (false, _) => Ok(ports),
    }
}

async fn bind_admin(settings: &Settings) -> anyhow::Result<TcpListener> {
    bind(&settings.admin(), "the admin port", "admin").await
}

async fn bind(addr: &str, what: &str, setting: &str) -> anyhow::Result<TcpListener> {
    listen(addr).await.with_context(|| {
        format!(
            "cannot listen on {addr} ({what}): if another program uses this port, choose another one with --{setting}"
        )
    })
}

/// Binds an address. As in Redis, an IPv6 socket accepts IPv6 only, and `bind * -::*` names both.
#[cfg(not(madsim))]
async fn listen(addr: &str) -> std::io::Result<TcpListener> {
    let Ok(v6) = addr.parse::<std::net::SocketAddrV6>() else {
        return TcpListener::bind(addr).await;
    };
    let socket = socket2::Socket::new(socket2::Domain::IPV6, socket2::Type::STREAM, None)?;
    socket.set_only_v6(true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&v6.into())?;
    socket.listen(1024)?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket.into())
}

/// The simulated network supports only IPv4.
#[cfg(madsim)]
async fn listen(addr: &str) -> std::io::Result<TcpListener> {
    TcpListener::bind(addr).await
}

/// What is known about the process before it has an identity.
fn server_facts(settings: &Settings, started: Instant, path: &Path, env: &dyn Env) -> ServerFacts {
    let hex = |numbers: [u64; 3]| {
        let mut text: String = numbers.iter().map(|n| format!("{n:016x}")).collect();
        text.truncate(40);
        text
    };
    ServerFacts {
        node_id: node_id("", 0),
        run_id: hex([env.random(), env.random(), env.random()]),
        started,
        group: String::new(),
        member: 0,
        port: settings.client_port(),
        dir: path.canonicalize().unwrap_or_else(|_| path.to_owned()).display().to_string(),
        executable: std::env::current_exe().map(|path| path.display().to_string()).unwrap_or_default(),
        config_file: settings.file().map(|path| path.display().to_string()).unwrap_or_default(),
    }
}

/// Logs a warning if the group does not contact a new member. Only an operator can fix this.
async fn warn_if_not_contacted(group: Group, peer: String) {
    loop {
        tokio::time::sleep(CALL_TIMEOUT).await;
        if !group.members().is_empty() {
            return;
        }
        tracing::warn!(
            member = group.member_id(),
            peer,
            "the leader has not contacted this member yet: check that other members can reach it at this address \
             (advertise-peer). If it was removed from the group, stop it, empty its data directory and join again"
        );
    }
}

/// Logs one line for each event that matters to an operator.
async fn log_events(group: Group, last_checkpoint: Arc<LastCheckpoint>, env: Arc<dyn Env>) {
    let mut events = group.events();
    while let Some(event) = events.next().await {
        match event {
            Event::BecameLeader { term } => tracing::info!(term, "this member is now the leader"),
            Event::LostLeadership { term } => tracing::warn!(term, "this member is no longer the leader"),
            Event::LeaderIs { leader: Some(leader), term } => tracing::info!(leader, term, "following"),
            Event::LeaderIs { leader: None, term } => tracing::warn!(term, "no leader is known"),
            Event::MemberAdded { id, member } => tracing::info!(id, peer = member.peer, "member added"),
            Event::MemberPromoted { id } => tracing::info!(id, "member is now a voter"),
            Event::MemberRemoved { id } => tracing::info!(id, "member removed"),
            Event::SnapshotSent { to, bytes } => tracing::info!(to, bytes, "snapshot sent"),
            Event::SnapshotInstalled { index, bytes } => tracing::info!(index, bytes, "snapshot installed"),
            Event::Checkpoint { index, writes } => {
                last_checkpoint.note(env.wall_ms() / 1000, writes);
                tracing::info!(index, "checkpoint");
            }
            Event::Removed => tracing::warn!(
                "this member was removed from its group and receives no more data: stop it. To join again, start it \
                 with an empty data directory and --join"
            ),
            Event::Refused { by, reason } => tracing::error!(by, "rejected by another member: {reason}"),
            Event::Failed(reason) => tracing::error!("{reason}"),
        }
    }
}
