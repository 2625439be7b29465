//! Units with an idempotency key: the first one runs and leaves a record, and repetitions get its reply.

use crate::base::args::is;
use crate::base::buckets::ALL_BUCKETS;
use crate::base::colocation::Colocation;
use crate::base::entry_budget::{NO_HEADROOM, OnExcess};
use crate::base::error::{CmdError, Corrupt};
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::commands;
use crate::entry::Commands;
use crate::item::{Head, Item};
use crate::keyspace::units::Sender;
use crate::snapshot::digest_of;
use crate::spec::Handler;
use crate::state::db::{Database, Place};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::records::RECORD_HEAD;

const OTHER_COMMAND: CmdError = CmdError::fixed(
    "KEYREUSED The idempotency key belongs to another command; nothing was done. Use a new key for each operation",
);
const FULL: CmdError = CmdError::fixed(
    "KEYSFULL This user's idempotency keys fill idempotency-memory-limit; nothing was done. Retry when some have expired, \
     or raise the limit",
);
const NOT_STORED: CmdError = CmdError::fixed(
    "EXECUTED The command has already run with this idempotency key, and its reply was too large to store. Do not repeat it",
);
const WITHHELD: CmdError = CmdError::fixed(
    "EXECUTED The script has already run with this idempotency key. Its reply is withheld, because the user's rules have \
     changed since. Do not repeat it",
);

/// What a record must know about its unit.
struct Fingerprint {
    /// Of the commands and the form of their reply. Watched keys are left out, because a retry has other revisions.
    digest: [u8; 16],
    slot: u16,
    runs_script: bool,
}

impl Fingerprint {
    fn of<'e>(colocation: &Colocation, mut commands: Commands<'e>, args: &mut Vec<&'e [u8]>) -> Result<Self, Corrupt> {
        let mut digest = [u8::from(commands.transaction) << 4 | commands.proto as u8; 16];
        let mut add =
            |bytes: &[u8]| digest = digest_of([digest, digest_of(bytes).to_le_bytes()].as_flattened()).to_le_bytes();
        let (mut slot, mut runs_script) = (None, false);
        while let Some(db) = commands.next_command(args)? {
            add([u64::from(db), args.len() as u64].map(u64::to_le_bytes).as_flattened());
            match &args[..] {
                // Libraries choose between these two by themselves.
                [name, script, rest @ ..] if is(name, "eval") || is(name, "evalsha") => {
                    add(&if is(name, "eval") { quorate_lua::sha1(script).into() } else { script.to_ascii_lowercase() });
                    rest.iter().for_each(|arg| add(arg));
                }
                all => all.iter().for_each(|arg| add(arg)),
            }
            let Ok((command, _)) = commands::lookup_full(args) else { continue };
            runs_script |= matches!(command.handler, Handler::Script(_));
            slot = slot.or_else(|| Some(colocation.slot_of(colocation.keys(command, args).first()?)));
        }
        Ok(Self { digest, slot: slot.unwrap_or(0), runs_script })
    }
}

