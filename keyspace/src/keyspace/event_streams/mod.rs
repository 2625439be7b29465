//! Applies the parts of entries that concern event streams. [`crate::event_streams`] has the protocol.
//!
//! | file | job |
//! |---|---|
//! | `inbox.rs` | appends to a stream that this shard owns, and keeps it within its limits |
//! | `publish.rs` | passes the events of a unit on, and runs the steps of the protocol |
//! | `handover.rs` | keeps the order of events when their keys are changed elsewhere, or get other slots |

mod handover;
mod inbox;
mod publish;

use crate::keyspace::Keyspace;

impl Keyspace {
    /// Whether the tenant has a rule for an event stream.
    #[doc(hidden)]
    #[inline]
    pub fn has_event_rules(&self) -> bool {
        !self.state.event_rules().is_empty()
    }
}
