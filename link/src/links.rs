//! What operators do with the link of a group. Only [`Links::import`] works on a follower.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use quorate_keyspace::sites::Sites;
use quorate_keyspace::{Link, LinkPosition, LinkStep, level};
use quorate_raft::GroupId;
use quorate_raft::services::CREDENTIALS;
use quorate_shard::shard::engine::LevelError;
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::{Router, Tenant};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::address::{Credentials, host_of};
use crate::connection::greet;
use crate::credentials::CredentialStore;
use crate::error::{Error, Result};
use crate::notifications::check_scan;
use crate::peer::{Contact, SenderStatus, Traffic};
use crate::source::{REFUSES, check_replication, discover};
use crate::spool::Counters;
use crate::state::{Description, Writer};

/// Where a link copies from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Origin {
    /// `HOST:PORT` of some of its nodes.
    pub sources: Vec<String>,
    /// How to log in.
    pub credentials: Credentials,
    /// Discard the group's keys once the copy is complete.
    pub replace: bool,
    /// Leave out values of modules and arrays.
    pub skip_unsupported: bool,
    /// Copy with SCAN and DUMP instead of PSYNC, and read at most this many keys and kilobytes per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scan_rate: Option<u32>,
}

/// How a link continues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Resume {
    /// Omit the command that has failed.
    pub skip: bool,
    /// Other addresses and credentials.
    pub origin: Option<Origin>,
}

/// The state of a link, for operators.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LinkView {
    /// `importing`, `connecting`, `loading`, `rescanning`, `following` or `stopped`.
    pub state: String,
    /// The nodes that it replicates, or else those that the operator has given.
    pub sources: Vec<String>,
    /// Why it has stopped, or cannot connect.
    pub error: Option<String>,
    /// Whether the group has a complete copy, perhaps an old one.
    pub has_copy: bool,
    /// The keys that were loaded, and that clients do not see yet.
    pub loaded_keys: u64,
    /// The keys that the last load has left out.
    pub skipped_keys: u64,
    /// The replication offset that was applied, for each shard.
    pub offsets: Vec<u64>,
    /// Bytes that were received and not applied.
    pub lag_bytes: u64,
    /// Milliseconds since the link has applied something. An idle Redis sends a PING every 10 s.
    pub age_ms: u64,
    /// Advice about the source's settings.
    pub warnings: Vec<String>,
    /// Only for a link that scans.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scan: Option<ScanView>,
}

/// The progress of a link that scans.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ScanView {
    /// Whether a scan runs.
    pub is_scanning: bool,
    /// The keys of the source that the present or last scan has read.
    pub scanned_keys: u64,
    /// The changed keys that wait for their copy.
    pub pending_keys: u64,
}

impl LinkView {
    /// Whether the source does not let the link replicate it. The link keeps trying.
    pub fn is_refused(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.contains(REFUSES))
    }
}

/// A step of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ImportStep {
    /// Begins an import into empty databases.
    Begin,
    /// Begins one that replaces the databases for which it has keys.
    Replace,
    /// The start of commands that exceed a request.
    Partial,
    /// Whole commands, or their end.
    Commands,
    /// Makes the data visible.
    Commit,
    /// Ends the import, and discards its data unless that was committed.
    End,
    /// Begins an import that replaces all databases.
    #[serde(rename = "replace-all")]
    ReplaceAll,
}

/// See [`Links::catch_up_scan`].
pub(crate) type ScanRequest = (bool, oneshot::Sender<Option<u64>>);

/// What the leader knows of its connections to the source.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) spools: Vec<Arc<Counters>>,
    pub(crate) error: Option<String>,
    pub(crate) scan: Option<ScanView>,
    pub(crate) scan_requests: Option<mpsc::Sender<ScanRequest>>,
}

