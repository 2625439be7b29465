//! Serves clients while this member waits for its group or loads its data: the port is open, INFO shows the progress, and
//! commands that need data get Redis' -LOADING error.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_common::acl::Users;
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::metrics::Metrics;
use quorate_frontend::dispatch::facts::{ClientFacts, ClientTotals, LoadingFacts, ServerFacts, StorageFacts};
use quorate_frontend::dispatch::{BoxFuture, Call, ServerCx, ShutdownOptions};
use quorate_frontend::session::registry::{Client, Clients, PauseKind};
use quorate_frontend::session::{LOADING, ServerCxFactory};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::{self as keyspace, Moment};
use quorate_raft::{GroupStatus, LoadProgress};
use quorate_shard::engine::Engine;

use super::server_cx::{Stop, StopRequest};

/// State shared by the views.
pub(super) struct Parts {
    pub(super) engine: Arc<Engine>,
    pub(super) env: Arc<dyn Env>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) settings: Settings,
    pub(super) users: Arc<Users>,
    pub(super) clients: Arc<Clients>,
    /// Without a group and an id.
    pub(super) process: ServerFacts,
    /// Set once this member has an identity.
    pub(super) facts: OnceLock<ServerFacts>,
    pub(super) stop: Arc<Stop>,
    pub(super) progress: Arc<LoadProgress>,
    /// In seconds since 1970.
    pub(super) since_s: u64,
}

impl Parts {
    fn server(&self) -> &ServerFacts {
        self.facts.get().unwrap_or(&self.process)
    }
}

/// Creates a view for each command until the data is loaded.
pub(super) struct LoadingCxFactory(pub(super) Arc<Parts>);

impl ServerCxFactory for LoadingCxFactory {
    fn for_client(&self, client: Arc<Client>, db: u16, _call: &Call<'_>) -> Box<dyn ServerCx> {
        Box::new(View { parts: self.0.clone(), client, db })
    }
}

struct View {
    parts: Arc<Parts>,
    client: Arc<Client>,
    db: u16,
}

fn not_yet<T: Send + 'static>() -> BoxFuture<'static, Result<T, CmdError>> {
    Box::pin(async { Err(LOADING) })
}

impl ServerCx for View {
    fn client(&self) -> ClientFacts {
        self.client.facts(self.db)
    }

    fn clients(&self) -> ClientTotals {
        self.parts.clients.totals()
    }

    fn server(&self) -> &ServerFacts {
        self.parts.server()
    }

    fn is_master(&self, leads: bool) -> bool {
        self.parts.settings.is_master(leads)
    }

    fn group(&self) -> BoxFuture<'_, GroupStatus> {
        Box::pin(async { GroupStatus::loading(self.parts.server().member) })
    }

    fn storage(&self) -> StorageFacts {
        let progress = &self.parts.progress;
        let loading = LoadingFacts {
            since_s: self.parts.since_s,
            total: progress.total.load(Relaxed),
            loaded: progress.loaded.load(Relaxed),
        };
        StorageFacts { loading: Some(loading), has_room: true, ..StorageFacts::default() }
    }

    fn users(&self) -> &Users {
        &self.parts.users
    }

    fn metrics(&self) -> &Arc<Metrics> {
        &self.parts.metrics
    }

    fn now_us(&self) -> u64 {
        self.parts.env.wall_us()
    }

    fn group_time_ms(&self) -> u64 {
        self.parts.engine.now_ms()
    }

    fn random(&self) -> u64 {
        self.parts.env.random()
    }

    fn keyspace(&self) -> keyspace::View {
        // Empty until everything is loaded.
        self.parts.engine.current()
    }

    fn read_keys<'a>(
        &'a self,
        _look: &'a mut (dyn FnMut(&keyspace::View, &Moment) + Send),
    ) -> BoxFuture<'a, Result<(), CmdError>> {
        not_yet()
    }

    fn setting(&self, name: &str) -> Option<String> {
        self.parts.settings.get(name)
    }

    fn settings_matching(&self, patterns: &[&[u8]]) -> Vec<(String, String)> {
        self.parts.settings.matching(patterns)
    }

    fn set_settings<'a>(&'a self, pairs: &'a [(&'a [u8], &'a [u8])]) -> BoxFuture<'a, Result<(), CmdError>> {
        Box::pin(async move {
            let settings = &self.parts.settings;
            let change = settings.plan(pairs).map_err(|error| CmdError::new(error.to_string()))?;
            if !change.replicated().is_empty() {
                return Err(LOADING);
            }
            settings.apply(&change).map_err(|error| CmdError::new(error.to_string()))
        })
    }

    fn rewrite_settings(&self) -> BoxFuture<'_, Result<(), CmdError>> {
        Box::pin(async { self.parts.settings.rewrite().map_err(|error| CmdError::new(error.to_string())) })
    }

    fn checkpoint(&self) -> BoxFuture<'_, Result<(), CmdError>> {
        not_yet()
    }

    fn checkpoint_soon(&self) {}

    fn wait_replicated(&self, _voters: u64, _timeout: Option<Duration>) -> BoxFuture<'_, Result<u64, CmdError>> {
        not_yet()
    }

    fn sync_log(&self, _timeout: Option<Duration>) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    fn transfer_leader(&self, _to: Option<u64>) -> BoxFuture<'_, Result<(), CmdError>> {
        not_yet()
    }

    fn shutdown(&self, options: ShutdownOptions) -> BoxFuture<'_, Result<(), CmdError>> {
        // There is nothing to save yet.
        self.parts.stop.request(StopRequest { now: options.now });
        Box::pin(async { Ok(()) })
    }

    fn abort_shutdown(&self) -> bool {
        false
    }

    fn set_active_expire(&self, _on: bool) {}

    fn damage(&self, _db: u16, _key: &[u8]) -> bool {
        false
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.parts.clients.pause(PauseKind::All, time);
        Box::pin(tokio::time::sleep(time))
    }
}
