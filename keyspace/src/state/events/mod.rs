//! The state of event streams. [`crate::event_streams`] explains how the parts work together.

mod capture;
mod entries;
pub(crate) mod queues;
pub(crate) mod rules;
mod stored_rules;
mod stream_keys;
