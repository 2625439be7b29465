//! Applies the units of a [`Link`], and divides its commands among shards.
//!
//! In a tenant with several shards, each unit is a transaction on all of them. A [`Batch`] gives each shard only its
//! own commands.
//!
//! Below [`level::ROUTED_LINKS`], and for a command that arrives in pieces, all shards get the same commands, and each
//! runs those on its own keys. None runs if the keys of one span shards. Any other failure stops only its shard, so the
//! link then needs a new load.

mod batch;
mod call;
mod copies;
mod definitions;
mod queries;
mod routed;

use std::collections::BTreeSet;
use std::mem::{replace, swap, take};

pub use self::batch::{Batch, Cut, Division, Part, ROUTED_BYTES, prefix_len, transactions_len};
use self::definitions::DEFINITIONS;
pub use self::queries::{KeyPage, KeySummary, LinkState, Need, Query};
use crate::base::args::{Args, is};
use crate::base::buckets::bucket_of;
use crate::base::dialect::Dialect;
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::number::parse_int;
use crate::base::reply::ReplyBuf;
use crate::base::resp::{put_command, read_command};
use crate::base::settings::Setting;
use crate::commands::{self, Reach, load};
use crate::cx::read_replies::Blocking;
use crate::cx::{ReadCx, WriteCx};
use crate::item::{Head, Item, NEVER};
use crate::scripts::SERVER_COMMANDS;
use crate::spec::{Command, Handler, Sharding};
use crate::state::db::{Expiries, Slots};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::link::{Link, LinkPosition, LinkStep};
use crate::state::scripts::cache::{Kept, ScriptUse};
use crate::state::view::View;
use crate::trie::Keyed;

/// The keys of [`View::link_items`]: the start of a command or a transaction, and the commands on functions that wait
/// for the end of a load.
const PARTIAL: &[u8] = b"partial";
const FUNCTIONS: &[u8] = b"functions";
/// See [`LinkRoute::progress`](crate::LinkRoute::progress).
const PROGRESS: &[u8] = b"progress";
/// The other keys are the scripts of a load, which are cached at its commit: one of these prefixes, and a SHA-1.
const LOADED: &[u8] = b"loaded:";
const EVALUATED: &[u8] = b"evaluated:";

/// `CACHE source` keeps a script as EVAL does, but does not run it.
const CACHE: &[u8] = b"CACHE";

/// The flags of [`KeyspaceState::use_of_databases`].
const HAS_KEYS: u8 = 1;
const HAS_STAGED: u8 = 2;

const SPANS_SHARDS: CmdError =
    CmdError::fixed("ERR its keys are in several shards: move the data into one shard, and add others later");

/// Commands in the stream of a source that change no data here.
const IGNORED: [&str; 8] = ["ping", "replconf", "multi", "exec", "pfcount", "xcfgset", "xidmprecord", "debug"];

impl View {
    fn link_item(&self, name: &[u8]) -> Option<Vec<u8>> {
        Some(self.link_items.get(self.hasher.hash(name), name)?.as_str()?.whole().into_owned())
    }

    fn has_partial_command(&self) -> bool {
        self.link_items.get(self.hasher.hash(PARTIAL), PARTIAL).is_some()
    }

    fn staged_script(&self, sha1: &[u8]) -> Option<Vec<u8>> {
        [LOADED, EVALUATED].iter().find_map(|prefix| self.link_item(&[*prefix, &sha1.to_ascii_lowercase()].concat()))
    }

    fn owns(&self, key: &[u8]) -> bool {
        !self.layout.is_sharded() || self.layout.buckets & bucket_of(self.slot_of(key)) != 0
    }

    /// Whether the link has state in this shard that would not move with its buckets.
    pub(super) fn link_keeps_buckets(&self) -> bool {
        let is_torn = |link: &Link| link.follows && link.is_torn() && self.layout.is_sharded();
        self.link().is_some_and(|link| link.is_loading || is_torn(link) || self.has_partial_command())
    }
}

