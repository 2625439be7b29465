//! Makes a tenant the first site.
//!
//! Such a tenant may have keys already. Each needs a shadow before another site can join, so the site first *records*
//! them, a step at a time. The request begins that, and the leader's [sender](crate::sender) task completes it.

use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_keyspace::View;
use quorate_keyspace::sites::{Reply, Step};
use quorate_shard::shard::executor::{Executor, Unit};
use tokio::time::Instant;

use super::requests::{Created, NewSite, Token};
use super::{Readiness, decode_step_reply, holds_for_all_buckets, no_site, refused};
use crate::error::{Error, Result};
use crate::links::Links;

/// How long `create` records keys before it returns. The leader continues with the rest.
const RECORD_FOR: Duration = Duration::from_secs(2);

impl Links {
    /// Makes the tenant the first site. It may still be recording its keys when this returns. Repeating the request
    /// returns the same token, and waits for more keys.
    ///
    /// # Errors
    /// If the tenant is another site, or has a link or an oversized element.
    pub async fn create_site(&self, new: NewSite) -> Result<Created> {
        let _recording = self.recording_lock.lock().await;
        let changing = self.change_lock.lock().await;
        if !new.via.is_empty() {
            return refused("the first site needs no 'via': to join other sites, run 'quorate site join'");
        }

        let mut warnings = Vec::new();
        let token = match self.check_ready_for(&new).await? {
            Readiness::AlreadyDone(sites) => Token(String::from_utf8_lossy(sites.token()).into_owned()),
            Readiness::Ready => {
                if let Some(warning) = self.check_room().await? {
                    tracing::warn!("{warning}");
                    warnings.push(warning);
                }
                self.begin_first_site(&new).await?
            }
        };
        drop(changing);

        // After a temporary error, the leader's task continues.
        if let Err(error @ Error::Fatal(_)) = self.record_keys(RECORD_FOR).await {
            return Err(error);
        }

        let mut site = self.site().await.ok_or_else(no_site)?;
        if site.state != "recording" {
            warnings.extend(self.address_warnings().await);
        }
        site.warnings = warnings;
        Ok(Created { token, site })
    }

    /// Commits a list with only this site. Returns the token.
    async fn begin_first_site(&self, new: &NewSite) -> Result<Token> {
        let site = self.new_entry(new);
        let env = &self.tenant.env;
        let token = new.token.clone().unwrap_or_else(|| Token(format!("{:016x}{:016x}", env.random(), env.random())));

        let token_bytes = token.0.as_bytes();
        let begin = |credentials| Step::Begin { token: token_bytes, own: site.id, credentials, list: vec![site] };
        self.step_with_credentials(&new.credentials, begin).await?;
        tracing::info!(site = %new.name, "the tenant is now the first site");
        Ok(token)
    }

    /// Records keys in all shards for about this time, and for one step at least. Returns whether all keys have a
    /// shadow now. The caller holds [`Links::recording_lock`].
    pub(crate) async fn record_keys(&self, time: Duration) -> Result<bool> {
        let deadline = Instant::now() + time;
        let shards = self.latest_shards().await?;
        let recordings = Vec::from_iter(shards.iter().map(|shard| record_shard(shard, deadline)));
        let outcome = try_join_all(recordings).await;

        // A shard has a key that a site cannot hold. No shard of several may end the site alone, so that happens here.
        // Nobody can have joined yet.
        let is_refused = matches!(outcome, Err(Error::Fatal(_)));
        if is_refused && self.is_only_site() {
            self.site_step(Step::Leave).await?;
        }
        outcome?;

        let has_recorded_all = |view: &View| view.sites().is_some() && !view.site_counts().is_recording;
        Ok(holds_for_all_buckets(&shards, has_recorded_all))
    }
}

/// Records keys of one shard until none is left or the deadline has passed, and waits until this member has applied
/// that.
async fn record_shard(shard: &Executor, deadline: Instant) -> Result<()> {
    let mut wants_step = shard.engine().known(|view| view.site_counts().is_recording);
    while wants_step {
        let reply = shard.commit(Unit::of_member(Step::Record.encode())).await;
        let reply = reply.map_err(|error| Error::Temporary(error.to_string()))?;
        let is_done = decode_step_reply(&reply.concat())? == Reply::Done;
        wants_step = !is_done && Instant::now() < deadline;
    }

    shard.until_applied(shard.acknowledged()).await;
    Ok(())
}
