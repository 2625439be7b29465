//! Feature levels: what every member of a group supports.
//!
//! A group's level is part of its replicated state. It rises once every member runs a build that supports the next
//! level. Each new command, setting or format, and each change of an entry's effect, needs a level. Below that level,
//! members apply entries exactly as earlier builds do. So a group stays consistent while it is upgraded member by
//! member, and old logs lead to the same state.
//!
//! To add something that older builds do not know: raise [`LEVEL`], add a constant for the new level here, and check it
//! where the feature is used.

/// A feature level. Builds without feature levels have level 0.
pub type Level = u8;

/// The highest level that this build supports.
pub const LEVEL: Level = 9;

/// The first version that supports a level. `None` for a level that this build does not know.
pub const fn first_version(level: Level) -> Option<&'static str> {
    match level {
        0 => Some("0.1.0"),
        1..=3 => Some("0.2.0"),
        4 => Some("0.3.0"),
        5 => Some("0.4.0"),
        6 => Some("0.5.0"),
        7 => Some("0.6.0"),
        8 => Some("0.7.0"),
        9 => Some("0.8.0"),
        _ => None,
    }
}

const _: () = assert!(first_version(LEVEL).is_some(), "name the version that introduces the new level");

/// The versions that support a level, for errors.
pub fn required_version(level: Level) -> String {
    match first_version(level) {
        Some(version) => format!("{version} or later"),
        None => concat!("later than ", env!("CARGO_PKG_VERSION")).to_owned(),
    }
}

/// From this level on, `apply` checks memory limits, and a member stops at an unknown command.
pub(crate) const BOUNDED: Level = 1;

/// From this level on, a group has lists, sets, sorted sets and streams: their commands, their settings, and RESTORE of
/// their payloads. Earlier builds state level 2 without them.
pub(crate) const COLLECTIONS: Level = 3;

/// From this level on, a group has scripts, functions and messages in transactions, and units can have an
/// [`Origin`](crate::Origin).
pub const SCRIPTS: Level = 3;

/// From this level on, scripts are charged for the work that they did, and each has a limit of its own.
pub const MEASURED_WORK: Level = 4;

/// From this level on, the outcome of a blocking call is part of the state until its member has it.
pub const KEPT_OUTCOMES: Level = 4;

/// From this level on, members report their subscriptions through the log, so that PUBLISH in an entry can count them.
pub const COUNTED_RECEIVERS: Level = 4;

/// From this level on, commands have the options of Redis 7.4 to 8.8 and Valkey 9.1.
pub const NEWER_OPTIONS: Level = 4;

/// From this level on, every member supports `quorate skip`, and has the units that test it.
pub(crate) const SKIPS: Level = 4;

/// From this level on, a group has users, and units can have an [`Admission`](crate::Admission).
pub const USERS: Level = 4;

/// From this level on, units can have an idempotency key.
pub const IDEMPOTENCY_KEYS: Level = 4;

/// From this level on, a group can have an eviction policy.
pub const EVICTION: Level = 4;

/// From this level on, a group can have a link and a change log, and payloads have the versions of Redis 8.8 and
/// Valkey 9.
pub const LINKS: Level = 4;

/// From this level on, a group can have a catalog of tenants.
pub const TENANTS: Level = 4;

/// From this level on, a tenant can have several shards.
pub const SHARDS: Level = 4;

/// From this level on, every leader's lease rests on the promises that its followers state.
pub const STATED_PROMISES: Level = 5;

/// From this level on, a group has RESTORE-ASKING, and payloads have the versions of Redis 8.10 and later.
pub(crate) const NEWER_PAYLOADS: Level = 5;

/// From this level on, a group has `cluster-per-master`, and members exchange what each master owes to Cluster clients.
pub const PER_MASTER: Level = 5;

/// From this level on, the load of a link changes the script cache only when it commits.
pub(crate) const STAGED_SCRIPTS: Level = 5;

/// From this level on, each shard logs only its own commands of a link, buckets move while a link follows, and a link
/// can scan.
pub const ROUTED_LINKS: Level = 5;

/// From this level on, the change log omits strings that GEORADIUS names as a destination but does not replace.
pub(crate) const RECORDED_DESTINATIONS: Level = 5;

/// From this level on, a user's rules can restrict databases, and name categories that only Redis has.
pub(crate) const NEWER_RULES: Level = 5;

/// From this level on, a tenant's catalog record can enforce both accounts of its memory, and limit the local one.
pub const ENFORCED_LIMITS: Level = 5;

/// Tenants that are split and import their keys while they are restored, and imports that replace all databases.
pub const STREAMED_RESTORES: Level = 5;

/// From this level on, a tenant's catalog record can have its shards balanced by size.
pub const REBALANCING: Level = 5;