/// See the module's documentation.
pub struct Links {
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) router: Router,
    /// The primary shard.
    pub(crate) executor: Arc<Executor>,
    pub(crate) credentials: Arc<CredentialStore>,
    pub(crate) progress: Mutex<Progress>,
    /// By shard and peer, if the tenant is a site.
    pub(crate) senders: Mutex<BTreeMap<(GroupId, u16), SenderStatus>>,
    /// By peer.
    pub(crate) traffic: Mutex<BTreeMap<u16, Traffic>>,
    /// By peer. The leader of the primary shard keeps in contact with all, and another member with those that lag.
    pub(crate) contacts: Mutex<BTreeMap<u16, Contact>>,
    /// Held while the first site records its keys, so that `create` sees a failure itself. Take it before `changing`.
    pub(crate) recording: tokio::sync::Mutex<()>,
    /// Held while an operator changes the link or the site, or this member its credentials.
    pub(crate) changing: tokio::sync::Mutex<()>,
}

impl Links {
    /// Also starts to answer other members. [`crate::follow::run`] and [`crate::sender::run`] do the rest. `executor`
    /// is the primary shard of the tenant, which must be open.
    pub fn new(tenant: Arc<Tenant>, executor: Arc<Executor>) -> Arc<Self> {
        let credentials = CredentialStore::open(tenant.settings.dir().join("link-credentials"));
        executor.node().serve(executor.group().service(CREDENTIALS), credentials.clone());
        let router = tenant.router().expect("the primary shard is open").clone();
        Arc::new(Self {
            tenant,
            router,
            executor,
            credentials,
            progress: Mutex::default(),
            senders: Mutex::default(),
            traffic: Mutex::default(),
            contacts: Mutex::default(),
            recording: Default::default(),
            changing: Default::default(),
        })
    }

    /// The tenant that this belongs to.
    pub fn tenant(&self) -> &Arc<Tenant> {
        &self.tenant
    }

    /// The link as this member has applied it. A load that has met a moving key does not count as stopped.
    pub(crate) fn link(&self) -> Option<Link> {
        let mut link = self.executor.engine().known(|view| view.link().cloned())?;
        if !link.error.is_empty() && Description::of(&link).is_move(&link.error) {
            link.error.clear();
        }
        Some(link)
    }

    /// The link that follows a source, with all committed changes.
    pub(crate) async fn following(&self) -> Result<Link> {
        self.executor.latest_revision().await?;
        self.link().filter(|link| link.follows).ok_or_else(|| Error::Fatal("the tenant follows no source".into()))
    }

    pub(crate) async fn credentials_of(&self, link: &Link) -> Result<Credentials> {
        let lost = "no member has the credentials of the source: run 'quorate follow resume' with its URL";
        let description = Description::of(link);
        match description.has_credentials {
            true => Ok(self.credentials.fetch(link.id, &self.executor, lost).await?.for_sources(&description.sources)),
            false => Ok(Credentials::default()),
        }
    }

    /// The sites as this member has applied them.
    pub(crate) fn sites(&self) -> Option<Sites> {
        self.executor.engine().known(|view| view.sites().cloned())
    }

    /// The id of the site's credentials, if it has any.
    pub(crate) fn site_credentials_id(&self) -> Option<u64> {
        self.executor.engine().known(|view| view.sites().map(Sites::credentials)).filter(|id| *id != 0)
    }

    /// How this site logs in at its peers. The caller must not hold [`Links::changing`].
    pub(crate) async fn site_credentials(&self) -> Result<Credentials> {
        if let Some(held) =
            self.site_credentials_id().map_or(Some(Credentials::default()), |id| self.credentials.get(id))
        {
            return Ok(held);
        }
        // Fetching must not replace credentials that an operator is about to commit.
        let _changing = self.changing.lock().await;
        let lost = "no member has the credentials for the other sites: run 'quorate site set' with this site's URLs";
        match self.site_credentials_id() {
            Some(id) => self.credentials.fetch(id, &self.executor, lost).await,
            None => Ok(Credentials::default()),
        }
    }

