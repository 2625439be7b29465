//! Settings that influence replies. They are part of the group's state: `CONFIG SET` changes them through a log entry.
//! The caller validates the values before.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::error::Corrupt;
use crate::base::level::{self, Level};
use crate::base::pause::{self, Pause};

/// Followed by a command's name in lower case, this is a setting. While it is 1, scripts cannot call the command.
const DISABLE: &str = "disable:";

/// The setting of the meta group for the members that have no `reported-version` of their own. Its value is the index
/// of a choice. A new cluster stores it, and no client can change it.
#[doc(hidden)]
pub const DEFAULT_REPORTED_VERSION: &str = "default-reported-version";

/// A setting: its name in redis.conf, its alias, its default, and the feature level that it needs.
struct Spec {
    name: &'static str,
    alias: &'static str,
    default: i64,
    level: Level,
}

const fn spec(name: &'static str, alias: &'static str, default: i64) -> Spec {
    Spec { name, alias, default, level: 0 }
}

const fn since(level: Level, spec: Spec) -> Spec {
    Spec { level, ..spec }
}

/// The setting for the dialect of the queries that name none.
#[doc(hidden)]
pub const SEARCH_DEFAULT_DIALECT: &str = "search-default-dialect";

/// In the order of [`Setting`]. The settings after those are read by their names.
static SPECS: [Spec; 35] = [
    spec("hash-max-listpack-entries", "hash-max-ziplist-entries", 512),
    spec("hash-max-listpack-value", "hash-max-ziplist-value", 64),
    spec("list-max-listpack-size", "list-max-ziplist-size", -2),
    spec("list-compress-depth", "", 0),
    spec("set-max-intset-entries", "", 512),
    spec("set-max-listpack-entries", "", 128),
    spec("set-max-listpack-value", "", 64),
    spec("zset-max-listpack-entries", "zset-max-ziplist-entries", 128),
    spec("zset-max-listpack-value", "zset-max-ziplist-value", 64),
    spec("hll-sparse-max-bytes", "", 3000),
    spec("stream-node-max-bytes", "", 4096),
    spec("stream-node-max-entries", "", 100),
    spec("proto-max-bulk-len", "", 512 * 1024 * 1024),
    since(level::BOUNDED, spec("write-memory-limit", "", 512 * 1024 * 1024)),
    since(level::SCRIPTS, spec("script-work-limit", "", 2000)),
    since(level::IDEMPOTENCY_KEYS, spec("idempotency-ttl", "", 600)),
    since(level::IDEMPOTENCY_KEYS, spec("idempotency-memory-limit", "", 64 * 1024 * 1024)),
    since(level::IDEMPOTENCY_KEYS, spec("idempotency-reply-limit", "", 64 * 1024)),
    // The index of `noeviction`.
    since(level::EVICTION, spec("maxmemory-policy", "", 7)),
    since(level::EVICTION, spec("maxmemory-samples", "", 5)),
    since(level::EVICTION, spec("lfu-log-factor", "", 10)),
    since(level::EVICTION, spec("lfu-decay-time", "", 1)),
    since(level::LINKS, spec("change-log", "", 0)),
    since(level::LINKS, spec("read-only", "", 0)),
    // 0 is `strict`, and 1 is `key`.
    since(level::SHARED_TRANSACTIONS, spec("pipeline-order", "", 0)),
    // The configuration's default is 1, which a new group stores.
    since(level::PER_MASTER, spec("cluster-per-master", "", 0)),
    // In bytes; 0 is no flash.
    since(level::FLASH, spec("flash-ram", "", 0)),
    // A tenant gets 1 when it becomes a site.
    since(level::SITES_V2, spec("site-pubsub", "", 0)),
    // 0 leaves it to each member. Otherwise bit 0 is set, and each further one is a letter.
    since(level::STORED_EVENTS, spec("notify-keyspace-events", "", 0)),
    // The bits of a double.
    since(level::REVISED_DOCUMENTS, spec("bf-error-rate", "", 0.01_f64.to_bits().cast_signed())),
    since(level::REVISED_DOCUMENTS, spec("bf-initial-size", "", 100)),
    since(level::REVISED_DOCUMENTS, spec("bf-expansion-factor", "", 2)),
    since(level::SHARED_PAUSES, spec(pause::STORED, "", 0)),
    since(level::EXTENDED_SEARCH, spec(SEARCH_DEFAULT_DIALECT, "", 1)),
    since(level::STORED_VERSION, spec(DEFAULT_REPORTED_VERSION, "", 0)),
];

