//! Starts, resumes and cancels a link that follows a source.
//!
//! These requests check the source, and change the link's replicated state. The leader's task in [`crate::follow`]
//! reacts to that state, and copies the data.

use futures_util::future::try_join_all;
use quorate_keyspace::{Link, LinkStep, level};
use serde::{Deserialize, Serialize};

use super::view::LinkView;
use super::{Links, already_linked};
use crate::address::{Credentials, host_of};
use crate::bloom_settings;
use crate::connection::{GROUP_ID_CHARS, Info, Node, greet};
use crate::credentials::StoredCredentials;
use crate::description::{Description, SourceShard};
use crate::error::{Error, Result};
use crate::event_rules::EventRules;
use crate::lacking_commands::warn_of_lacking_commands;
use crate::notifications::check_scan;
use crate::refusal::check_replication;
use crate::source::discover;
use crate::state::link_id;
use crate::writer::{StepOutcome, Writer};

/// The backlog of a source should hold the writes of this time, and at least this many bytes. Otherwise a failover of
/// either side may need a new full copy.
const BACKLOG_SECONDS: f64 = 60.0;
const SMALLEST_BACKLOG_BYTES: f64 = 16e6;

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

/// The result of [`Links::adopt_origin`].
struct Adopted {
    /// The id that the link must get. Its credentials are stored under it.
    link_id: u64,
    /// Advice about the source's settings and commands.
    warnings: Vec<String>,
}

impl Links {
    /// Starts to follow a source.
    ///
    /// # Errors
    /// If the source does not answer or refuses a replica, or the group has a link or keys.
    pub async fn start(&self, origin: Origin) -> Result<LinkView> {
        self.check_level(level::LINKS)?;
        let _changing = self.change_lock.lock().await;
        if self.active_link().is_some() {
            return Err(already_linked());
        }
        if self.sites().is_some() {
            return Err(Error::Fatal("a site cannot follow a source: run 'quorate site leave' first".into()));
        }

        let replaces = origin.replace;
        let mut description = Description::default();
        let adopted = self.adopt_origin(origin, &mut description).await?;

        let link = Link {
            id: adopted.link_id,
            follows: true,
            replaces,
            is_loading: true,
            description: description.encode(),
            ..Link::default()
        };
        let created = Writer::of(&self.router, &link).step(&LinkStep::Set(link.clone())).await;
        // After any other error, the link may exist, and need its credentials.
        let is_rejected = matches!(created, Err(Error::Fatal(_)));
        if is_rejected && description.has_credentials {
            self.credentials.set(None).await?;
        }
        created?;
        tracing::info!(sources = ?description.sources, "the tenant now follows a source");

        Ok(self.view_with(adopted.warnings))
    }

    fn view_with(&self, warnings: Vec<String>) -> LinkView {
        let mut view = self.view().unwrap_or_default();
        view.warnings.extend(warnings);
        view
    }

    /// Lets a link that has stopped go on, or gives a link another origin.
    ///
    /// # Errors
    /// If there is nothing to resume or to skip.
    pub async fn resume(&self, resume: Resume) -> Result<LinkView> {
        let _changing = self.change_lock.lock().await;
        let link = self.following().await?;
        if resume.skip && !has_stopped_at_command(&link) {
            return Err(Error::Fatal("the link has not stopped at a command that it could skip".into()));
        }

        let mut description = Description::of(&link);
        let Adopted { link_id: id, warnings } = match resume.origin {
            Some(origin) => self.adopt_origin(origin, &mut description).await?,
            None => Adopted { link_id: link.id, warnings: Vec::new() },
        };

        let mut must_reload = false;
        loop {
            let link = self.following().await?;
            let has_stopped = !link.error.is_empty();

            // Without its former shards, the link accepts any history of the source.
            let accepts_any_history = must_reload || (link.is_loading && has_stopped);
            description.shards = if accepts_any_history { Vec::new() } else { Description::of(&link).shards };
            let resumed = Link {
                id,
                error: String::new(),
                skips: resume.skip,
                is_loading: link.is_loading || must_reload,
                description: description.encode(),
                ..link.clone()
            };

            match Writer::of(&self.router, &link).attempt(&LinkStep::Set(resumed)).await {
                Ok(StepOutcome::Applied { .. } | StepOutcome::NoLink) => return Ok(self.view_with(warnings)),
                // A unit of a link that still runs has come first.
                Ok(StepOutcome::Outdated { .. }) => {}
                // A shard refuses if it may have stopped at another command than the others.
                Err(Error::Fatal(_)) if has_stopped && !must_reload => must_reload = true,
                Err(error) => return Err(error),
            }
        }
    }

    /// Removes the link. The group keeps its last complete copy, and accepts writes. Returns the link's last state.
    ///
    /// # Errors
    /// If there is no link.
    pub async fn cancel(&self) -> Result<LinkView> {
        self.end(None).await
    }

