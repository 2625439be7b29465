//! Links: they copy data into a group, from files or from a live server, and exchange changes between sites.
//!
//! Every file or server becomes a stream of Redis commands, which the keyspace applies exactly once
//! ([`quorate_keyspace::Link`]).
//!
//! | module | contents |
//! |---|---|
//! | [`input`], `spool` | bytes from a file or a socket |
//! | [`rdb`], [`stream`], [`import`] | the formats: RDB files, commands, and files with either |
//! | [`address`], `connection`, `credentials`, `source` | finding and reaching the nodes of a source |
//! | `cluster` | the masters of a Redis Cluster, and keys that move between them |
//! | [`state`], [`links`] | the link's replicated state, and what operators do with it |
//! | [`follow`] | the leader's task that acts as a replica |
//! | `scan`, `notifications` | what that task does if the source refuses replicas |
//! | [`promote`], [`verify`] | the cut-over, and the comparison before it |
//! | [`sites`], `site_status`, `site_checks` | what operators do with a site, what they see of it, and its warnings |
//! | [`site_contacts`] | each member's task that sends messages and reads to other sites, and compares clocks |
//! | [`site_verify`] | the comparison of sites |
//! | [`sender`], `peer`, `window` | the leader's task that sends a site's changes, and its connections |

pub mod address;
mod cluster;
mod connection;
mod credentials;
mod error;
pub mod follow;
pub mod import;
pub mod input;
pub mod links;
mod notifications;
mod peer;
pub mod promote;
pub mod rdb;
mod scan;
pub mod sender;
mod site_checks;
pub mod site_contacts;
mod site_status;
pub mod site_verify;
pub mod sites;
mod source;
mod spool;
pub mod state;
pub mod stream;
pub mod verify;
mod window;

pub use error::Error;
pub use links::Links;
