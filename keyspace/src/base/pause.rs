//! CLIENT PAUSE as a part of a tenant's metadata. `keyspace/pause.rs` enforces it.
//!
//! Two settings that no client can name carry it. A unit sets [`REQUEST`], and the state stores the resulting
//! [`Pause`] under [`STORED`].

/// The name under which a unit carries a [`PauseChange`].
pub const REQUEST: &str = "pause-clients";
/// The name of the setting that holds the pause.
pub const STORED: &str = "paused-until";

/// The whole reply to a unit that has not run because of a pause. No reply of a command equals it, because those end
/// with a newline.
pub(crate) const PAUSED: &[u8] = b"-PAUSED";

/// A century: practically forever, but safe to add to any time.
const LONGEST_MS: u64 = 100 * 365 * 24 * 3600 * 1000;

/// Which commands a pause delays. The stricter kind is the greater one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PauseKind {
    /// Only those that may write or publish.
    Write,
    /// All commands.
    All,
}

/// A pause that has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// What it delays.
    pub kind: PauseKind,
    /// Its end, in group time.
    pub end_ms: u64,
}

impl Pause {
    /// Whether it has not ended at this time.
    pub fn lasts_at(self, now_ms: u64) -> bool {
        now_ms < self.end_ms
    }

    /// Decodes the value of [`STORED`].
    #[inline]
    pub(crate) fn of_setting(value: i64) -> Option<Self> {
        (value > 0).then(|| unpack(value)).map(|(kind, end_ms)| Self { kind, end_ms })
    }

    /// Encodes the value of [`STORED`].
    pub(crate) fn to_setting(pause: Option<Self>) -> i64 {
        pause.map_or(0, |pause| pack(pause.kind, pause.end_ms))
    }
}

/// CLIENT PAUSE or CLIENT UNPAUSE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseChange {
    /// Begins a pause, or extends the present one.
    Begin {
        /// What it delays.
        kind: PauseKind,
        /// It counts from the time of the change.
        duration_ms: u64,
    },
    /// Ends the present pause.
    End,
}

impl PauseChange {
    /// The pause after this change. As in Redis, the later end and the stricter kind win.
    pub fn applied_to(self, present: Option<Pause>, now_ms: u64) -> Option<Pause> {
        let Self::Begin { kind, duration_ms } = self else { return None };

        // `now_ms` is rounded down, and the pause must not be shorter than requested.
        let end_ms = now_ms.saturating_add(duration_ms.min(LONGEST_MS) + u64::from(duration_ms > 0));
        let pause = match present.filter(|present| present.lasts_at(now_ms)) {
            Some(present) => Pause { kind: kind.max(present.kind), end_ms: end_ms.max(present.end_ms) },
            None => Pause { kind, end_ms },
        };
        pause.lasts_at(now_ms).then_some(pause)
    }

    /// Decodes the value of [`REQUEST`].
    pub(crate) fn of_setting(value: i64) -> Self {
        if value < 0 {
            return Self::End;
        }
        let (kind, duration_ms) = unpack(value);
        Self::Begin { kind, duration_ms }
    }

    /// Encodes the value of [`REQUEST`].
    pub fn to_setting(self) -> i64 {
        match self {
            Self::Begin { kind, duration_ms } => pack(kind, duration_ms),
            Self::End => -1,
        }
    }
}

fn pack(kind: PauseKind, time_ms: u64) -> i64 {
    time_ms.min(u64::MAX >> 2).cast_signed() << 1 | i64::from(kind == PauseKind::All)
}

fn unpack(value: i64) -> (PauseKind, u64) {
    let kind = if value & 1 == 1 { PauseKind::All } else { PauseKind::Write };
    (kind, value.cast_unsigned() >> 1)
}