impl KeyspaceState {
    pub(super) fn run_link(
        &mut self,
        id: u64,
        version: u64,
        step: LinkStep<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        let current = self.link().filter(|link| link.id == id).cloned();
        let (present, is_set) = (current.as_ref().map_or(0, |link| link.version), matches!(step, LinkStep::Set(_)));
        // The link of an import stays after its load, so that its client can still learn the outcome.
        let is_free = self.link().is_none_or(|link| !link.follows && !link.is_loading);
        let (mut is_cut, mut next_version) = (false, version + 1);
        let next = match (step, current) {
            (LinkStep::End, Some(_)) => {
                self.discard_load();
                self.link = None;
                out.int(1);
                return Ok(());
            }
            (LinkStep::Set(link), None) if version == 0 && is_free => self.set_link(link),
            (LinkStep::Set(mut link), Some(before)) if before.version == version => {
                if self.level >= level::ROUTED_LINKS && self.layout.is_sharded() && before.is_torn() {
                    link.failed_shard = 0;
                }
                self.set_link(link)
            }
            (LinkStep::Set(_), Some(_)) => Ok(None),
            (_, Some(link)) if !link.error.is_empty() => Err(CmdError::new(format!("ERR {}", link.error))),
            (_, Some(link)) if link.version != version => Ok(None),
            // The link of a finished import stays, but must not write keys without their cells.
            _ if self.sites.is_some() => Ok(None),
            (LinkStep::Routed { shard, route, bytes }, Some(link)) if self.continues(&link, shard, &route) => {
                next_version -= u64::from(route.progress > 0);
                Ok(Some(self.run_routed(link, shard, &route, bytes)?))
            }
            (LinkStep::Commands { .. }, _) if self.link_item(PROGRESS).is_some() => {
                Err(CmdError::fixed("TRYAGAIN a part of these commands was applied"))
            }
            (LinkStep::Commands { shard, is_partial, bytes }, Some(link)) if shard < link.positions.len() => {
                let next;
                (next, is_cut) = self.run_stream(link, shard, is_partial, bytes)?;
                Ok(Some(next))
            }
            (LinkStep::Commit(next), Some(link)) if link.is_loading => self.commit(&link)?.map(|()| Some(next)),
            _ => Ok(None),
        };
        match next {
            Ok(Some(link)) => {
                match is_set || link.error.is_empty() {
                    true if is_cut => out.error("TRYAGAIN the commands have reached the limits of one unit"),
                    true => out.int(next_version.cast_signed()),
                    false => out.fail(&CmdError::new(format!("ERR {}", link.error))),
                }
                self.link = Some(Link { version: next_version, changed_ms: self.now_ms, ..link }.into());
            }
            Ok(None) => out.int(-present.cast_signed()),
            Err(error) => out.fail(&error),
        }
        self.serve_ready()
    }

    /// Why this shard would refuse a step that other shards may accept.
    pub(super) fn link_refusal(&self, id: u64, step: &LinkStep<'_>) -> Option<CmdError> {
        let current = self.link().filter(|link| link.id == id);
        let stopped =
            current.filter(|link| !link.error.is_empty()).map(|link| CmdError::new(format!("ERR {}", link.error)));
        match step {
            LinkStep::Set(link) => {
                let needs_load = self.level < level::ROUTED_LINKS || current.is_some_and(Link::is_torn);
                stopped
                    .filter(|_| needs_load && link.error.is_empty() && !link.is_loading)
                    .or_else(|| self.in_the_way(link))
            }
            LinkStep::Commands { is_partial: true, .. } | LinkStep::Routed { .. } => stopped,
            LinkStep::Commands { bytes, .. } => stopped.or_else(|| self.command_across_shards(bytes)),
            LinkStep::Commit(_) => stopped.or_else(|| self.overwritten(current.filter(|link| link.is_loading)?)),
            LinkStep::End => None,
        }
    }

    /// The error for the first command of a unit whose keys are in this shard and in another.
    fn command_across_shards(&self, bytes: &[u8]) -> Option<CmdError> {
        let mut joined = self.link_item(PARTIAL);
        if let Some(start) = &mut joined {
            start.extend_from_slice(bytes);
        }

        let (mut rest, mut args) = (joined.as_deref().unwrap_or(bytes), Vec::new());
        loop {
            rest = &rest[read_command(rest, &mut args).ok()?..];
            if !is_ignored(&args)
                && let Some((command, _)) = self.known_command(&args)
                && let Err(error) = self.own_part(command, &args)
            {
                return Some(CmdError::new(format!("ERR {}", failure(&args, &error))));
            }
        }
    }

    /// The error if a new link would discard keys although it may not, or write keys without their cells.
    fn in_the_way(&self, link: &Link) -> Option<CmdError> {
        if self.sites.is_some() {
            return Some(CmdError::fixed(
                "ERR a tenant with sites cannot import or follow; nothing was changed. Do that before `quorate site create`",
            ));
        }
        let error = CmdError::fixed("ERR the group is not empty: to discard its keys, pass --replace");
        (link.follows && !link.replaces && !link.has_loaded && self.keys() > 0).then_some(error)
    }

