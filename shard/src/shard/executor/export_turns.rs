//! Limits how many exports run at once, because each has a thread and a view. Full syncs of Redis replicas and
//! migrations of large keys count as exports.

use std::sync::Arc;

use quorate_common::memory::{Headroom, Need, Reservation};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of exports in progress for one tenant.
const EXPORTS_OF_TENANT: usize = 8;
/// Maximum number of exports in progress for all tenants of a member.
const EXPORTS_OF_MEMBER: usize = 32;
/// The approximate buffers of an export. Its view has an account of its own.
const BUFFER_BYTES: u64 = 2 << 20;

/// The exports that may still begin.
#[derive(Clone)]
pub(super) struct ExportLimits {
    of_tenant: Arc<Semaphore>,
    of_member: Arc<Semaphore>,
}

/// The right to run one export, until this is dropped.
pub(crate) struct ExportTurn {
    _of_tenant: OwnedSemaphorePermit,
    _of_member: OwnedSemaphorePermit,
    _buffers: Reservation,
}

impl Default for ExportLimits {
    fn default() -> Self {
        Self {
            of_tenant: Arc::new(Semaphore::new(EXPORTS_OF_TENANT)),
            of_member: Arc::new(Semaphore::new(EXPORTS_OF_MEMBER)),
        }
    }
}

impl ExportLimits {
    /// The limits of another tenant of the same member.
    pub(super) fn for_neighbour(&self) -> Self {
        Self { of_member: self.of_member.clone(), ..Self::default() }
    }

    /// Waits until both limits allow another export, and the member has the memory for it.
    pub(super) async fn into_turn(self, headroom: &Headroom) -> Option<ExportTurn> {
        // The tenant's limit comes first, so that its waiting exports take no turn from other tenants.
        let of_tenant = self.of_tenant.acquire_owned().await.ok()?;
        let of_member = self.of_member.acquire_owned().await.ok()?;

        let mut buffers = headroom.reserve(Need::Export, BUFFER_BYTES).await.ok()?;
        buffers.note_allocated();
        Some(ExportTurn { _of_tenant: of_tenant, _of_member: of_member, _buffers: buffers })
    }
}