    /// Waits until a link that scans has all changes so far. If it then `compares` all keys, returns how many it has
    /// repaired.
    pub(crate) async fn catch_up_scan(&self, compares: bool) -> Result<u64> {
        let lost = || Error::Temporary("the link has no connection to its source: see 'quorate follow status'".into());
        let (requests, (answer, answered)) = (self.progress.lock().scan_requests.clone(), oneshot::channel());
        requests.ok_or_else(lost)?.send((compares, answer)).await.map_err(|_| lost())?;
        answered
            .await
            .map_err(|_| lost())?
            .ok_or_else(|| Error::Fatal("the source still has writers: stop them".into()))
    }

    /// Waits until the link has applied these histories up to these offsets, which the source has reached.
    pub(crate) async fn reach(&self, positions: &[(String, u64)], limit: Duration) -> Result<()> {
        let has_reached = |link: Link| {
            let reached = Description::of(&link).shards.into_iter().zip(&link.positions).zip(positions);
            let reached =
                reached.filter(|((shard, at), (history, offset))| shard.history == *history && at.offset >= *offset);
            !link.is_loading && link.positions.len() == positions.len() && reached.count() == positions.len()
        };
        let reached = self.executor.engine().progress().until(|| self.link().is_some_and(has_reached));
        let late = || format!("the link has not caught up with the source within {} s", limit.as_secs());
        if self.link().is_some_and(|link| Description::of(&link).scan_rate.is_some()) {
            return timeout(limit, self.catch_up_scan(false)).await.map_err(|_| Error::Temporary(late()))?.map(drop);
        }
        timeout(limit, reached).await.map_err(|_| Error::Temporary(late()))
    }

    pub(crate) fn check_level(&self, needed: level::Level) -> Result<()> {
        if self.executor.engine().level() >= needed { Ok(()) } else { Err(self.level_error("this")) }
    }

    /// The error for a feature that the level of some shard does not allow.
    pub(crate) fn level_error(&self, feature: &str) -> Error {
        match self.router.level_error() {
            LevelError::Loading => Error::Temporary("this member is still loading its data".into()),
            LevelError::TooOld => {
                Error::Fatal(format!("not all members run a version that supports {feature}: upgrade them"))
            }
        }
    }

    /// Checks that a source accepts a replica, and stores its credentials for a new link. Returns the link's id, and
    /// advice.
    async fn adopt(&self, origin: Origin, description: &mut Description) -> Result<(u64, Vec<String>)> {
        if origin.sources.is_empty() || !origin.sources.iter().all(|address| host_of(address).is_some()) {
            return Err(Error::Fatal("each source must be HOST:PORT".into()));
        }
        let Origin { sources, credentials, skip_unsupported, scan_rate, .. } = origin;
        if scan_rate == Some(0) {
            return Err(Error::Fatal("the rate of a scan must be above 0".into()));
        }
        description.scan_rate = scan_rate.or(description.scan_rate);
        let given = Description { sources: sources.clone(), ..Description::default() };
        let credentials = credentials.for_sources(&sources);
        let topology = discover(&given, &credentials).await?;
        let node = &topology.shards[0].nodes[0];
        let (_, info) = greet(node, &credentials).await?;
        let (number, mut warnings) = (|name: &str| info.get(name).parse::<f64>().unwrap_or(0.0), Vec::new());
        if description.scan_rate.is_some() {
            self.check_level(level::ROUTED_LINKS)?;
            for shard in &topology.shards {
                check_scan(shard, &credentials, self.tenant.env.random()).await?;
            }
        } else if info.is_quorate() && info.get("change_log_id").is_empty() {
            return Err(Error::Fatal(format!("the change log of {node} is off: run CONFIG SET change-log yes there")));
        } else if info.is_quorate()
            && info.get("change_log_id").starts_with(&self.tenant.facts().group.replace('-', "")[..24])
        {
            return Err(Error::Fatal("a tenant cannot follow itself".into()));
        } else if !info.is_quorate()
            && number("repl_backlog_size") < (60e3 * number("instantaneous_input_kbps")).max(16e6)
        {
            warnings.push(format!(
                "repl-backlog-size of {node} is only {} bytes, so a failover may need a new full copy: raise it to a minute of writes",
                number("repl_backlog_size")
            ));
        }
        let mut checks = Vec::new();
        topology
            .shards
            .iter()
            .filter(|_| description.scan_rate.is_none())
            .for_each(|shard| checks.push(check_replication(&shard.nodes[0], &credentials)));
        try_join_all(checks).await?;
        warnings.extend(topology.blindness);
        description.sources = sources;
        description.skips_unsupported |= skip_unsupported;
        description.has_credentials = credentials != Credentials::default();
        let id = crate::state::link_id(self.tenant.env.random());
        if description.has_credentials {
            self.credentials.set(Some((id, credentials))).await?;
        }
        Ok((id, warnings))
    }

