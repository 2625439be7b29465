//! The current values of all settings of a member.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use quorate_keyspace::glob;
use thiserror::Error;

use super::accepted::INERT_SETTINGS;
use super::spec::{HIDDEN, INERT, NEVER_SHOWN, SENSITIVE, Spec, Value};
use super::table::{Id, LIVE};
use crate::log_limit::LogLimit;

/// Why the settings as a whole are rejected, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidCombination {
    /// Others could reach the peer port without authentication.
    #[error(
        "peer = {0} is reachable from other machines, but there is no secret: set the same 'secret' on all members, \
         or set 'peer' to a port on 127.0.0.1"
    )]
    PeerWithoutSecret(String),
    /// Others could administer the group without authentication.
    #[error(
        "admin = {0} is reachable from other machines, but there is no token: set 'admin-token', or set 'admin' to a \
         port on 127.0.0.1"
    )]
    AdminWithoutToken(String),
    /// Others cannot connect to this address.
    #[error(
        "the address {address} is not reachable from other machines: set '{setting}' to the HOST:PORT at which this \
         member is reachable"
    )]
    NotReachable {
        /// The advertised address.
        address: String,
        /// The setting to change.
        setting: &'static str,
    },
    /// Two servers would use the same port.
    #[error("'{0}' and '{1}' both use port {2}")]
    SamePort(&'static str, &'static str, u16),
    /// TLS is impossible.
    #[error("'{0}' needs a certificate: set 'tls-cert-file' and 'tls-key-file'")]
    NoCertificate(&'static str),
    /// Certificates cannot be verified.
    #[error("'{0}' verifies certificates: set 'tls-ca-cert-file' to the certificate authority, or set '{0}' to 'no'")]
    NoAuthority(&'static str),
    /// The port does not exist.
    #[error("'{0}' needs a port between 1 and 65535")]
    NoPort(&'static str),
    /// Followers would start elections between two heartbeats.
    #[error(
        "election-timeout-ms = {election} is too short for heartbeat-ms = {heartbeat}: it must be at least three times \
         as long"
    )]
    Timings {
        /// `heartbeat-ms`
        heartbeat: i64,
        /// `election-timeout-ms`
        election: i64,
    },
    /// There is no data directory.
    #[error("there is no data directory: set 'dir'")]
    NoDir,
}

/// Called after a setting has changed. An error reverts the whole CONFIG SET.
pub(super) type Hook = Arc<dyn Fn(&Settings) -> Result<(), String> + Send + Sync>;

/// The values of all settings of a member. Clones are cheap and share the values.
#[derive(Clone)]
pub struct Settings {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    slots: Box<[Slot]>,
    /// Lower-case names and aliases.
    names: BTreeMap<&'static str, usize>,
    file: Option<PathBuf>,
    /// Settings with the ignored values that the file and the flags have for them.
    ignored: Mutex<Vec<(usize, String)>>,
    warnings: Mutex<Vec<String>>,
    hooks: RwLock<Vec<(usize, Hook)>>,
    /// Locked during a change, to serialize changes.
    pub(super) changing: Mutex<()>,
    generation: AtomicU64,
    /// The `appendfsync` of a tenant that does not follow the member's.
    pub(super) own_appendfsync: RwLock<Option<&'static str>>,
    /// Limits the log lines about changes.
    pub(super) change_lines: LogLimit,
}

struct Slot {
    spec: &'static Spec,
    number: AtomicI64,
    text: RwLock<Arc<str>>,
    /// Set explicitly: in the file, by a flag or by CONFIG SET.
    given: AtomicBool,
    /// Last set by a flag.
    by_flag: AtomicBool,
}

/// All settings; those with an effect come first.
pub fn specs() -> impl Iterator<Item = &'static Spec> {
    LIVE.iter().chain(INERT_SETTINGS)
}

impl Default for Settings {
    fn default() -> Self {
        Self::with_file(None)
    }
}

impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let given = self.inner.slots.iter().filter(|slot| slot.given.load(Ordering::Relaxed));
        let shown = given.map(|slot| {
            let text = slot.text.read().clone();
            (slot.spec.name, if slot.spec.has(SENSITIVE) { "(hidden)".into() } else { text })
        });
        f.debug_map().entries(shown).finish()
    }
}

