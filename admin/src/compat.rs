//! The names and functions of earlier releases. Nothing in the project uses them.

pub use quorate_cluster::api::{AddedView, ApiError, MemberView, MembersView, StatusView};
pub use quorate_cluster::join::{Identity, join};
pub use quorate_cluster::{api, forming, join, leave, moved, waiting};