    /// Starts to follow a source.
    ///
    /// # Errors
    /// If the source does not answer or refuses a replica, or the group has a link or keys.
    pub async fn start(&self, origin: Origin) -> Result<LinkView> {
        self.check_level(level::LINKS)?;
        let _changing = self.changing.lock().await;
        if self.link().is_some_and(|link| link.follows || link.is_loading) {
            return Err(has_link());
        }
        if self.sites().is_some() {
            return Err(Error::Fatal("a site cannot follow a source: run 'quorate site leave' first".into()));
        }
        let (replaces, mut description) = (origin.replace, Description::default());
        let (id, warnings) = self.adopt(origin, &mut description).await?;
        let link = Link {
            id,
            follows: true,
            replaces,
            is_loading: true,
            description: description.encode(),
            ..Link::default()
        };
        let created = Writer::of(&self.router, &link).step(&LinkStep::Set(link.clone())).await;
        if matches!(created, Err(Error::Fatal(_))) && description.has_credentials {
            self.credentials.set(None).await?;
        }
        created?;
        tracing::info!(sources = ?description.sources, "the tenant now follows a source");
        let mut view = self.view().unwrap_or_default();
        view.warnings.extend(warnings);
        Ok(view)
    }

    /// Lets a link that has stopped go on, or gives a link another origin.
    ///
    /// # Errors
    /// If there is nothing to resume or to skip.
    pub async fn resume(&self, resume: Resume) -> Result<LinkView> {
        let _changing = self.changing.lock().await;
        let link = self.following().await?;
        let is_at_command =
            ![0, Link::BETWEEN_COMMANDS].contains(&link.failed_shard) && Description::of(&link).scan_rate.is_none();
        if resume.skip && (!is_at_command || link.is_loading || link.error.is_empty()) {
            return Err(Error::Fatal("the link has not stopped at a command that it could skip".into()));
        }
        let (mut description, mut credentials_id) = (Description::of(&link), link.id);
        if let Some(origin) = resume.origin {
            credentials_id = self.adopt(origin, &mut description).await?.0;
        }
        let mut reloads = false;
        // The units of a link that still runs may come first.
        loop {
            let link = self.following().await?;
            description.shards = Description::of(&link).shards;
            if link.is_loading && !link.error.is_empty() || reloads {
                // Accept any history.
                description.shards.clear();
            }
            let next = Link {
                id: credentials_id,
                error: String::new(),
                skips: resume.skip,
                is_loading: link.is_loading || reloads,
                description: description.encode(),
                ..link.clone()
            };
            match Writer::of(&self.router, &link).attempt(&LinkStep::Set(next)).await {
                Ok(0..) => return Ok(self.view().unwrap_or_default()),
                Ok(_) => {}
                // A shard refuses if it may have stopped at another command than the others.
                Err(Error::Fatal(_)) if !reloads && !link.error.is_empty() => reloads = true,
                Err(error) => return Err(error),
            }
        }
    }

    /// Removes the link. The group keeps its last complete copy, and accepts writes. Returns the link's last state.
    ///
    /// # Errors
    /// If there is no link.
    pub async fn cancel(&self) -> Result<LinkView> {
        let (link, view) = self.link().zip(self.view()).ok_or_else(|| Error::Fatal("the tenant has no link".into()))?;
        Writer::of(&self.router, &link).attempt(&LinkStep::End).await?;
        tracing::info!(sources = ?view.sources, "removed the link");
        Ok(view)
    }