/// From this level on, a tenant can have colocation rules, and the `-CROSSSLOT` error of a script suggests one.
pub const COLOCATION: Level = 5;

/// From this level on, a group has a list of commands that its scripts cannot call.
pub const DISABLED_COMMANDS: Level = 5;

/// From this level on, a lock states its lifetime, and can hold the units of several clients. A group has
/// `pipeline-order`.
pub const SHARED_TRANSACTIONS: Level = 5;

/// From this level on, a shard has no keys of other shards between entries. Version 0.3.0 has left copies of watched
/// keys.
pub(crate) const ONLY_OWN_KEYS: Level = 5;

/// From this level on, a blocking call can only notify, or not wait. Commands with keys of several slots need both.
pub const CROSS_SLOT_CALLS: Level = 5;

/// From this level on, an entry can have a [`Ceiling`](crate::Ceiling), and an operator can clear the idempotency keys.
pub const CEILING: Level = 5;

/// From this level on, RESTORE omits the pages of a long string that hold only zeros.
pub(crate) const SPARSE_RESTORE: Level = 5;

/// A script that returns an array does not pay for a search of fields in it, and every reply of a script is complete.
pub const EXACT_SCRIPT_REPLIES: Level = 5;

/// From this level on, a tenant can have [sites](crate::sites).
pub const SITES: Level = 5;

/// From this level on, a tenant with several shards can have a [change log](crate::record_transfer), and each encodes
/// its part of an export.
pub const OUTBOXES: Level = 5;

/// From this level on, a group has `flash-ram`.
pub const FLASH: Level = 5;

/// From this level on, buckets that a shard adopts add to its share of the tenant's room within the same entry.
pub(crate) const ADOPTED_ROOM: Level = 6;

/// From this level on, the ceiling of an entry also limits what it records for the change log. A tenant's catalog
/// record can limit that log and the tenant's rates.
pub const RESOURCE_LIMITS: Level = 6;

/// From this level on, a site packs its cells, deletes an expired key only to overwrite it, and merges pages of
/// version 2. It also has `site-pubsub`, and remembers whether it has its first copy and which sites were rolled back.
pub const SITES_V2: Level = 6;

/// From this level on, a site records the times of its writes, and merges pages of version 3. So a write survives a
/// deadline that had passed without its site knowing it.
pub(crate) const LATE_WRITES: Level = 7;

/// From this level on, a site merges pages of version 4. It holds back the changes of a key that take several pages,
/// and merges them together.
pub(crate) const WHOLE_KEYS: Level = 8;

/// From this level on, no member returns to a version that cannot read [block
/// descriptors](crate::snapshot::Description), so the checkpoints of replicas with flash have them. It changes no
/// result.
pub const DESCRIPTORS: Level = 6;

/// From this level on, an outline has the [size of the data](crate::View::data_bytes). It changes no result.
pub(crate) const OUTLINED_DATA: Level = 7;

/// From this level on, the reads of several clients share one request to the leader also with `read-mode quorum`. It
/// changes no result.
pub const SHARED_QUORUMS: Level = 9;

/// From this level on, a shard's time has an [era](crate::ShardTime), and so can return after wrong clocks.
pub const ERAS: Level = 9;

/// From this level on, the log records a dispute between replicas, and their keys are not served until it ends. It
/// changes no result.
pub const DISPUTES: Level = 9;

/// From this level on, a leader accepts writes that must not wait for locks, so pools also serve several shards. It
/// changes no result.
pub const SHARED_UNITS: Level = 6;

/// From this level on, the colocation rules can change while a tenant has several shards.
pub const SHARDED_RULES: Level = 6;

/// From this level on, a tenant can store `notify-keyspace-events`.
pub const STORED_EVENTS: Level = 6;

/// From this level on, there are Valkey's names in Lua, its SCRIPT SHOW and its commands on slots, and the change log
/// has no hexadecimal numbers, which Valkey rejects.
pub const VALKEY: Level = 6;

/// JSON documents and Bloom filters.
pub const DOCUMENTS: Level = 6;

/// From this level on, filters in JSON paths unescape their strings and know Unicode, and integers stay exact up to
/// `u64`. Documents and Bloom filters have higher limits of work and other charges, and a tenant has the settings
/// `bf-*`.
pub(crate) const REVISED_DOCUMENTS: Level = 7;

/// From this level on, a link runs commands in the [`Dialect`](crate::Dialect) of their source.
pub const DIALECTS: Level = 7;

/// The catalog can hold the permit to stop a member, which an earlier leader would drop.
pub const STOP_PERMITS: Level = 6;

/// From this level on, a shard can report the size of large values instead of locking and copying them.
pub const SIZED_LOCKS: Level = 7;

/// From this level on, requests that load scripts or functions share their locks of whole shards. It changes no result.
pub const SHARED_LOADS: Level = 7;

