//! The JSON types of the admin interface: requests, responses and errors. The command line uses them, too.
//!
//! The admin port turns an HTTP request into a [`Request`]. The member answers it itself, or passes it as JSON to the
//! leader of the group that the request concerns ([`Request::needs_leader`]).
//!
//! A type whose name ends in `View` is a response, or a part of one; it has nothing to do with a keyspace's views.
//!
//! Invariant: members and programs of different versions exchange these types. So a new field of a response is optional
//! or has a default. Bodies of requests reject unknown fields, so a new field of a request is omitted while it is
//! unset.

mod error;
#[doc(hidden)]
pub mod extension;
mod joining;
mod members;
mod shards;
mod tenants;

use quorate_link::links::{Origin, Resume};
use quorate_link::promote::Promote;
pub use quorate_link::sites::SiteRequest;
use quorate_link::verify::Cursor;
use serde::{Deserialize, Serialize};

pub use self::error::ApiError;
pub use self::joining::{AddMember, AddedView, AddressView, Candidate, NotJoined, WantedRole, address_view};
pub use self::members::{
    CheckView, CheckedMemberView, LostMajority, MemberView, MembersView, NO_DATA, ProgressView, StatusView, TransferTo,
};
pub use self::shards::{HostView, PermitOptions, ReplicaView, ReshardingView, ShardRequest, ShardView, ShardsView};
pub use self::tenants::{FlashView, IndexFailureView, IndexView, TenantOptions, TenantRequest, TenantView};

/// A request to the admin service, over HTTP or from a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Request {
    /// The status of this member.
    Status,
    /// The recent activity of this member, for the dashboard.
    Activity,
    /// Write a backup to this member's `backup-dir`.
    Backup,
    /// The list of members.
    Members,
    /// Add a member.
    Add(AddMember),
    /// Make a learner a voter.
    Promote {
        /// Its id.
        id: u64,
    },
    /// Remove a member.
    Remove {
        /// Its id.
        id: u64,
    },
    /// Transfer leadership.
    Transfer(TransferTo),
    /// Take a checkpoint on this member.
    Snapshot,
    /// Compare the data of all members.
    Check,
    /// End a dispute in favor of one member's data.
    EndDispute {
        /// Its id.
        trust: u64,
    },
    /// Give the user `default` all permissions again, for an operator who is locked out. Any member proposes this like
    /// a client's write.
    ResetDefaultUser,
    /// Confirm with a majority that this member leads. The health checks of other members send this.
    Barrier,
    /// Look at the link to a Redis source, or change it.
    Link(LinkRequest),
    /// Look at the site, or change it.
    Site(SiteRequest),
    /// Look at the tenants, or change them.
    Tenant(TenantRequest),
    /// Look at the placement, or change it.
    Shards(ShardRequest),
}

impl Request {
    /// Whether a member that gets this request from a client has to pass it to the leader.
    pub fn needs_leader(&self) -> bool {
        let is_answered_locally = matches!(
            self,
            Self::Status
                | Self::Activity
                | Self::Backup
                | Self::Snapshot
                | Self::ResetDefaultUser
                | Self::Tenant(TenantRequest::List)
        );
        !is_answered_locally
    }
}

/// A request about the group's link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkRequest {
    /// The link's state.
    Status,
    /// Follow a source.
    Start(Origin),
    /// Continue after the link has stopped.
    Resume(Resume),
    /// Compare some keys with the source.
    Verify(Cursor),
    /// Stop following the source, and accept the writes of clients.
    Promote(Promote),
    /// Remove the link.
    Cancel,
}