/// The settings by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "they are redis.conf's names")]
pub enum Setting {
    HashMaxListpackEntries,
    HashMaxListpackValue,
    ListMaxListpackSize,
    ListCompressDepth,
    SetMaxIntsetEntries,
    SetMaxListpackEntries,
    SetMaxListpackValue,
    ZsetMaxListpackEntries,
    ZsetMaxListpackValue,
    HllSparseMaxBytes,
    StreamNodeMaxBytes,
    StreamNodeMaxEntries,
    ProtoMaxBulkLen,
    WriteMemoryLimit,
    ScriptWorkLimit,
    IdempotencyTtl,
    IdempotencyMemoryLimit,
    IdempotencyReplyLimit,
    MaxmemoryPolicy,
    MaxmemorySamples,
    LfuLogFactor,
    LfuDecayTime,
    ChangeLog,
    ReadOnly,
    PipelineOrder,
    ClusterPerMaster,
    FlashRam,
    SitePubsub,
    NotifyKeyspaceEvents,
    BfErrorRate,
    BfInitialSize,
    BfExpansionFactor,
    PausedUntil,
}

/// The values of all settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    values: [i64; SPECS.len()],
    /// The names of the settings that begin with [`DISABLE`] and are 1.
    disabled: Arc<BTreeSet<String>>,
}

impl Default for Settings {
    fn default() -> Self {
        let mut values = [0; SPECS.len()];
        for (value, spec) in values.iter_mut().zip(&SPECS) {
            *value = spec.default;
        }
        Self { values, disabled: Arc::default() }
    }
}

impl Settings {
    fn find(name: &str) -> Option<usize> {
        let hit = |known: &str| !known.is_empty() && known.eq_ignore_ascii_case(name);
        SPECS.iter().position(|spec| hit(spec.name) || hit(spec.alias))
    }

    /// A value.
    pub fn get(&self, setting: Setting) -> i64 {
        self.values[setting as usize]
    }

    /// A limit that cannot be negative.
    #[inline]
    pub fn limit(&self, setting: Setting) -> usize {
        usize::try_from(self.get(setting)).unwrap_or(0)
    }

    /// The pause of the tenant's clients. It may have ended since the last entry.
    #[inline]
    pub fn pause(&self) -> Option<Pause> {
        Pause::of_setting(self.get(Setting::PausedUntil))
    }

    /// Whether a pause of any kind lasts at this time.
    pub fn is_paused_at(&self, now_ms: u64) -> bool {
        self.pause().is_some_and(|pause| pause.lasts_at(now_ms))
    }

    pub(crate) fn set_pause(&mut self, pause: Option<Pause>) {
        self.values[Setting::PausedUntil as usize] = Pause::to_setting(pause);
    }

    /// A value by its name or alias in redis.conf.
    pub fn by_name(&self, name: &str) -> Option<i64> {
        Self::find(name).map(|at| self.values[at])
    }

    /// All names with their values, then the aliases.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, i64)> + '_ {
        let named = SPECS.iter().zip(&self.values);
        named
            .clone()
            .map(|(spec, value)| (spec.name, *value))
            .chain(named.filter(|(spec, _)| !spec.alias.is_empty()).map(|(spec, value)| (spec.alias, *value)))
    }

    /// The feature level that a setting needs; 0 for an unknown setting.
    pub fn level_of(name: &str) -> Level {
        Self::find(name).map_or(0, |at| SPECS[at].level)
    }

    /// The commands that scripts cannot call, in lower case.
    pub fn disabled_commands(&self) -> impl Iterator<Item = &str> {
        self.disabled.iter().map(|name| &name[DISABLE.len()..])
    }

    /// The names and values to set, so that exactly these commands are disabled. They need
    /// [`level::DISABLED_COMMANDS`].
    pub fn changes_to_disable(&self, commands: &[String]) -> Vec<(String, i64)> {
        let wanted: BTreeSet<String> = commands.iter().map(|command| format!("{DISABLE}{command}")).collect();
        wanted.symmetric_difference(&self.disabled).map(|name| (name.clone(), wanted.contains(name).into())).collect()
    }

    #[inline]
    pub(crate) fn disables(&self, command: &[u8]) -> bool {
        !self.disabled.is_empty() && self.disabled_commands().any(|name| command.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// Changes a setting. Fails for an unknown one, because the member must not continue without it.
    pub(crate) fn set(&mut self, name: &str, value: i64) -> Result<(), Corrupt> {
        if name.starts_with(DISABLE) {
            let disabled = Arc::make_mut(&mut self.disabled);
            _ = if value == 0 { disabled.remove(name) } else { disabled.insert(name.to_owned()) };
            return Ok(());
        }
        let at = Self::find(name).ok_or(Corrupt::Unknown { what: "setting" })?;
        self.values[at] = value;
        Ok(())
    }

    pub(crate) fn turn_on(&mut self, setting: Setting) {
        self.values[setting as usize] = 1;
    }

    /// The settings that differ from their defaults, for the header of a view.
    pub(crate) fn changed(&self) -> impl Iterator<Item = (&str, i64)> {
        SPECS
            .iter()
            .zip(&self.values)
            .filter(|(spec, value)| spec.default != **value)
            .map(|(spec, value)| (spec.name, *value))
            .chain(self.disabled.iter().map(|name| (&name[..], 1)))
    }
}