    fn set_link(&mut self, link: Link) -> Result<Option<Link>, CmdError> {
        self.in_the_way(&link).map_or(Ok(()), Err)?;
        self.discard_load();
        if link.is_loading {
            self.view.staged.resize_with(self.view.dbs.len(), Slots::default);
            self.staged_due.resize_with(self.view.dbs.len(), Expiries::default);
        }
        Ok(Some(link))
    }

    /// Empties the staged databases. They stay in the view, so that the next checkpoint removes their chunks.
    fn discard_load(&mut self) {
        self.revision += 1;
        for (slots, due) in self.view.staged.iter_mut().zip(&mut self.staged_due) {
            self.garbage.database(take(slots), take(due));
            slots.moved(self.view.revision);
        }
        [PARTIAL, FUNCTIONS, DEFINITIONS, PROGRESS].into_iter().for_each(|name| drop(self.take_aside(name)));
        self.discard_staged_scripts();
    }

    /// Whether the running command belongs to a load, whose scripts must not reach the cache yet.
    pub(super) fn stages_scripts(&self) -> bool {
        self.in_link && self.level >= level::STAGED_SCRIPTS && self.link().is_some_and(|link| link.is_loading)
    }

    fn stage_script(&mut self, prefix: &[u8], source: &[u8]) -> Result<(), CmdError> {
        let name = [prefix, self.account.loads.program(source)?.sha1().as_bytes()].concat();
        if self.link_items.get(self.hasher.hash(&name), &name).is_none() {
            self.put_aside(&name, source);
        }
        Ok(())
    }

    /// Each staged script with its SHA-1, and how long the cache keeps it.
    fn staged_scripts(&self) -> Vec<(Item, String, Kept)> {
        let mut found = Vec::new();
        for (_, item) in self.link_items.iter() {
            for (prefix, kept) in [(LOADED, Kept::UntilFlush), (EVALUATED, Kept::ForNow)] {
                if let Some(sha1) = item.key().strip_prefix(prefix) {
                    found.push((item.clone(), String::from_utf8_lossy(sha1).into_owned(), kept));
                }
            }
        }
        found
    }

    fn discard_staged_scripts(&mut self) {
        for (item, ..) in self.staged_scripts() {
            self.take_system_item(|view| &mut view.link_items, item.key());
        }
    }

    /// Runs a command of a load that may use the script cache. Its SCRIPT FLUSH removes only the scripts of the load.
    fn run_with_staged_scripts(&mut self, db: u16, args: &[&[u8]]) -> Result<(), CmdError> {
        match *args {
            [name, sub, source] if is(name, "script") && is(sub, "load") => self.stage_script(LOADED, source),
            [name, sub, ..] if is(name, "script") && is(sub, "flush") => {
                self.discard_staged_scripts();
                Ok(())
            }
            [name, source, ..] if is(name, "eval") => {
                self.stage_script(EVALUATED, source)?;
                self.run_foreign(db, args)
            }
            [name, sha1, ref rest @ ..] if is(name, "evalsha") => match self.staged_script(sha1) {
                Some(source) => self.run_foreign(db, &[&[&b"eval"[..], &source], rest].concat()),
                None => self.run_foreign(db, args),
            },
            _ => self.run_foreign(db, args),
        }
    }

    fn put_aside(&mut self, name: &[u8], bytes: &[u8]) {
        self.revision += 1;
        let View { link_items, hasher, revision, now_ms, .. } = &mut self.view;
        link_items.stamp(*revision);
        let append = |item: &mut Item| item.write(item.as_str().map_or(0, |old| old.len()), bytes, *revision, *now_ms);
        if link_items.edit(hasher.hash(name), name, append).is_none() {
            let item = Item::string(Head::new(name, *revision, NEVER, 0, *now_ms), name, bytes);
            link_items.insert(hasher.hash(name), name, item);
        }
    }

    fn take_aside(&mut self, name: &[u8]) -> Vec<u8> {
        let item = self.take_system_item(|view| &mut view.link_items, name);
        item.and_then(|item| Some(item.as_str()?.whole().into_owned())).unwrap_or_default()
    }

