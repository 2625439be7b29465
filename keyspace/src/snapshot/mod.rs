//! Encodes and decodes views, for checkpoints, snapshots and digests.

mod chunks;
mod descriptors;
mod outline;
mod pack;
mod restore;
mod sections;

pub use self::chunks::digest_of;
pub use self::descriptors::{Described, Description, Saving};
pub use self::restore::stream::{KeyStream, StreamedKey};
pub use self::restore::{Decoded, Decoder, Restore};
pub use crate::chunking::Change;
pub use crate::state::blocking::call_report::CallReport;
pub use crate::state::view::View;