    /// Takes a step of the import with this id. The first has version 0. Repeating the last step has no effect.
    ///
    /// # Errors
    /// If the step has failed. After [`Error::Temporary`], repeat it.
    pub async fn import(&self, id: u64, version: u64, step: ImportStep, bytes: &[u8]) -> Result<()> {
        self.check_level(level::LINKS)?;
        let (replaces, positions) = (step == ImportStep::Replace, vec![LinkPosition::default()]);
        let unit = match step {
            ImportStep::Begin | ImportStep::Replace => {
                LinkStep::Set(Link { id, replaces, is_loading: true, positions, ..Link::default() })
            }
            ImportStep::ReplaceAll => {
                if self.router.groups().iter().any(|group| group.engine().level() < level::STREAMED_RESTORES) {
                    return Err(self.level_error("this"));
                }
                let description = Link::REPLACES_ALL.to_vec();
                LinkStep::Set(Link { id, replaces: true, is_loading: true, positions, description, ..Link::default() })
            }
            ImportStep::Partial | ImportStep::Commands => {
                LinkStep::Commands { shard: 0, is_partial: step == ImportStep::Partial, bytes }
            }
            ImportStep::Commit => LinkStep::Commit(Link { id, has_loaded: true, ..Link::default() }),
            ImportStep::End => LinkStep::End,
        };
        match (Writer { router: &self.router, id, version, shard: 0 }).attempt(&unit).await?.unsigned_abs() {
            now if step == ImportStep::End || now.checked_sub(1) == Some(version) => Ok(()),
            0 if version == 0 => Err(has_link()),
            _ => Err(Error::Fatal("the import was cancelled, or was idle for a minute".into())),
        }
    }

    /// A warning for the status of a member, if clients cannot write because of the link or the site.
    pub fn warning(&self) -> Option<String> {
        if self.sites().is_some_and(|sites| sites.is_removed() || sites.is_paused()) {
            return Some(
                "the tenant rejects writes, because its site is leaving or was removed: see 'quorate site status'"
                    .into(),
            );
        }
        let stopped =
            if self.link().filter(|link| link.follows)?.error.is_empty() { "" } else { ", and its link has stopped" };
        Some(format!(
            "the tenant rejects writes, because it follows another server{stopped}: see 'quorate follow status'"
        ))
    }

    /// The link's state, if there is one.
    pub fn view(&self) -> Option<LinkView> {
        let link = self.link().filter(|link| link.follows || link.is_loading)?;
        let (description, progress) = (Description::of(&link), self.progress.lock());
        let state = match () {
            () if !link.error.is_empty() => "stopped",
            () if !link.follows => "importing",
            () if progress.spools.is_empty() && progress.scan.is_none() => "connecting",
            () if link.is_loading => "loading",
            () if progress.scan.is_some_and(|scan| scan.is_scanning) => "rescanning",
            () => "following",
        };
        let nodes: Vec<_> = description.shards.iter().filter_map(|shard| shard.nodes.first().cloned()).collect();
        let scan = description.scan_rate.map(|_| progress.scan.unwrap_or_default());
        let inconsistent = "the link copies key by key, so the tenant has no consistent view of its source until 'quorate follow promote'";
        Some(LinkView {
            state: state.to_owned(),
            sources: if nodes.is_empty() { description.sources } else { nodes },
            error: Some(link.error).filter(|error| !error.is_empty()).or_else(|| progress.error.clone()),
            has_copy: link.has_loaded,
            loaded_keys: self.router.totals().staged_keys(),
            skipped_keys: description.skipped_keys,
            offsets: link.positions.iter().filter(|_| !link.is_loading && scan.is_none()).map(|at| at.offset).collect(),
            lag_bytes: progress.spools.iter().map(|spool| spool.waiting.load(Relaxed)).sum(),
            age_ms: self.executor.engine().now_ms().saturating_sub(link.changed_ms),
            warnings: Vec::from_iter(scan.map(|_| inconsistent.to_owned())),
            scan,
        })
    }
}

fn has_link() -> Error {
    Error::Fatal("the tenant already imports or follows: wait, or run 'quorate follow cancel'".into())
}