impl Settings {
    /// All settings with their defaults. `file` is the destination of [`Settings::rewrite`]; it is not read.
    pub fn with_file(file: Option<PathBuf>) -> Self {
        let slots: Box<[Slot]> = specs()
            .map(|spec| {
                let value = spec.default_value();
                Slot {
                    spec,
                    number: AtomicI64::new(value.number),
                    text: RwLock::new(value.text.into()),
                    given: AtomicBool::new(false),
                    by_flag: AtomicBool::new(false),
                }
            })
            .collect();
        let mut names = BTreeMap::new();
        for (index, slot) in slots.iter().enumerate() {
            for name in [slot.spec.name, slot.spec.alias].into_iter().filter(|name| !name.is_empty()) {
                let twice = names.insert(name, index);
                assert!(twice.is_none(), "two settings are named {name}");
            }
        }
        let inner = Inner {
            slots,
            names,
            file,
            ignored: Mutex::default(),
            warnings: Mutex::default(),
            hooks: RwLock::default(),
            changing: Mutex::default(),
            generation: AtomicU64::new(0),
            own_appendfsync: RwLock::default(),
            change_lines: LogLimit::default(),
        };
        Settings { inner: Arc::new(inner) }
    }

    /// Stores a value of the file or of a flag.
    pub(super) fn store_initial(&self, index: usize, value: Value) {
        if self.spec_at(index).is_untrue(&value) {
            self.inner.ignored.lock().push((index, value.text));
        } else {
            self.store(index, value);
        }
    }

    pub(super) fn mark_by_flag(&self, index: usize) {
        self.inner.slots[index].by_flag.store(true, Ordering::Relaxed);
    }

    pub(super) fn set_warnings(&self, warnings: Vec<String>) {
        *self.inner.warnings.lock() = warnings;
    }

    /// What the operator should know about the initial settings: how doubtful values were read, and which have no
    /// effect.
    pub fn warnings(&self) -> Vec<String> {
        self.inner.warnings.lock().clone()
    }

    /// The configuration file, if there is one.
    pub fn file(&self) -> Option<&Path> {
        self.inner.file.as_deref()
    }

    /// A counter of changes, to detect outdated copies.
    pub fn generation(&self) -> u64 {
        self.inner.generation.load(Ordering::Acquire)
    }

    /// The number, the truth value (1 or 0), or the index of the word.
    pub fn number(&self, id: Id) -> i64 {
        self.inner.slots[id as usize].number.load(Ordering::Relaxed)
    }

    /// The value as CONFIG GET shows it.
    pub fn text(&self, id: Id) -> Arc<str> {
        self.text_at(id as usize)
    }

    /// The value of a setting by its name or alias, in any case, as CONFIG GET shows it.
    pub fn get(&self, name: &str) -> Option<String> {
        self.index(name).map(|index| self.shown(index))
    }

    /// CONFIG GET: the settings that match any of the patterns, each once. A name that is no pattern appears as
    /// requested. Never includes the secret and the admin token.
    pub fn matching(&self, patterns: &[&[u8]]) -> Vec<(String, String)> {
        let mut found: Vec<(String, usize)> = Vec::new();
        let mut add = |name: &str, index: usize| {
            let untold = self.inner.slots[index].spec.has(NEVER_SHOWN);
            if !untold && !found.iter().any(|(known, _)| known.eq_ignore_ascii_case(name)) {
                found.push((name.to_owned(), index));
            }
        };
        for pattern in patterns {
            if pattern.iter().any(|byte| b"[*?".contains(byte)) {
                for (name, index) in &self.inner.names {
                    let hidden = self.inner.slots[*index].spec.has(HIDDEN);
                    if !hidden && glob::matches_nocase(pattern, name.as_bytes()) {
                        add(name, *index);
                    }
                }
            } else if let Ok(name) = std::str::from_utf8(pattern)
                && let Some(index) = self.index(name)
            {
                add(name, index);
            }
        }
        found.into_iter().map(|(name, index)| (name, self.shown(index))).collect()
    }

    /// True if the value of the setting must not appear in logs or in the slow log.
    pub fn is_sensitive(name: &[u8]) -> bool {
        specs().any(|spec| {
            spec.has(SENSITIVE)
                && (name.eq_ignore_ascii_case(spec.name.as_bytes()) || name.eq_ignore_ascii_case(spec.alias.as_bytes()))
        })
    }

