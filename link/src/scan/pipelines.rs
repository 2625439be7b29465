//! Copies given keys: reads them from the masters in pipelines, and writes them with RESTORE or DEL.
//!
//! The source buffers the replies to a pipeline, and may evict keys for them. So a pipeline reads about a megabyte, or
//! a single key.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::keyspace::link::KeySummary;
use tokio::time::{Instant, sleep_until};

use super::{Cause, Copier, PIPELINE_KEYS, POLL_EVERY};
use crate::connection::Reply;
use crate::error::Result;
use crate::input::Sink;
use crate::key_reads::{Access, ExpiryCommand, KeyRead, SourceKey, ValueCommand, unreadable_key};
use crate::rdb::codes::value_type;
use crate::stream::BATCH_BYTES;

/// The bytes per second that the link spends on finding the changes of consumer groups.
const GROUP_BYTES_PER_SECOND: usize = 100 << 10;
/// A missing key that expires this soon is no difference, because the clocks may differ.
const SKEW_MS: u64 = 10_000;
/// The assumed size of a key if the source refuses MEMORY USAGE.
const UNKNOWN_KEY_BYTES: usize = BATCH_BYTES / 16;

/// The commands that the present turn has not committed yet.
#[derive(Default)]
pub(super) struct PendingWrites {
    commands: Vec<u8>,
    /// The database that these commands have selected.
    selected_db: Option<u16>,
}

impl PendingWrites {
    /// Adds a command on a key of this database.
    fn push(&mut self, db: u16, args: &[&[u8]]) {
        if self.selected_db.replace(db) != Some(db) {
            put_command(&mut self.commands, &[b"SELECT", db.to_string().as_bytes()]);
        }
        put_command(&mut self.commands, args);
    }
}

/// Where a key is read. Owners sort first, because their replies can redirect keys to other masters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    access: Access,
    /// The index of the master.
    master: usize,
}

/// A key that a pipeline has read.
struct ReadKey<'a> {
    db: u16,
    name: &'a [u8],
    cause: Cause,
    source: SourceKey,
}

impl ReadKey<'_> {
    /// Returns the RDB type, with which a payload of DUMP begins.
    fn rdb_type(&self) -> Option<u8> {
        self.source.value.bytes().first().copied()
    }

    fn is_stream(&self) -> bool {
        self.rdb_type().is_some_and(value_type::is_stream)
    }

    /// Like [`SourceKey::expiry_number`], but also `None` if the key did not exist yet when its value was read.
    fn expiry_if_present(&self) -> Option<i64> {
        self.source.expiry_number().filter(|_| self.source.value != Reply::Null)
    }
}

