//! The identity of this member: its cluster, its id and its *incarnation*, a UUID that tells it from any other process
//! that has had the same id.
//!
//! This file has the identity and its stored form. `first_start.rs` gives one to an empty directory, and `log_owner.rs`
//! checks that the log in a directory belongs to it.
//!
//! The identity is on disk before the member votes or acknowledges entries under it. Invariants: a member never creates
//! its group a second time, and never continues under an id whose log is lost.

pub(super) mod first_start;
mod founding;
pub(super) mod log_owner;

use anyhow::{Context, bail};
use quorate_common::config::Settings;
use quorate_raft::{Identity, Member, Start as GroupStart};
use quorate_storage::disk::Disk;
use quorate_storage::identity::{DataDir, Identity as Stored};
use uuid::Uuid;

use super::layout::NEW_GROUP;

/// A stored flag: the member creates its group, and the first entries may not have reached the log yet.
const FOUNDING: u64 = 1;
/// A stored flag: the log has been created, so a missing one means data loss.
const HAS_LOG: u64 = 2;

/// The name of the stored note with the incarnation.
const INCARNATION_NOTE: &str = "incarnation";
/// The name of the stored note with the salt of the log, which identifies this member's files in any directory.
const LOG_SALT_NOTE: &str = "log";
/// The name of the stored note, without content, that marks a witness.
const WITNESS_NOTE: &str = "witness";

/// The identity of this member, as known before its group opens.
pub(super) struct MemberIdentity {
    pub(super) cluster: Uuid,
    pub(super) member: u64,
    incarnation: Uuid,
    /// [`FOUNDING`], [`HAS_LOG`], or neither for a member that has just joined.
    flags: u64,
    /// `None` until the log exists or, if an older version created it, until the next start.
    log_salt: Option<u64>,
    /// The member has joined as a witness, and stays one.
    is_witness: bool,
}

impl MemberIdentity {
    /// The identity of the only member of a cluster that a restore or a recovery creates. Its log is written before its
    /// first start.
    pub(super) fn of_new_cluster(member: u64) -> Self {
        Self {
            cluster: Uuid::new_v4(),
            member,
            incarnation: Uuid::new_v4(),
            flags: HAS_LOG,
            log_salt: None,
            is_witness: false,
        }
    }

    pub(super) fn for_raft(&self) -> Identity {
        Identity { cluster: self.cluster, member: self.member, incarnation: self.incarnation }
    }

    /// Whether the member had a log before this start, and so may have data to load.
    pub(super) fn has_run_before(&self) -> bool {
        self.flags & HAS_LOG != 0
    }

    /// Whether the member has only the log of the meta group.
    pub(super) fn is_witness(&self) -> bool {
        self.is_witness
    }

    /// Whether this start creates the cluster.
    pub(super) fn is_founder(&self) -> bool {
        self.flags & FOUNDING != 0
    }

    /// How the meta group starts on a member with these addresses.
    pub(super) fn group_start(&self, addresses: Member) -> GroupStart {
        let member = Member { incarnation: self.incarnation, wants_vote: true, ..addresses };
        if self.is_founder() { GroupStart::Bootstrap(member) } else { GroupStart::Open(member) }
    }

    /// This identity with the salt of the member's current log.
    pub(super) fn with_log_salt(self, log_salt: Option<u64>) -> Self {
        Self { log_salt, ..self }
    }

    pub(super) fn to_stored(&self) -> Stored {
        let incarnation = (INCARNATION_NOTE.into(), self.incarnation.as_bytes().to_vec());
        let log_salt = self.log_salt.map(|salt| (LOG_SALT_NOTE.into(), salt.to_le_bytes().to_vec()));
        let witness = self.is_witness.then(|| (WITNESS_NOTE.into(), Vec::new()));
        Stored {
            group_uuid: *self.cluster.as_bytes(),
            member_id: self.member,
            flags: self.flags,
            notes: [incarnation].into_iter().chain(log_salt).chain(witness).collect(),
        }
    }

    fn from_stored(stored: &Stored) -> anyhow::Result<Self> {
        let note = |wanted| stored.notes.iter().find(|(name, _)| name == wanted).map(|(_, bytes)| bytes.as_slice());

        let incarnation = note(INCARNATION_NOTE)
            .and_then(|bytes| Uuid::from_slice(bytes).ok())
            .context("the identity file has no incarnation: this program did not write it")?;
        let log_salt = note(LOG_SALT_NOTE)
            .map(|bytes| bytes.try_into().map(u64::from_le_bytes))
            .transpose()
            .context("the identity file has an unknown log salt format")?;

        Ok(Self {
            cluster: Uuid::from_bytes(stored.group_uuid),
            member: stored.member_id,
            incarnation,
            flags: stored.flags,
            log_salt,
            is_witness: note(WITNESS_NOTE).is_some(),
        })
    }
}

/// Reads the identity of a directory. `None` if it belongs to no member.
pub(super) fn read(dir: &DataDir) -> anyhow::Result<Option<MemberIdentity>> {
    dir.identity()?.map(|stored| MemberIdentity::from_stored(&stored)).transpose()
}

/// Like [`read`], but fails if the member must not start with these settings. This needs no lock on the directory.
pub(super) fn read_for_start(disk: &dyn Disk, settings: &Settings) -> anyhow::Result<Option<MemberIdentity>> {
    let path = settings.dir();
    if path.join(NEW_GROUP).exists() {
        bail!("the recovery of {0} was interrupted: complete it with quorate recover --dir {0}", path.display());
    }

    let Some(stored) = DataDir::identity_in(disk, &path)? else { return Ok(None) };
    let identity = MemberIdentity::from_stored(&stored)?;

    if let Some(expected) = settings.expected_group().filter(|expected| **expected != identity.cluster.to_string()) {
        bail!(
            "{} belongs to cluster {}, but 'expected-group' is {expected}; nothing was changed. Check 'dir'. If \
             'quorate restore' or 'quorate recover' has created this cluster, set 'expected-group' to its UUID",
            path.display(),
            identity.cluster,
        );
    }
    if settings.joins_as_witness() && !identity.is_witness {
        bail!(
            "{} belongs to member {}, which has the data and cannot become a witness; nothing was changed. Start it \
             without --witness, or remove it from the cluster and let it join again with an empty directory",
            path.display(),
            identity.member,
        );
    }
    Ok(Some(identity))
}
