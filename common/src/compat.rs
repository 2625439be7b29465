//! The paths and functions of earlier releases. Nothing in the project uses them.

#![allow(missing_docs, reason = "the replacements are documented")]

/// The former place of a part of `memory`.
pub mod headroom {
    use std::sync::Arc;

    pub use crate::memory::{Frees, Headroom, Pressure, Relief, no_room_for_request};
    use crate::memory::{Need, Reservation};

    #[derive(Debug)]
    pub struct BackupTurn {
        _reservation: Reservation,
    }

    #[derive(Debug)]
    pub struct StoreTurn {
        _reservation: Reservation,
    }

    #[derive(Debug)]
    pub struct LargeRequest {
        headroom: Arc<Headroom>,
        reservation: Option<Reservation>,
    }

    // The released guards implement `Drop`. Their reservations do the work.
    impl Drop for BackupTurn {
        fn drop(&mut self) {}
    }

    impl Drop for StoreTurn {
        fn drop(&mut self) {}
    }

    impl Drop for LargeRequest {
        fn drop(&mut self) {}
    }

    impl Headroom {
        pub fn backup_turn(self: &Arc<Self>, data_bytes: u64) -> Option<BackupTurn> {
            Some(BackupTurn { _reservation: self.reserve_backup(data_bytes).ok()? })
        }

        pub async fn store_turn(self: &Arc<Self>) -> StoreTurn {
            StoreTurn { _reservation: self.reserve_store().await }
        }

        pub fn begin_request(self: &Arc<Self>) -> LargeRequest {
            LargeRequest { headroom: self.clone(), reservation: None }
        }

        pub async fn make_room_for(&self, bytes: u64) -> bool {
            self.reserve(Need::Proposal, bytes).await.is_ok()
        }
    }

    impl LargeRequest {
        pub async fn admit(&mut self, bytes: u64) -> bool {
            if self.reservation.as_mut().is_some_and(|reservation| reservation.expect(bytes).is_ok()) {
                return true;
            }

            self.reservation = None;
            self.reservation = self.headroom.reserve(Need::Request, bytes).await.ok();
            self.reservation.is_some()
        }
    }
}