impl KeyspaceState {
    /// Runs a command or a transaction, unless it has run with this key.
    pub(super) fn run_once<'e>(
        &mut self,
        key: &[u8],
        commands: Commands<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        let (admission, is_transaction) = (commands.admission, commands.transaction);
        let user = admission.user.unwrap_or_default();
        let (key, unit) = ([user, b" ", key].concat(), Fingerprint::of(&self.colocation, commands.clone(), args)?);
        out.bound(usize::MAX);
        if let Some(record) = self.live_record(&key) {
            self.repeat(&record, &unit, out).unwrap_or_else(|error| out.fail(&error));
            return Ok(());
        }
        let bytes = RECORD_HEAD + key.len() + unit.digest.len();
        let used = self.record_index.bytes_of(user) + bytes;
        let room = self.settings.limit(Setting::IdempotencyMemoryLimit).checked_sub(used);
        let Some(room) = room.filter(|_| !admission.has_no_memory) else {
            out.fail(&if admission.has_no_memory { CmdError::OUT_OF_MEMORY } else { FULL });
            return Ok(());
        };
        if let Err(error) = self.check_room_beside(self.record_bytes(), bytes as u64) {
            out.fail(&error);
            return Ok(());
        }
        // Every member needs the reply.
        let (before, mut own) = (self.revision, ReplyBuf::new(commands.proto));
        self.account.is_muted = out.is_muted();
        // Invariant: the reply becomes part of the state, so what only this member has read must not limit it.
        let local_reads = self.entry_budget.reads;
        self.entry_budget.reads = self.entry_budget.replicated_reads();
        self.run_unit(commands, sender, args, &mut own)?;
        self.entry_budget.reads = local_reads;
        self.entry_budget.used = self.entry_budget.used.saturating_add(own.written() as u64);
        self.account.is_muted = false;
        let reply = own.bytes();
        out.raw(reply);
        // After NOSCRIPT or a conflict of WATCH, clients try again with other commands.
        let has_failed = reply.starts_with(b"-") || is_transaction && matches!(reply, b"*-1\r\n" | b"_\r\n");
        // A rollback may leave a later revision, such as that of a cached script.
        let error = CmdError::of_reply(reply);
        let is_over_quota = self.room.ceiling.is_some() && error == Some(CmdError::OVER_QUOTA);
        let was_undone = is_over_quota || self.entry_budget.on_excess == OnExcess::Fail && error == Some(NO_HEADROOM);
        if has_failed && self.revision == before || was_undone {
            return Ok(());
        }
        let fits = reply.len() <= room.min(self.settings.limit(Setting::IdempotencyReplyLimit))
            && self.check_room_beside(self.record_bytes(), (bytes + reply.len()) as u64).is_ok();
        let value = [&unit.digest[..], if fits { reply } else { &[] }].concat();
        self.add_record(&key, unit.slot, &value, self.settings.limit(Setting::IdempotencyTtl) as u64 * 1000);
        Ok(())
    }

    fn repeat(&self, record: &Item, unit: &Fingerprint, out: &mut ReplyBuf) -> Result<(), CmdError> {
        let value = record.as_str().map(|value| value.whole()).unwrap_or_default();
        let reply = value.strip_prefix(&unit.digest).ok_or(OTHER_COMMAND)?;
        // The admission covers the call of a script, but not the calls that the script has made.
        if unit.runs_script && self.account.user.as_ref().is_some_and(|user| user.revision > record.revision()) {
            return Err(WITHHELD);
        }
        if reply.is_empty() {
            return Err(NOT_STORED);
        }
        out.raw(reply);
        Ok(())
    }

    fn find_record<'k>(&self, key: &'k [u8]) -> Option<(Place<'k>, &Item)> {
        self.record_index.places(&self.hasher, key).find_map(|place| Some((place, self.records.get(place)?)))
    }

    /// The record with this key. Removes it instead if it has expired.
    pub(crate) fn live_record(&mut self, key: &[u8]) -> Option<Item> {
        let (place, record) = self.find_record(key).map(|(place, record)| (place, record.clone()))?;
        if !record.is_expired(self.now_ms) {
            return Some(record);
        }
        let (revision, mut records) = self.change_records();
        records.remove(place, revision);
        self.record_index.remove(&self.view.hasher, place.slot, &record);
        None
    }

    /// Adds a record under a key that has none.
    fn add_record(&mut self, key: &[u8], slot: u16, value: &[u8], ttl_ms: u64) {
        let (place, now_ms) = (Place { key, slot, hash: self.hasher.hash(key) }, self.now_ms);
        let (revision, mut records) = self.change_records();
        let record = Item::string(Head::new(key, revision, now_ms.saturating_add(ttl_ms), 0, now_ms), key, value);
        records.upsert(place, revision, |_| Some(record.clone()));
        self.record_index.add(&self.view.hasher, slot, &record);
    }

    /// Removes all records, and replies with their number.
    pub(super) fn clear_records(&mut self, out: &mut ReplyBuf) {
        self.view.revision += 1;
        let records = self.view.records.take_buckets(ALL_BUCKETS, self.view.revision);
        out.int(records.len() as i64);
        self.garbage.database(records, std::mem::take(&mut self.record_index).due);
    }

    fn change_records(&mut self) -> (u64, Database<'_>) {
        self.view.revision += 1;
        let (slots, due) = (&mut self.view.records, &mut self.record_index.due);
        (self.view.revision, Database::plain(slots, due))
    }
}
