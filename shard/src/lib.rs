//! What exists once for each Raft group.
//!
//! | module | contents |
//! |---|---|
//! | [`engine`] | the keyspace as the group's state machine |
//! | [`executor`] | routing of commands to the leader and back |
//! | [`backup`] | backups |

pub mod backup;
pub mod engine;
pub mod executor;
