//! What the handler of a server command sees: a [`ServerCx`], or a [`ClientCx`] if it concerns the calling connection.
//! Neither has a socket. Handlers that may wait return a future; all others are plain functions.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::hub::Kind;
use quorate_common::resp::Command as Request;
use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Command, Handler, Meta, ReadFn, flag};
use quorate_keyspace::{Keyspace, Moment, View};
use quorate_raft::GroupStatus;
use quorate_shard::shard::executor::{ClientCommand, Executor};
use quorate_shard::tenant::{Router, Routes};

use super::facts::{ClientFacts, LoadingFacts, StorageFacts};
use crate::connection::registry::Client;
use crate::connection::state::State;
use crate::context::{LOADING, Shared};

/// A boxed future, as trait objects need it.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A server command that never waits.
///
/// If it returns an `Err`, the caller discards its output and writes an error reply.
pub type NowFn = fn(&ServerCx<'_>, &mut Args<'_>, &mut ReplyBuf) -> Result<(), CmdError>;

/// A server command that may wait. `args` is the whole command, including its name.
pub type LaterFn =
    for<'a> fn(&'a ServerCx<'_>, &'a [&'a [u8]], &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>>;

/// A command about the calling connection. It gets its own arguments.
pub type ClientFn = fn(&mut ClientCx<'_>, &[Bytes]) -> Result<(), CmdError>;

/// A command about the calling connection that may wait.
pub type ClientLaterFn = for<'a> fn(&'a mut ClientCx<'_>, &'a [Bytes]) -> BoxFuture<'a, Result<(), CmdError>>;

/// Which member answers a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The member that the client is connected to.
    Here,
    /// The leader, because the reply depends on the latest keys. Routed like a read.
    Leader,
}

/// How a server command runs.
#[derive(Clone, Copy)]
pub enum ServerHandler {
    /// The session runs the command, because it changes how the session works.
    Session(SessionOp),
    /// The handler reads or changes the state of the connection.
    Client(ClientFn),
    /// The handler reads or changes the state of the connection, and is asynchronous.
    ClientLater(ClientLaterFn),
    /// The handler returns the reply immediately.
    Now(Place, NowFn),
    /// The handler is asynchronous.
    Later(Place, LaterFn),
    /// It can wait as long as the client wants.
    Blocking(LaterFn),
    /// Not itself: only its subcommands can be called.
    Container,
}

/// The commands that concern the connection. Their rows are in the server's table, and the session runs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "each is the command of that name")]
pub enum SessionOp {
    Auth,
    Hello,
    Reset,
    Quit,
    Echo,
    Ping,
    Select,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    ReadOnly,
    ReadWrite,
    Asking,
    Monitor,
    Migrate,
    Sync,
    Subscribe(Kind),
    Unsubscribe(Kind),
    /// A command that reads a search index, such as FT.SEARCH.
    Query,
    /// FT.CURSOR READ.
    ReadCursor,
    /// FT.CURSOR DEL.
    DeleteCursor,
}

/// The options of SHUTDOWN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShutdownOptions {
    /// `Some(false)` is NOSAVE (no checkpoint at the end), `Some(true)` is SAVE.
    pub save: Option<bool>,
    /// Do not hand over leadership or finish running requests.
    pub now: bool,
    /// Stop even if the checkpoint fails.
    pub force: bool,
}

/// The member as one server command sees it. Dereferences to what all sessions share.
pub struct ServerCx<'a> {
    shared: &'a Shared,
    /// The connection that has sent the command; `None` if another member has forwarded it.
    pub caller: Option<&'a Client>,
    /// The selected database.
    pub db: u16,
    /// `None` while the data is loading.
    router: Option<&'a Router>,
    /// Set if the command concerns one shard, and not the whole tenant.
    shard: Option<&'a Arc<Executor>>,
    /// Lets a test show a larger group than the one that it runs.
    #[cfg(test)]
    pub(crate) shown: Option<GroupStatus>,
}

impl std::ops::Deref for ServerCx<'_> {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        self.shared
    }
}