    /// Like [`Links::cancel`]. The tenant gets these rules of event streams, or else those that the link has last read.
    pub(crate) async fn end(&self, latest_rules: Option<EventRules>) -> Result<LinkView> {
        let no_link = || Error::Fatal("the tenant has no link".into());
        let (link, mut view) = self.link().zip(self.view()).ok_or_else(no_link)?;
        if link.has_loaded {
            let rules = latest_rules.unwrap_or_else(|| Description::of(&link).event_rules);
            view.warnings.extend(rules.create(&self.router).await?);
        }

        Writer::of(&self.router, &link).attempt(&LinkStep::End).await?;
        tracing::info!(sources = ?view.sources, "removed the link");
        Ok(view)
    }

    /// Checks that the link can copy from an origin, writes that origin into the description, and stores its
    /// credentials.
    async fn adopt_origin(&self, origin: Origin, description: &mut Description) -> Result<Adopted> {
        let Origin { sources, credentials, skip_unsupported, scan_rate, .. } = origin;
        if sources.is_empty() || !sources.iter().all(|address| host_of(address).is_some()) {
            return Err(Error::Fatal("each source must be HOST:PORT".into()));
        }
        if scan_rate == Some(0) {
            return Err(Error::Fatal("the rate of a scan must be above 0".into()));
        }
        description.scan_rate = scan_rate.or(description.scan_rate);

        // The nodes of a former origin must not take part.
        let only_given = Description { sources: sources.clone(), ..Description::default() };
        let credentials = credentials.for_sources(&sources);
        let topology = discover(&only_given, &credentials).await?;
        let first_address = topology.shards[0].address();
        let Node { info, mut connection } = greet(first_address, &credentials).await?;

        let mut warnings = Vec::new();
        if description.scans() {
            self.check_scannable(&topology.shards, &credentials).await?;
        } else {
            if info.is_quorate() {
                self.check_change_log(first_address, &info)?;
            } else {
                warnings.extend(backlog_warning(first_address, &info));
            }
            check_replicable(&topology.shards, &credentials).await?;
            warnings.extend(bloom_settings::warning(&mut connection).await);

            for warning in warn_of_lacking_commands(&topology.shards, &credentials).await {
                tracing::warn!("{warning}");
                warnings.push(warning);
            }
        }
        warnings.extend(topology.visibility_warning);

        description.sources = sources;
        description.skips_unsupported |= skip_unsupported;
        description.has_credentials = credentials != Credentials::default();
        let id = link_id(self.tenant.env.random());
        if description.has_credentials {
            self.credentials.set(Some(StoredCredentials { id, credentials })).await?;
        }
        Ok(Adopted { link_id: id, warnings })
    }

    /// Fails unless a link can scan all these shards.
    async fn check_scannable(&self, shards: &[SourceShard], credentials: &Credentials) -> Result<()> {
        self.check_level(level::ROUTED_LINKS)?;
        for shard in shards {
            check_scan(shard, credentials, self.tenant.env.random()).await?;
        }
        Ok(())
    }

    /// Fails unless a source that is Quorate has a change log, and is another tenant than this one.
    fn check_change_log(&self, address: &str, info: &Info) -> Result<()> {
        let change_log_id = info.get("change_log_id");
        if change_log_id.is_empty() {
            return Err(Error::Fatal(format!(
                "the change log of {address} is off: run CONFIG SET change-log yes there"
            )));
        }

        let own_group = self.tenant.facts().group.replace('-', "");
        if change_log_id.starts_with(&own_group[..GROUP_ID_CHARS]) {
            return Err(Error::Fatal("a tenant cannot follow itself".into()));
        }
        Ok(())
    }
}

/// Fails unless all these shards accept a replica.
async fn check_replicable(shards: &[SourceShard], credentials: &Credentials) -> Result<()> {
    let mut checks = Vec::new();
    for shard in shards {
        checks.push(check_replication(shard.address(), credentials));
    }
    try_join_all(checks).await.map(drop)
}

/// Returns a warning if the replication backlog of a node is too small for its present writes.
fn backlog_warning(address: &str, info: &Info) -> Option<String> {
    let number = |name: &str| info.get(name).parse::<f64>().unwrap_or(0.0);
    let backlog_bytes = number("repl_backlog_size");
    let needed_bytes = (BACKLOG_SECONDS * 1000.0 * number("instantaneous_input_kbps")).max(SMALLEST_BACKLOG_BYTES);

    (backlog_bytes < needed_bytes).then(|| {
        format!(
            "repl-backlog-size of {address} is only {backlog_bytes} bytes, so a failover may need a new full copy: \
             raise it to a minute of writes"
        )
    })
}

/// Returns whether a link has stopped because one command of a replication stream has failed.
fn has_stopped_at_command(link: &Link) -> bool {
    let has_failed_command = ![0, Link::BETWEEN_COMMANDS].contains(&link.failed_shard);
    let applies_streams = !link.is_loading && !Description::of(link).scans();
    !link.error.is_empty() && has_failed_command && applies_streams
}