    /// Also returns whether a limit has ended the unit early.
    fn run_stream(
        &mut self,
        mut link: Link,
        shard: usize,
        is_partial: bool,
        bytes: &[u8],
    ) -> Result<(Link, bool), Corrupt> {
        if is_partial {
            self.put_aside(PARTIAL, bytes);
            return Ok((link, false));
        }
        let mut joined = self.take_aside(PARTIAL);
        let mut rest = match joined.is_empty() {
            true => bytes,
            false => {
                joined.extend_from_slice(bytes);
                &joined
            }
        };
        // Readers must see neither staged data nor a part of a transaction.
        let show = self.show.take();
        let staging =
            link.is_loading.then(|| (self.effects.suspend(), take(&mut self.waiters), take(&mut self.dirty_keys)));
        self.swap_staged(link.is_loading);
        let (start, mut args) = (self.effects.recorder.begin_atomic(), Vec::new());
        self.in_link = true;
        self.dialect = Some(link.dialect(shard).unwrap_or_default());
        // Each command has the limits of a unit. Together they may use them once more, so that a few bytes cannot stop
        // the group.
        let (limit, mut memory, mut work) = (self.settings.limit(Setting::WriteMemoryLimit) as u64, 0, 0);
        while !rest.is_empty() && link.error.is_empty() && memory < limit && work < self.script_work_limit() {
            self.open_account();
            // A trial rolls back its scripts itself.
            self.account.is_atomic = self.rollback.is_some();
            let Ok(size) = read_command(rest, &mut args) else {
                link.error = "the source has sent something else than a command".into();
                break;
            };
            if link.is_loading
                && self.level >= level::DIALECTS
                && let Some(dialect) = Dialect::announced_by(&args)
            {
                link.set_dialects([dialect]);
                self.dialect = Some(dialect);
            }
            let skips = link.failed_shard == shard as u64 + 1 && take(&mut link.skips);
            let position = &mut link.positions[shard];
            // The shards of a cluster have the same functions and search indexes.
            let is_shared = || args.first().is_some_and(|name| is(name, "function")) || self.changes_definitions(&args);
            let skips = skips || shard > 0 && is_shared();
            match if skips { Ok(()) } else { self.run_link_command(position, &args, link.is_loading) } {
                Ok(()) => (position.offset, rest) = (position.offset + size as u64, &rest[size..]),
                Err(error) => (link.error, link.failed_shard) = (failure(&args, &error), shard as u64 + 1),
            }
            (memory, work) = (memory + (limit - self.memory_left) + self.account.bytes, work + self.unit_work());
        }
        let is_cut = !rest.is_empty() && link.error.is_empty();
        if is_cut && (link.is_loading || self.layout.is_sharded()) {
            link.error = "a megabyte of commands exceeds write-memory-limit or script-work-limit".into();
        }
        link.failed_shard *= u64::from(!self.layout.is_sharded());
        self.in_link = false;
        self.dialect = None;
        self.effects.recorder.end_atomic(start);
        self.swap_staged(link.is_loading);
        if let Some((effects, waiters, dirty_keys)) = staging {
            self.effects.truncate(effects);
            self.waiters = waiters;
            self.dirty_keys = dirty_keys;
        }
        self.show = show;
        self.open_account();
        if link.error.is_empty() && link.is_loading {
            link.error = self.overwritten(&link).map(|error| error.reason().to_owned()).unwrap_or_default();
        }
        Ok((link, is_cut && !self.layout.is_sharded()))
    }

    fn swap_staged(&mut self, is_loading: bool) {
        if is_loading {
            swap(&mut self.view.dbs, &mut self.view.staged);
            swap(&mut self.due, &mut self.staged_due);
        }
    }