impl<'a> ServerCx<'a> {
    /// The context of a command.
    pub fn new<'c>(shared: &'a Shared, caller: Option<&'a Client>, db: u16, _call: &impl ClientCommand<'c>) -> Self {
        let router = if caller.is_some() { shared.ready() } else { shared.router() };
        Self {
            shared,
            caller,
            db,
            router,
            shard: None,
            #[cfg(test)]
            shown: None,
        }
    }

    /// Makes the command concern the shard of its key, instead of the whole tenant.
    #[must_use]
    pub(crate) fn in_shard(self, shard: Option<&'a Arc<Executor>>) -> Self {
        Self { shard, ..self }
    }

    /// The groups that hold the tenant's keys. A command that another member has forwarded concerns only its own.
    pub(crate) fn shards(&self) -> Result<Vec<Arc<Executor>>, CmdError> {
        let own = self.executor()?;
        Ok(self.routes().filter(|_| self.caller.is_some()).map_or_else(
            || vec![own.clone()],
            |routes| routes.shards().into_iter().map(|(shard, _)| shard.clone()).collect(),
        ))
    }

    /// The shards besides the primary one, if the command concerns the whole tenant.
    pub(crate) fn other_shards(&self) -> Vec<Arc<Executor>> {
        let routes = self.routes().filter(|_| self.shard.is_none());
        routes.iter().flat_map(|routes| routes.with_metadata().into_iter().skip(1).cloned()).collect()
    }

    /// The routes of the tenant, if it has several shards.
    pub(crate) fn routes(&self) -> Option<Arc<Routes>> {
        self.router?.routes()
    }

    /// The router, or the error for a member that is loading.
    pub(crate) fn loaded_router(&self) -> Result<&'a Router, CmdError> {
        self.router.ok_or(LOADING)
    }

    /// Whether the caller sees this member as a master. In a cluster with several shards, all are.
    pub(crate) fn is_master(&self, leads: bool) -> bool {
        if self.redirects() { leads || self.routes().is_some() } else { self.is_master_for(self.caller, leads) }
    }

    /// Whether the caller may use CLUSTER.
    pub(crate) fn cluster_enabled(&self) -> bool {
        self.settings.cluster_enabled() || self.redirects()
    }

    /// The group that the command concerns, or the error for a member that is loading.
    pub fn executor(&self) -> Result<&'a Arc<Executor>, CmdError> {
        self.shard.or(self.router.map(Router::primary)).ok_or(LOADING)
    }

    /// The connection that sent the command.
    pub fn client(&self) -> ClientFacts {
        self.caller.map(|client| client.facts(self.db)).unwrap_or_else(|| {
            let user = self.users.member().name().to_owned();
            ClientFacts { id: 0, db: self.db, name: String::new(), user, addr: None }
        })
    }

    /// The state of the Raft group as this member sees it.
    pub async fn group(&self) -> GroupStatus {
        #[cfg(test)]
        if let Some(status) = &self.shown {
            return status.clone();
        }
        match self.executor() {
            Ok(executor) => executor.group().status().await,
            Err(_) => GroupStatus::loading(self.facts().member),
        }
    }

    /// The keyspace as this member knows it, for statistics. It may lack the keys. Reading it blocks nothing.
    pub fn keyspace(&self) -> View {
        match (self.shard, self.router) {
            (Some(shard), _) => shard.engine().known(View::clone),
            (None, Some(router)) => router.totals(),
            (None, None) => Keyspace::new(self.settings.databases(), [0, 0]).view(),
        }
    }

    /// Facts about the log and the checkpoint. All tenants share the log, so only `default` sees its load.
    pub fn storage(&self) -> StorageFacts {
        let Ok(executor) = self.executor() else {
            let loading = Some(LoadingFacts::of(self));
            return StorageFacts { loading, has_room: true, ..StorageFacts::default() };
        };
        let all = StorageFacts::of(executor.node(), &self.metrics);
        if self.controls_member() {
            return all;
        }
        let StorageFacts { last_checkpoint_s, checkpoint_writes, has_room, failed, .. } = all;
        StorageFacts { last_checkpoint_s, checkpoint_writes, has_room, failed, ..StorageFacts::default() }
    }

    /// Whether followers reply with `-MOVED` instead of forwarding to the leader, so that clients see a cluster.
    pub fn redirects(&self) -> bool {
        self.shared.redirects(self.caller)
    }
}

/// The calling connection, as a subcommand of CLIENT sees it.
pub struct ClientCx<'a> {
    /// What all sessions share.
    pub shared: &'a Shared,
    /// The part of the connection that others see.
    pub client: &'a Client,
    /// The state that its session owns.
    pub state: &'a mut State,
    /// The whole command.
    pub request: &'a Request,
    /// The reply.
    pub out: &'a mut ReplyBuf,
}

/// Runs a keyspace read that is not a keyspace command. `first` is the index of its first argument in `args`.
pub async fn read(
    cx: &ServerCx<'_>,
    run: ReadFn,
    args: &[&[u8]],
    first: usize,
    out: &mut ReplyBuf,
) -> Result<(), CmdError> {
    let executor = cx.executor()?;
    let db = cx.db;
    let mark = out.mark();
    let proto = out.proto();
    let reply = move |keyspace: &View, moment: &Moment, args: &[&[u8]], out: &mut ReplyBuf| {
        let meta = Meta { flags: flag::NO_TOUCH, ..Meta::BASE };
        let command = Command { meta, handler: Handler::Read(run), subcommands: &[] };
        keyspace.read_at(moment, moment.seed, db, &command, Args::new(args, first), out);
    };
    if executor.engine().uses_flash() {
        let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
        let look = move |keyspace: &View, moment: &Moment| {
            let mut out = ReplyBuf::new(proto);
            reply(keyspace, moment, &args.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut out);
            out.take()
        };
        let bytes = executor.inspect_off_thread(look).await?;
        out.raw(&bytes);
        return Ok(());
    }
    let mut look = |keyspace: &View, moment: &Moment| {
        out.truncate(mark);
        reply(keyspace, moment, args, out);
    };
    Ok(executor.inspect(&mut look).await?)
}
