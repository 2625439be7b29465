//! One member's access to the catalog and to the other members.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::{Catalog, CatalogChange, ChangeError, MemberId, services};
use quorate_shard::member::Member;
use quorate_shard::shard::executor::Executor;
use serde_json::Value;

use crate::api::{ApiError, Request};
use crate::peers::{decode_answer, encode_request};
use crate::placer::Sightings;

/// The cluster as one member sees it. Only the leader of the meta group can change it.
pub struct Cluster {
    /// This member.
    pub member: Arc<Member>,
    pub(crate) sightings: Mutex<Sightings>,
}

impl Cluster {
    /// The member need not be open yet.
    pub fn new(member: Arc<Member>) -> Self {
        Self { member, sightings: Mutex::default() }
    }

    /// The meta group.
    ///
    /// # Errors
    /// Until this member has loaded its replica.
    pub fn meta(&self) -> Result<&Arc<Executor>, ApiError> {
        self.member.meta().filter(|meta| meta.group().replica_number().is_some()).ok_or_else(ApiError::loading)
    }

    /// The cluster's feature level, or the error for a member that does not know it yet.
    #[doc(hidden)]
    pub fn level(&self) -> Result<quorate_keyspace::Level, ApiError> {
        let engine = self.meta()?.engine();
        if engine.is_level_known() { Ok(engine.level()) } else { Err(ApiError::loading()) }
    }

    /// Sends a request to another member, which answers it itself.
    pub(crate) async fn ask(&self, to: MemberId, request: &Request, timeout: Duration) -> Result<Value, ApiError> {
        let (meta, body, never) = (self.meta()?, encode_request(request)?, std::future::pending());
        let answer = meta.node().call_unless(to, meta.group().service(services::ADMIN), body, timeout, never).await?;
        decode_answer(&answer.concat())
    }

    /// Computes a change from the latest catalog and the voters, and commits it. Returns the catalog before it. No
    /// member is added or removed meanwhile.
    pub(crate) async fn change_catalog(
        &self,
        change: impl FnOnce(&Catalog, Vec<MemberId>) -> Result<CatalogChange, ApiError>,
    ) -> Result<Catalog, ApiError> {
        let group = self.meta()?.group();
        group.read_index().await?;
        let _kept = group.keep_members().await?;
        let catalog = group.catalog();
        match group.change_catalog(catalog.version, change(&catalog, group.voters())?).await {
            Err(ChangeError::Unknown(why)) => {
                Err(ApiError::new(504, "unknown_outcome", why, "the change may have taken effect: list the tenants"))
            }
            changed => Ok(changed.map(|()| catalog)?),
        }
    }
}