    fn run_link_command(&mut self, at: &mut LinkPosition, args: &[&[u8]], is_loading: bool) -> Result<(), CmdError> {
        let number = |text: &[u8]| parse_int(text).and_then(|n| u64::try_from(n).ok()).ok_or(CmdError::NOT_INTEGER);
        match *args {
            [name, db] if is(name, "select") => {
                at.db = u16::try_from(number(db)?).unwrap_or(u16::MAX);
                Ok(())
            }
            _ if is_ignored(args) => Ok(()),
            _ if at.db >= self.databases() => Err(CmdError::new(format!(
                "ERR it is in database {}, but the group has {} databases",
                at.db,
                self.databases()
            ))),
            [b"LOAD" | b"EXTEND", key, ..] if is_loading && !self.owns(key) => Ok(()),
            [b"LOAD", key, expiry, value] if is_loading => {
                load::load(&mut WriteCx::new(self, self.now_ms, at.db), key, number(expiry)?, value)
            }
            [b"EXTEND", key, piece] if is_loading => {
                load::extend(&mut WriteCx::new(self, self.now_ms, at.db), key, piece)
            }
            [CACHE, source] if self.stages_scripts() => self.stage_script(EVALUATED, source),
            [CACHE, source] if self.level >= level::ROUTED_LINKS => {
                self.keep_script(source);
                Ok(())
            }
            [name, ..] if is_loading && is(name, "function") => {
                let mut bytes = Vec::new();
                put_command(&mut bytes, args);
                self.put_aside(FUNCTIONS, &bytes);
                Ok(())
            }
            _ if is_loading && self.changes_definitions(args) => self.stage_definition(args),
            [name, ..] if is_loading && (is(name, "flushall") || is(name, "flushdb")) => {
                if at.db == 0 || is(name, "flushall") {
                    self.take_aside(DEFINITIONS);
                }
                self.run_foreign(at.db, args)
            }
            [name, ..] if is(name, "xadd") => self.run_foreign(at.db, &without_producer(args)),
            [name, ref rest @ ..] if is(name, "restore-asking") => {
                self.run_foreign(at.db, &[&[&b"restore"[..]], rest].concat())
            }
            _ if self.stages_scripts() => self.run_with_staged_scripts(at.db, args),
            _ => self.run_foreign(at.db, args),
        }
    }

    /// For each database, whether it has keys and whether the load has any for it. During a commit, this covers all
    /// shards.
    pub(super) fn use_of_databases(&self) -> Vec<u8> {
        let has_staged = |db: u16| self.staged.get(usize::from(db)).is_some_and(|staged| staged.len() > 0);
        let flags = |db: u16| u8::from(self.dbsize(db) > 0) * HAS_KEYS + u8::from(has_staged(db)) * HAS_STAGED;
        self.use_in_all_shards.clone().unwrap_or_else(|| (0..self.databases()).map(flags).collect())
    }