impl Copier<'_> {
    /// Copies keys of one database. The last writes stay pending until [`Copier::commit_writes`].
    pub(super) async fn copy(&mut self, db: u16, keys: &[Vec<u8>], cause: Cause) -> Result<()> {
        let changes_in_progress = if cause == Cause::Change { keys.len() } else { 0 };
        for chunk in keys.chunks(self.within_rate(PIPELINE_KEYS)) {
            self.wait_for_rate(changes_in_progress).await;
            // A scan of the copy reads no values.
            let sizes =
                if cause == Cause::ScanOfCopy { vec![0; chunk.len()] } else { self.sizes_of(db, chunk).await? };

            let mut done = 0;
            while done < chunk.len() {
                self.wait_for_rate(changes_in_progress).await;
                let count = pipeline_length(&sizes[done..]);
                let began = Instant::now();
                let bytes = self.copy_pipeline(db, &chunk[done..done + count], cause).await?;
                done += count;

                // The rate limit counts keys or kilobytes, whichever are more.
                let cost = count.max(bytes >> 10) as u64;
                self.next_read_at = began + Duration::from_secs(cost) / self.rate_limit().unwrap_or(u32::MAX);
                if cause == Cause::ConsumerGroups {
                    self.streams.next_copy_at += Duration::from_secs_f64(bytes as f64 / GROUP_BYTES_PER_SECOND as f64);
                }
            }
        }
        Ok(())
    }

    pub(super) async fn commit_writes(&mut self) -> Result<()> {
        let writes = take(&mut self.pending_writes);
        self.writer.send(&writes.commands).await
    }

    /// Waits until the rate limit allows another pipeline, or a request lifts it.
    async fn wait_for_rate(&mut self, changes_in_progress: usize) {
        while self.rate_limit().is_some() && Instant::now() < self.next_read_at {
            self.report_progress(changes_in_progress);
            tokio::select! {
                biased;
                Some(request) = self.requests.recv(), if self.request.is_none() => self.request = Some(request),
                () = sleep_until(self.next_read_at.min(Instant::now() + POLL_EVERY)) => {}
            }
        }
    }

    /// Groups the indexes of keys by the master that owns them.
    fn route_to_owners(&self, keys: &[Vec<u8>]) -> BTreeMap<Route, Vec<usize>> {
        let mut routes = BTreeMap::<_, Vec<_>>::new();
        for (nth, key) in keys.iter().enumerate() {
            let master = self.description.shards.iter().position(|shard| shard.owns(key)).unwrap_or(0);
            routes.entry(Route { access: Access::Owner, master }).or_default().push(nth);
        }
        routes
    }

    /// Asks the source for the estimated size of each key.
    async fn sizes_of(&mut self, db: u16, keys: &[Vec<u8>]) -> Result<Vec<usize>> {
        let mut sizes = vec![0; keys.len()];
        for (route, indexes) in self.route_to_owners(keys) {
            let mut pipeline = Vec::new();
            for nth in &indexes {
                put_command(&mut pipeline, &[b"MEMORY", b"USAGE", &keys[*nth]]);
            }
            let master = &mut self.masters[route.master];
            master.select(db).await?;
            master.send(&pipeline).await?;

            for nth in indexes {
                sizes[nth] = match master.reply().await? {
                    Reply::Null => 0,
                    reply => reply.text().parse().unwrap_or(UNKNOWN_KEY_BYTES),
                };
            }
        }
        Ok(sizes)
    }

    /// Copies keys with one pipeline to each master. Returns the size of the values that it has read.
    async fn copy_pipeline(&mut self, db: u16, keys: &[Vec<u8>], cause: Cause) -> Result<usize> {
        let reads_values = cause != Cause::ScanOfCopy;
        let value_command = if reads_values { ValueCommand::Dump } else { ValueCommand::Exists };
        let read = KeyRead { value: value_command, expiry: self.expiry_command };

        // `copies` has an item for each key, or none if the keys are written without a comparison.
        let compares = cause != Cause::Change && !self.link.is_loading;
        let copies = self.links.router.key_summaries(db, if compares { keys } else { &[] }, reads_values).await?;

        let mut routes = self.route_to_owners(keys);
        let mut value_bytes = 0;
        while let Some((route, indexes)) = routes.pop_first() {
            let mut pipeline = Vec::new();
            for nth in &indexes {
                read.put(&mut pipeline, &keys[*nth], route.access);
            }
            self.masters[route.master].select(db).await?;
            self.masters[route.master].send(&pipeline).await?;

            for nth in indexes {
                let name = &keys[nth];
                let source = read.receive(&mut self.masters[route.master], route.access).await?;
                if let (Reply::Error(error), _) | (_, Reply::Error(error)) = (&source.value, &source.expiry) {
                    let target = self.redirection(route, error).ok_or_else(|| unreadable_key(name, error))?;
                    routes.entry(target).or_default().push(nth);
                    continue;
                }

                value_bytes += source.value.bytes().len();
                self.update_copy(&ReadKey { db, name, cause, source }, copies.get(nth)).await?;
            }
        }
        Ok(value_bytes)
    }

    /// Returns the route to which an `ASK` error of an owner redirects a key. `None` for any other error.
    fn redirection(&self, from: Route, error: &str) -> Option<Route> {
        if from.access == Access::Asking || !error.starts_with("ASK ") {
            return None;
        }
        let master = self.masters.iter().position(|master| error.ends_with(&format!(" {}", master.address)))?;
        Some(Route { access: Access::Asking, master })
    }

    /// Makes the link's copy of a key equal to what was read. `compared_copy` is `None` if the key is written in any
    /// case.
    async fn update_copy(&mut self, key: &ReadKey<'_>, compared_copy: Option<&Option<KeySummary>>) -> Result<()> {
        if key.is_stream() {
            self.streams.keys.add(key.db, key.name);
        }

        let is_unsupported = matches!(key.rdb_type(), Some(value_type::MODULE | value_type::ARRAY));
        if is_unsupported && self.description.skips_unsupported {
            self.description.skipped_keys += u64::from(key.cause != Cause::Change);
            // The copy may have an earlier value of another type.
            self.pending_writes.push(key.db, &[b"DEL", key.name]);
        } else {
            if let Some(copy) = compared_copy
                && self.may_keep(key, copy.as_ref()).await
            {
                return Ok(());
            }
            self.write(key);
        }

        if self.pending_writes.commands.len() >= BATCH_BYTES {
            self.commit_writes().await?;
        }
        Ok(())
    }

    /// Compares a key with its copy, and counts a difference as a repair. Returns whether the copy needs no write.
    async fn may_keep(&mut self, key: &ReadKey<'_>, copy: Option<&KeySummary>) -> bool {
        let is_equal = key.source.equals(copy.cloned(), &self.links.primary).await;
        if !is_equal && !self.is_difference_expected(key, copy) {
            self.scan.repaired_keys += 1;
        }

        if key.expiry_if_present().is_none() {
            return false;
        }
        match key.cause {
            Cause::ScanOfCopy => true,
            Cause::ConsumerGroups => is_equal,
            // The digest of a stream omits the times and counts of deliveries, so a scan writes every stream.
            Cause::ScanOfSource | Cause::Change => is_equal && !key.is_stream(),
        }
    }

    /// Returns whether a key may differ from its copy although the link has missed no change. Such a key is written,
    /// but does not count as a repair. Otherwise a comparison of all keys might never end.
    fn is_difference_expected(&self, key: &ReadKey<'_>, copy: Option<&KeySummary>) -> bool {
        // The fields of a hash can expire between any two scans.
        if key.rdb_type().is_some_and(value_type::has_field_ttls) {
            return true;
        }
        let Some(copy) = copy else { return false };
        let may_have_lost_fields = copy.type_name == "hash" && self.inbox.received.lock().has_expiring_fields;

        let is_too_large_for_digest = key.source.read.value == ValueCommand::Dump && copy.digest.is_none();
        let soon_ms = self.links.primary.engine().now_ms() + SKEW_MS;
        let has_expired = key.expiry_if_present().is_none() && copy.last_expiry < soon_ms;
        may_have_lost_fields || is_too_large_for_digest || has_expired
    }

    /// Adds the command that gives the copy this value of a key, or deletes the key if the source lacks it.
    fn write(&mut self, key: &ReadKey<'_>) {
        let Some(expiry) = key.expiry_if_present() else {
            return self.pending_writes.push(key.db, &[b"DEL", key.name]);
        };

        // For RESTORE, 0 means no expiry.
        let expire_at = match (u64::try_from(expiry), self.expiry_command) {
            (Err(_), _) => 0,
            (Ok(time_ms), ExpiryCommand::Absolute) => time_ms,
            (Ok(ttl_ms), ExpiryCommand::Relative) => self.links.primary.engine().now_ms() + ttl_ms,
        };
        let expire_at = expire_at.to_string();
        let payload = key.source.value.bytes();
        self.pending_writes.push(key.db, &[b"RESTORE", key.name, expire_at.as_bytes(), payload, b"REPLACE", b"ABSTTL"]);
    }
}

/// Returns how many of the first keys with these sizes form one pipeline. It has at least one.
fn pipeline_length(sizes: &[usize]) -> usize {
    let mut bytes_left = BATCH_BYTES;
    for (fitting, size) in sizes.iter().enumerate() {
        if *size > bytes_left {
            return fitting.max(1);
        }
        bytes_left -= size;
    }
    sizes.len()
}
