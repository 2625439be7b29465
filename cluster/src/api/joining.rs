//! The admin interface's types for a process that becomes a member.
//!
//! The process sends an [`AddMember`] to any member, and stores the identity in the [`AddedView`] that it gets back
//! ([`mod@crate::join`]). Until then, its own admin port answers [`NotJoined`], from which the initial members of a new
//! cluster learn of each other.

use hmac::{Hmac, KeyInit, Mac};
use quorate_keyspace::Level;
use quorate_raft::{Member, MemberId};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use super::error::ApiError;

/// The role of a new member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WantedRole {
    /// Becomes a voter once it has caught up.
    #[default]
    Voter,
    /// Never votes.
    Learner,
}

/// Body of `POST /v1/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddMember {
    /// Address for peers.
    pub peer: String,
    /// Address for clients.
    pub client: String,
    /// Address of the admin port.
    pub admin: String,
    /// Voter or learner.
    #[serde(default)]
    pub role: WantedRole,
    /// The highest feature level that the new member supports. Builds without feature levels omit this field, and
    /// reject requests that contain it: see [`AddMember::for_old_group`].
    #[serde(default, skip_serializing_if = "is_zero_level")]
    pub level: Level,
    /// Proves that the new member has the group's `secret`: see [`AddMember::prove`]. Without it, the group detects a
    /// wrong secret only when it connects to the member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
}

fn is_zero_level(level: &Level) -> bool {
    *level == 0
}

impl AddMember {
    /// Converts the request for a group of older builds, which reject its newest field. `None` if `refusal` has another
    /// reason, or if no field is left to omit.
    pub fn for_old_group(&self, refusal: &ApiError) -> Option<Self> {
        if refusal.code != "bad_request" {
            return None;
        }

        // The refusal does not say which field is unknown, so each attempt omits one more, the newest first.
        if self.proof.is_some() {
            Some(Self { proof: None, ..self.clone() })
        } else if self.level > 0 {
            Some(Self { level: 0, ..self.clone() })
        } else {
            None
        }
    }

    /// Adds the proof for this secret.
    #[must_use]
    pub fn prove(self, secret: &str) -> Self {
        Self { proof: Some(self.proof_for(secret)), ..self }
    }

    /// Whether the proof fits this secret. A request without a proof passes, because older builds send none.
    pub fn fits(&self, secret: &str) -> bool {
        self.proof.as_ref().is_none_or(|proof| *proof == self.proof_for(secret))
    }

    /// A keyed hash of the peer address, which does not reveal the secret. It is not a credential, because anyone who
    /// intercepts it could replay it. It only detects a wrong setting early.
    fn proof_for(&self, secret: &str) -> String {
        let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).expect("HMAC takes keys of any length");
        mac.update(b"quorate join: ");
        mac.update(self.peer.as_bytes());
        mac.finalize().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// The state of a process that belongs to no group yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// A random number that identifies this run of the process, so that others notice a restart.
    pub run: u64,
    /// The value of `--initial-members`, sorted.
    pub initial_members: Vec<String>,
    /// Whether the process has asked a group to add it. It may already be a member.
    pub joining: bool,
}

/// The response to every request while the process belongs to no group: an error, and the state that [`crate::forming`]
/// needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotJoined {
    /// The error.
    #[serde(flatten)]
    pub error: ApiError,
    /// The process.
    pub candidate: Candidate,
}

/// The addresses of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressView {
    /// Its id.
    pub id: u64,
    /// Address for peers.
    pub peer: String,
    /// Address for clients.
    pub client: String,
    /// Address of the admin port.
    pub admin: String,
}

/// The addresses of a member.
pub fn address_view(id: MemberId, member: &Member) -> AddressView {
    AddressView { id, peer: member.peer.clone(), client: member.client.clone(), admin: member.admin.clone() }
}

/// Response to `POST /v1/members`: the identity that the new member stores, and its peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedView {
    /// The new id. The group never assigns it again.
    pub id: u64,
    /// The group's UUID.
    pub group: String,
    /// A random UUID, which both the group and the member's data directory store. A member that has lost its disk no
    /// longer has it, so the group notices that loss.
    pub incarnation: String,
    /// All members, including the new one.
    pub members: Vec<AddressView>,
}
