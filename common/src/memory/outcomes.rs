//! The values that the decisions in `limits/` take and return.

/// Above this percentage of `maxmemory`, replicas with flash unload keys even within their budgets.
pub const SWEEP_PERCENT: u64 = 85;

/// The bytes of a site that evict nothing for now, although they are stored.
#[derive(Clone, Copy, Debug, Default)]
pub struct Deferred {
    /// As a quota counts them.
    pub stored_bytes: u64,
    /// As the member counts them.
    pub heap_bytes: u64,
}

/// Whether a member's clients may call commands that need memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// They may.
    Enough = 1,
    /// They have to wait for eviction.
    Evicting,
    /// They get `-OOM`.
    UsedUp,
}

impl Room {
    /// The inverse of `as u8`.
    pub fn of(number: u8) -> Option<Self> {
        [Self::Enough, Self::Evicting, Self::UsedUp].get(usize::from(number).checked_sub(1)?).copied()
    }
}

/// What happens if a tenant's data grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// It stays within all limits.
    Fits,
    /// It exceeds a limit by this many bytes, so keys are evicted.
    Evicts(u64),
    /// It exceeds a limit by this many bytes, and nothing can be evicted.
    Exceeds(u64),
}

/// Why a replica must not add more of its keys to an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexShortage {
    /// The tenant's indexes are far beyond its `--index-memory`.
    OfTenant,
    /// The member is far beyond `maxmemory`, or about to reach its `memory-limit`.
    OfMember,
}

impl IndexShortage {
    /// The cause and the remedy, for clients and operators.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::OfTenant => {
                "the tenant's indexes exceed its index-memory. Drop an index without DD, delete documents, or raise index-memory"
            }
            Self::OfMember => {
                "the member lacks memory. Drop an index without DD, delete keys, or raise maxmemory and memory-limit"
            }
        }
    }
}

/// A limit on stored data. Feeds carry these numbers.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DataLimit {
    /// The member's `maxmemory`.
    #[default]
    Maxmemory = 0,
    /// The quota of the tenant.
    Quota = 1,
    /// The data that fits into the member's `memory-limit`.
    MemoryLimit = 2,
    /// The data that fits into the `memory-limit` of another member with a replica.
    OtherMember = 3,
    /// The member's `flash-max-bytes`.
    Flash = 4,
    /// The tenant's `index-memory`.
    IndexMemory = 5,
}

impl DataLimit {
    /// The inverse of `as u8`.
    pub fn of(number: u8) -> Option<Self> {
        let all = [Self::Maxmemory, Self::Quota, Self::MemoryLimit, Self::OtherMember, Self::Flash, Self::IndexMemory];
        all.into_iter().find(|limit| *limit as u8 == number)
    }
}