/// From this level on, the error for a script's undeclared key suggests a colocation rule without a merge of the
/// shards.
pub(crate) const ADVICE_WITHOUT_MERGE: Level = 7;

/// From this level on, an entry has a [budget](crate::entry::EntryLimits::budget) of memory.
pub(crate) const ENTRY_BUDGET: Level = 7;

/// From this level on, every replica charges the replies of an entry's reads to its budget, and an excess undoes their
/// transaction or script. No reply is replaced by an error after its write.
#[doc(hidden)]
pub const CHARGED_READS: Level = 8;

/// From this level on, every member reads compressed and encrypted backups and archives, so members write them. It
/// changes no result.
pub const PACKED_BACKUPS: Level = 7;

/// From this level on, a tenant can have the definitions of search indexes.
pub const SEARCH: Level = 7;

/// From this level on, a definition can have `FILTER` and `NOOFFSETS`, a tenant has `search-default-dialect`, and
/// members know FT.HYBRID, FT.PROFILE, FT.EXPLAIN, FT.EXPLAINCLI and FT.CONFIG.
#[doc(hidden)]
pub const EXTENDED_SEARCH: Level = 8;

/// From this level on, an index with `SKIPINITIALSCAN` leaves out the keys that were last changed before it.
pub(crate) const SKIPPED_SCANS: Level = 9;

/// From this level on, members keep views and raise fences for each other, so that listings and queries show one
/// instant. It changes no result of an entry.
pub const READ_VIEWS: Level = 9;

/// From this level on, COPY is charged for the memory that its copy takes after a restart, although it shares the value
/// until then.
pub(crate) const CHARGED_COPIES: Level = 8;

/// From this level on, the entry's budget covers all memory that grows with the work of a script, and an excess undoes
/// the script. It also bounds what a command takes to compute its result (`reply/scratch.rs`).
pub(crate) const CHARGED_SCRIPTS: Level = 8;

/// From this level on, the entry's budget limits how many waiting calls a write serves at once.
pub(crate) const PACED_CALLS: Level = 8;

/// From this level on, members name the limit behind each `-OOM`. It changes no result.
#[doc(hidden)]
pub const NAMED_LIMITS: Level = 8;

/// From this level on, a new cluster stores the default of `reported-version`.
#[doc(hidden)]
pub const STORED_VERSION: Level = 8;

/// From this level on, the catalog may give replicas other roles than that of a voter with data. It changes no result.
#[doc(hidden)]
pub const REPLICA_ROLES: Level = 8;

/// From this level on, a tenant can have its own `appendfsync`, and an entry has a [mark](crate::entry::SyncMark) that
/// says when members sync it. It changes no result.
#[doc(hidden)]
pub const SYNC_MARKS: Level = 8;

/// From this level on, clients see the revisions of keys, a shard stores their minimums, and EXEC takes conditions.
#[doc(hidden)]
pub const REVISIONS: Level = 8;

/// From this level on, CLIENT PAUSE is a part of a tenant's metadata, and shards reject the units that it delays.
pub const SHARED_PAUSES: Level = 9;

/// From this level on, members find each other's clients by their ids, and relay invalidations to them. It changes no
/// result.
pub const REMOTE_CLIENTS: Level = 9;

/// From this level on, a unit of reads can ask for the [keys that it has read](crate::base::read_keys). It changes no
/// result.
pub const LISTED_READS: Level = 9;

/// From this level on, WATCH notices a missing key that has come and gone, and a database that was swapped and swapped
/// back. A shard stores [marks](crate::watches) for that.
pub const EXACT_WATCHES: Level = 9;

/// From this level on, the lock of a transaction across shards tries its part against all limits of work and memory.
pub(crate) const TRIED_PARTS: Level = 9;

/// From this level on, a tenant can have the rules of event streams, and a shard the queues of their events.
#[doc(hidden)]
pub const EVENT_STREAMS: Level = 8;

/// From this level on, only a user who may write the keys of a search index may change it.
pub(crate) const GUARDED_INDEXES: Level = 9;

/// From this level on, a site that knows that it was rolled back rejects writes.
pub(crate) const READ_ONLY_ROLLBACKS: Level = 9;

/// From this level on, the user `default` can have the cluster's `requirepass`.
pub const SHARED_PASSWORD: Level = 9;

/// From this level on, a site merges pages of version 5, and with them [JSON documents by
/// path](crate::types::cells::document).
pub(crate) const DOCUMENT_PATHS: Level = 9;

/// From this level on, the change log names each user that is changed or removed.
pub(crate) const NOTED_USERS: Level = 9;

/// From this level on, a tenant that follows a source can get the rules of event streams.
pub(crate) const RULES_ON_COPIES: Level = 9;