    /// A warning for each ignored value of a [`FACT`](super::spec::FACT) in the file or in a flag.
    pub fn ignored(&self) -> Vec<String> {
        let warn = |(spec, given, applies): (&Spec, String, String)| {
            format!("ignoring {} = '{given}'; Quorate uses '{applies}': {}", spec.name, spec.help)
        };
        self.ignored_values().into_iter().map(warn).collect()
    }

    /// The settings whose given value Quorate ignores, each with the value that was given and the one that applies.
    pub(super) fn ignored_values(&self) -> Vec<(&'static Spec, String, String)> {
        let ignored = self.inner.ignored.lock();
        let all = ignored.iter().map(|(index, given)| (self.spec_at(*index), given.clone(), self.shown(*index)));
        all.filter(|(_, given, applies)| given != applies).collect()
    }

    /// Settings without effect here that were set explicitly, for a warning in the log.
    pub fn without_effect(&self) -> Vec<&'static str> {
        let slots = self.inner.slots.iter();
        slots
            .filter(|slot| slot.spec.has(INERT) && **slot.text.read() != *slot.spec.default_value().text)
            .map(|slot| slot.spec.name)
            .collect()
    }

    /// Registers a hook that runs after CONFIG SET has changed this setting. If it fails, the client gets its error,
    /// and all changes of the command are reverted.
    pub fn on_change(&self, id: Id, hook: impl Fn(&Settings) -> Result<(), String> + Send + Sync + 'static) {
        self.on_change_at(id as usize, hook);
    }

    pub(super) fn on_change_at(
        &self,
        index: usize,
        hook: impl Fn(&Settings) -> Result<(), String> + Send + Sync + 'static,
    ) {
        self.inner.hooks.write().push((index, Arc::new(hook)));
    }

    pub(super) fn hooks_of(&self, index: usize) -> Vec<Hook> {
        let hooks = self.inner.hooks.read();
        hooks.iter().filter(|(at, _)| *at == index).map(|(_, hook)| hook.clone()).collect()
    }

    pub(super) fn index(&self, name: &str) -> Option<usize> {
        self.inner.names.get(name.to_ascii_lowercase().as_str()).copied()
    }

    pub(super) fn spec_at(&self, index: usize) -> &'static Spec {
        self.inner.slots[index].spec
    }

    pub(super) fn text_at(&self, index: usize) -> Arc<str> {
        self.inner.slots[index].text.read().clone()
    }

    pub(super) fn value_at(&self, index: usize) -> Value {
        let slot = &self.inner.slots[index];
        let text = slot.text.read();
        Value { number: slot.number.load(Ordering::Relaxed), text: text.to_string() }
    }

    pub(super) fn is_given(&self, index: usize) -> bool {
        self.inner.slots[index].given.load(Ordering::Relaxed)
    }

    /// Makes a setting count as not set, after a change was reverted.
    pub(super) fn mark_not_given(&self, index: usize) {
        self.inner.slots[index].given.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_by_flag(&self, index: usize) -> bool {
        self.inner.slots[index].by_flag.load(Ordering::Relaxed)
    }

    pub(super) fn count(&self) -> usize {
        self.inner.slots.len()
    }

    pub(super) fn store(&self, index: usize, value: Value) {
        let slot = &self.inner.slots[index];
        let mut text = slot.text.write();
        slot.number.store(value.number, Ordering::Relaxed);
        *text = value.text.into();
        slot.given.store(true, Ordering::Relaxed);
        slot.by_flag.store(false, Ordering::Relaxed);
        drop(text);
        self.inner.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// The value for CONFIG GET. Settings that derive from others show their effective value.
    pub(super) fn shown(&self, index: usize) -> String {
        let name = self.spec_at(index).name;
        match index {
            // Followers that redirect clients are what Redis calls the replicas of a cluster.
            index if name == "cluster-enabled" || name == "replica-read-only" && !self.is_given(index) => {
                let redirects = *self.text(Id::FollowerMode) == *"redirect";
                if redirects || *self.text_at(index) == *"yes" && self.is_given(index) { "yes" } else { "no" }
                    .to_owned()
            }
            index if index == Id::Peer as usize => self.peer(),
            index if index == Id::Admin as usize => self.admin(),
            index if index == Id::AdvertiseClient as usize => self.advertise_client(),
            index if index == Id::AdvertisePeer as usize => self.advertise_peer(),
            index if index == Id::AdvertiseAdmin as usize => self.advertise_admin(),
            index => self.text_at(index).to_string(),
        }
    }
}
