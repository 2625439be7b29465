//! Runs queries of search indexes, reads their cursors, and deletes the documents for FT.DROPINDEX DD.
//!
//! The router asks all shards and merges their answers. The session checks the request and writes the reply.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::hub::Take;
use quorate_common::offload::LONG_STEPS;
use quorate_keyspace::args::is;
use quorate_keyspace::entry::{UnitHead, UnitKind, encode_admitted_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::Proto;
use quorate_keyspace::spec::Group;
use quorate_search::{CursorOptions, KEYS_PER_BATCH, KeyBatch, Request, Rows};
use quorate_shard::shard::executor::{CommitPolicy, Executor, Refusal, Unit};
use quorate_shard::tenant::SearchResult;

use super::Session;
use crate::cursors::{Cursor, Owner};
use crate::dispatch::{Call, Class, Permit, slices};

/// The number of bytes of a result that take one step to write and to free.
const STEP_BYTES: usize = 16;
/// For how long FT.INFO waits for a complete index.
const INFO_WAIT_MS: &[u8] = b"1000";

const OTHER_DATABASE: CmdError = CmdError::fixed("ERR Only database 0 has search indexes; run SELECT 0 first");
const BAD_CURSOR_ID: CmdError = CmdError::fixed("Bad cursor ID");
const BAD_COUNT: CmdError = CmdError::fixed("Bad value for COUNT");
const INTERRUPTED: CmdError = CmdError::fixed(
    "TRYAGAIN The connection is being closed, so the command has not finished. Reconnect, and repeat it",
);
/// No client gets this reply, because its transaction starts over.
const VIEW_LOST: CmdError = CmdError::fixed("TRYAGAIN A shard has given up the view of the transaction");
const REDEFINED: CmdError = CmdError::fixed(
    "ERR Some documents were deleted, but then the name came to stand for another index or schema. No index was dropped. Check \
     FT.INFO before you repeat the command",
);

/// The progress of FT.DROPINDEX DD. It lasts until the reply, because new routes or users make the session dispatch the
/// command again.
#[derive(Default)]
pub(super) struct Deletion {
    /// Identifies the index of the first batch. An alias that moves meanwhile must not lead to the documents of another
    /// one.
    definition_digest: Option<u64>,
    has_deleted: bool,
}

/// Whether a call is FT.DROPINDEX with DD, or its form that accepts a missing index.
#[inline]
pub(super) fn drops_documents(call: &Call<'_>) -> bool {
    if call.entry.meta.group != Group::Search || call.entry.class != Class::Write {
        return false;
    }

    let drops_index = matches!(call.entry.meta.name, "ft.dropindex" | "ft._dropindexifx");
    let options = &call.request[2..];
    drops_index && !options.is_empty() && options.iter().all(|option| is(option, "dd"))
}

fn parse_cursor_id(id: &[u8]) -> Result<u64, CmdError> {
    parse_int(id).and_then(|id| u64::try_from(id).ok()).ok_or(BAD_CURSOR_ID)
}

/// Parses the options of FT.CURSOR READ. `None`: the page has the size that FT.AGGREGATE has set.
fn parse_page_size(options: &[Bytes]) -> Result<Option<usize>, CmdError> {
    match options {
        [] => Ok(None),
        [word, count] if is(word, "count") => {
            let count = parse_int(count).and_then(|count| usize::try_from(count).ok()).ok_or(BAD_COUNT)?;
            Ok((count > 0).then_some(count))
        }
        _ => Err(CmdError::SYNTAX),
    }
}

/// Adds to an error of FT.DROPINDEX DD that the command has had an effect.
fn after_deletions(error: CmdError) -> CmdError {
    // The session recognizes these errors by their text, and dispatches the command again.
    if matches!(Refusal::of(&error), Refusal::Moved | Refusal::UsersChanged | Refusal::Paused) {
        return error;
    }

    // The errors of RediSearch begin with no code.
    let is_code = |word: &str| word.bytes().all(|byte| byte.is_ascii_uppercase());
    let coded = error.text().split_once(' ').filter(|(code, _)| is_code(code));
    let (code, reason) = coded.unwrap_or(("ERR", error.text()));
    CmdError::new(format!(
        "{code} Some documents were deleted, but the index still exists. Repeat the command. Its last step failed: {reason}"
    ))
}

impl Session {
    /// Runs FT.SEARCH, FT.AGGREGATE, FT.INFO or FT.TAGVALS.
    pub(super) async fn query(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        let request = self.parse_request(&slices(permit.request))?;
        let is_info = permit.entry.meta.name == "ft.info";
        let found = if is_info { self.index_info(request.clone()).await } else { self.search(request.clone()).await };
        let SearchResult { outcome, memory } = found?;
        self.prepare_to_handle(outcome.bytes()).await;

        if let Some(options) = request.cursor() {
            // The cursor has its own charge.
            drop(memory);
            return self.open_cursor(outcome.into_rows(), options, permit);
        }

        let limit = self.bound_reply(permit.entry);
        outcome.write(&mut self.out);
        self.end_bound(limit)
    }

    /// Runs FT.INFO. Libraries rely on its count of documents right after FT.CREATE, so it waits briefly for a complete
    /// index. After that, it reports the progress instead.
    async fn index_info(&mut self, request: Arc<Request>) -> Result<SearchResult, CmdError> {
        let waiting = self.parse_request(&[b"FT.INFO", request.index(), b"TIMEOUT", INFO_WAIT_MS])?;
        match self.search(waiting).await {
            Err(error) if error != request.unknown_index() => self.search(request).await,
            result => result,
        }
    }

    /// Every use of an index begins here, so none can come from another database.
    fn parse_request(&self, arguments: &[&[u8]]) -> Result<Arc<Request>, CmdError> {
        if self.state.db != 0 {
            return Err(OTHER_DATABASE);
        }

        let is_restricted = self.state.user.as_ref().is_some_and(|user| !user.is_unrestricted());
        let user = self.state.admission().user.filter(|_| is_restricted);
        Request::parse(arguments, user).map(Arc::new)
    }

    /// Asks all shards. The outcome includes every acknowledged write, and so the client's earlier ones.
    async fn search(&mut self, request: Arc<Request>) -> Result<SearchResult, CmdError> {
        let view = match &self.query_view {
            Some(of_transaction) => Some(of_transaction.view.clone().ok_or(VIEW_LOST)?),
            None => None,
        };
        let mode = self.read_mode();
        let notices = self.may_notify(Take::All);
        let client = &self.client;
        let router = self.shared.groups();
        let searching = async {
            tokio::select! {
                biased;
                () = client.killed() => Err(INTERRUPTED),
                found = router.search(request, mode, view.as_deref()) => Ok(found?),
            }
        };
        let found = self.socket.meanwhile(notices, searching).await;

        // The session must not dispatch this query again, but the whole transaction.
        let is_lost = found.as_ref().is_err_and(|error| Refusal::of(error) == Refusal::Moved);
        if let Some(of_transaction) = self.query_view.as_mut().filter(|_| is_lost) {
            of_transaction.view = None;
            return Err(VIEW_LOST);
        }
        found
    }

    /// Counts the work of writing or freeing this much of a result, and leaves the IO thread if that takes long.
    async fn prepare_to_handle(&mut self, bytes: usize) {
        let steps = (bytes / STEP_BYTES) as u64;
        if steps >= LONG_STEPS {
            self.offload().await;
        } else {
            self.shared.long_reads.workers().charge(steps);
        }
    }

    fn cursor_owner(&self, index: &[u8]) -> Owner {
        let user = self.state.user.as_ref().map(|user| (user.raw_name().clone(), user.stored().revision));
        Owner { user, index: index.to_vec() }
    }

    /// Replies to FT.AGGREGATE WITHCURSOR with the first page, and keeps the remaining rows.
    fn open_cursor(&mut self, rows: Rows, options: CursorOptions, permit: Permit<'_>) -> Result<(), CmdError> {
        let count = options.count;
        let owner = self.cursor_owner(&permit.request[1]);
        let cursor = Cursor { owner, options, rows, charge: self.shared.metrics.local.shared_charge() };
        if cursor.rows.len() > count {
            self.shared.cursors.admit(&cursor, &self.shared.metrics.local, self.shared.level())?;
        }

        let id = self.shared.cursors.new_id(self.shared.env.random());
        self.write_page(id, cursor, count, permit)
    }

    /// Runs FT.CURSOR READ.
    pub(super) async fn read_cursor(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        let args = &permit.request[permit.first_arg..];
        let id = parse_cursor_id(&args[1])?;
        let count = parse_page_size(&args[2..])?;

        let cursor = self.shared.cursors.take(id, &self.cursor_owner(&args[0]))?;
        let count = count.unwrap_or(cursor.options.count);

        // Rows differ in size, so one page may have most of the bytes.
        self.prepare_to_handle(cursor.rows.bytes()).await;
        self.write_page(id, cursor, count, permit)
    }

    /// Replies with the next rows, and with the id of the cursor, or 0 if no rows are left. An error closes the cursor.
    fn write_page(&mut self, id: u64, mut cursor: Cursor, count: usize, permit: Permit<'_>) -> Result<(), CmdError> {
        let limit = self.bound_reply(permit.entry);
        self.out.array(2);
        cursor.rows.write_page(count, &mut self.out);

        let is_finished = cursor.rows.is_empty();
        self.out.int(if is_finished { 0 } else { id.cast_signed() });
        self.end_bound(limit)?;

        if !is_finished {
            self.shared.cursors.keep(id, cursor);
        }
        Ok(())
    }

    /// Runs FT.CURSOR DEL.
    pub(super) async fn delete_cursor(&mut self, args: &[Bytes]) -> Result<(), CmdError> {
        let id = parse_cursor_id(&args[1])?;
        let cursor = self.shared.cursors.take(id, &self.cursor_owner(&args[0]))?;

        self.prepare_to_handle(cursor.rows.bytes()).await;
        self.out.ok();
        Ok(())
    }

    /// Deletes the documents of an index in batches, for FT.DROPINDEX DD. The caller then drops the definition.
    pub(super) async fn drop_documents(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        let request = self.parse_request(&[&permit.request[0], &permit.request[1], b"DD"])?;
        loop {
            match self.drop_batch(&request).await {
                // No shard has had more documents. Waiting for an empty batch could take forever while clients write.
                Ok(deleted) if deleted < KEYS_PER_BATCH => return Ok(()),
                // After progress, a later move of keys gets the whole `write-timeout` again.
                Ok(_) => drop(self.route.retries.end()),
                // The two forms of the command reply differently to a missing index, which the keyspace decides.
                Err(error) if error == request.unknown_index() => return Ok(()),
                Err(error) if self.deletion.has_deleted && error != REDEFINED => return Err(after_deletions(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes some documents of each shard, and returns their number.
    async fn drop_batch(&mut self, request: &Arc<Request>) -> Result<usize, CmdError> {
        let SearchResult { outcome, memory: _memory } = self.search(request.clone()).await?;
        let KeyBatch { keys, definition_digest, .. } = outcome.into_keys();
        if *self.deletion.definition_digest.get_or_insert(definition_digest) != definition_digest {
            return Err(REDEFINED);
        }

        // CLIENT PAUSE may have started meanwhile.
        if !self.unpaused(true).await {
            return Err(INTERRUPTED);
        }

        let router = self.shared.groups().clone();
        let colocation = router.colocation();
        let mut by_shard = BTreeMap::new();
        for key in &keys {
            let shard = router.of_slot(colocation.slot_of(key));
            let (_, command) = by_shard.entry(shard.group().id()).or_insert_with(|| (shard, vec![&b"UNLINK"[..]]));
            command.push(key);
        }

        for (shard, command) in by_shard.values() {
            self.commit_deletion(shard, command).await?;
            self.deletion.has_deleted = true;
        }
        Ok(keys.len())
    }

    /// Runs an UNLINK as part of the command that the client was permitted to run.
    async fn commit_deletion(&mut self, shard: &Executor, command: &[&[u8]]) -> Result<(), CmdError> {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let unit = Unit::of_member(encode_admitted_unit(head, &self.state.admission(), std::iter::once((0, command))));

        let notices = self.may_notify(Take::BeforeInvalidation);
        let written = self.socket.meanwhile(notices, shard.commit_with(unit, CommitPolicy::Resend)).await.into_result();

        // For example, a tenant that follows a source rejects the deletion.
        let refusal = CmdError::of_reply(&written?.replies.concat());
        refusal.map_or(Ok(()), Err)
    }
}