    /// This shard's part of a command: none if it has no arguments.
    fn own_part<'a>(&self, command: &Command<Handler>, args: &[&'a [u8]]) -> Result<Vec<&'a [u8]>, CmdError> {
        let keys = self.colocation.keys(command, args);
        let own = keys.iter().filter(|key| self.owns(key)).count();
        let width = match (self.colocation.reach(command, args), command.meta.sharding) {
            (Reach::Nothing, _) if !self.layout.is_home => return Ok(Vec::new()),
            (Reach::Unknown, _) => return Err(SPANS_SHARDS),
            _ if own == keys.len() => return Ok(args.to_vec()),
            _ if own == 0 => return Ok(Vec::new()),
            (_, Sharding::Split(width, _) | Sharding::SplitInLinks(width))
                if matches!(command.handler, Handler::Write(_)) =>
            {
                width
            }
            _ => return Err(SPANS_SHARDS),
        };
        let kept = args[1..].chunks(width).filter(|group| self.owns(group[0]));
        Ok([args[0]].into_iter().chain(kept.flatten().copied()).collect())
    }

    /// Looks a command up at the group's level, so that all members get one result, even those that know commands of
    /// later levels.
    fn known_command(&self, args: &[&[u8]]) -> Option<(&'static Command<Handler>, usize)> {
        commands::lookup_full(args).ok().filter(|(command, _)| command.meta.level <= self.level)
    }

    /// Runs a command that no member has checked.
    fn run_foreign(&mut self, db: u16, args: &[&[u8]]) -> Result<(), CmdError> {
        let known = self.known_command(args);
        let (command, at) = known.ok_or(CmdError::fixed("ERR the command is not supported, or has wrong arguments"))?;
        let own = self.layout.is_sharded().then(|| self.own_part(command, args)).transpose()?;
        let args = own.as_deref().unwrap_or(args);
        if args.is_empty() {
            return Ok(());
        }
        let done =
            self.run_handler(db, command, &mut Args::new(args, at), None, &mut ReplyBuf::muted(), Blocking::Never);
        self.wait = None;
        done
    }

    fn library_sources(&self) -> BTreeSet<Vec<u8>> {
        ReadCx::new(self, 0, 0, 0).libraries().into_iter().map(|source| source.to_vec()).collect()
    }

    /// The error if a load would replace keys although it may not.
    fn overwritten(&self, link: &Link) -> Option<CmdError> {
        if link.replaces || link.follows {
            return None;
        }
        let db = self.use_of_databases().iter().position(|flags| *flags == HAS_KEYS | HAS_STAGED)?;
        Some(CmdError::new(format!("ERR database {db} of the group is not empty: to discard its keys, pass --replace")))
    }

    /// Swaps in the staged databases: all for a link that follows, and otherwise those with keys.
    fn commit(&mut self, link: &Link) -> Result<Result<(), CmdError>, Corrupt> {
        if let Some(error) = self.overwritten(link) {
            return Ok(Err(error));
        }
        let (scripts, effects) = (self.scripts.clone(), self.effects.suspend());
        let (functions, mut args, mut done) = (self.take_aside(FUNCTIONS), Vec::new(), Ok(()));
        let (mut rest, before) = (&functions[..], self.library_sources());
        self.in_link = true;
        while done.is_ok()
            && let Ok(size) = read_command(rest, &mut args)
        {
            self.open_account();
            done = self.run_foreign(0, &args).map_err(|error| CmdError::new(format!("ERR {}", failure(&args, &error))));
            rest = &rest[size..];
        }
        for (item, sha1, kept) in self.staged_scripts() {
            done = done.and_then(|()| self.cache_script(&sha1, &item.as_str().unwrap_or_default().whole(), kept));
        }
        done = done.and_then(|()| self.commit_definitions(link));
        self.in_link = false;
        self.effects.truncate(effects);
        if done.is_ok() && !link.follows && !link.replaces && !before.is_subset(&self.library_sources()) {
            done = Err(CmdError::fixed(
                "ERR the import would change a library of the group: to allow that, pass --replace",
            ));
        }
        if done.is_err() {
            self.script_use = ScriptUse::of(&scripts)?;
            self.view.scripts = scripts;
            self.put_aside(FUNCTIONS, &functions);
            return Ok(done);
        }
        self.revision += 1;
        for (db, flags) in (0..self.databases()).zip(self.use_of_databases()) {
            if link.replaces_everything() || flags & HAS_STAGED != 0 {
                let (view, at) = (&mut self.view, usize::from(db));
                view.staged[at] = replace(&mut view.dbs[at], take(&mut view.staged[at]));
                swap(&mut self.due[at], &mut self.staged_due[at]);
                view.dbs[at].moved(view.revision);
                view.raise_minimum(db);
                view.note_replaced_database(db);
                if !link.follows {
                    self.keep_event_streams_in_import(db);
                }
                self.effects.database_changed(db);
                self.waiters.signal_database(db);
            }
        }
        self.writes += 1;
        self.discard_load();
        self.end_series();
        Ok(Ok(()))
    }
}

fn is_ignored(args: &[&[u8]]) -> bool {
    args.first().is_none_or(|name| IGNORED.iter().any(|ignored| is(name, ignored)))
}

/// Whether Quorate has a command of a source, or a link ignores it. A `|` precedes a subcommand, as in INFO.
#[doc(hidden)]
pub fn knows_command(name: &str) -> bool {
    let words: Vec<&[u8]> = name.split('|').map(str::as_bytes).collect();
    let is_of_server = SERVER_COMMANDS.iter().any(|known| is(words[0], known));
    commands::is_known(&words) || is_ignored(&words) || is_of_server
}

/// Describes a command that has failed, by its name and its first argument.
fn failure(args: &[&[u8]], error: &CmdError) -> String {
    let shown = |arg: &[u8]| arg[..arg.len().min(100)].escape_ascii().to_string();
    let first = args.get(1).map(|first| format!(" \"{}\"", shown(first))).unwrap_or_default();
    let what = if matches!(args[0], b"LOAD" | b"EXTEND") { "the key".into() } else { shown(args[0]).to_uppercase() };
    format!("cannot apply {what}{first}: {}", error.reason())
}

/// An XADD without the options with which Redis 8.6 recognizes repeated messages.
fn without_producer<'a>(args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let is_id = |arg: &[u8]| arg.first().is_some_and(u8::is_ascii_digit) && arg.contains(&b'-');
    let mut kept = args.to_vec();
    for at in 2..args.len() {
        let words = if is(args[at], "idmp") { 3 } else { 2 * usize::from(is(args[at], "idmpauto")) };
        let is_threshold = ["minid", "=", "~"].iter().any(|word| is(args[at - 1], word)) && at > 2;
        if words > 0 || is_id(args[at]) && !is_threshold {
            kept.drain(at..args.len().min(at + words));
            break;
        }
    }
    kept
}
