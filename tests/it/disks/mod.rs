//! Disks that are full, fail, hang or go back, and when a member syncs. The disk of flash is tested in `flash`.

mod failing_disk;
mod fsync;
mod full_disk;
mod older_copies;
