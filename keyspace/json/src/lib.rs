//! JSON documents as *canonical text*: the compact form that `JSON.GET` returns. There is no tree. A value is an offset
//! in the text, and a change is a list of [`Edit`]s.
//!
//! Writes and scripts depend on this crate, so only a new feature level can change its results or the work that it
//! counts.
//!
//! | module | contents |
//! |---|---|
//! | `parse`, `cbor`, `number` | turn input into canonical text |
//! | `text` | scans that text, and cuts it into pages |
//! | `document` | finds and reads values, and counts the work |
//! | `path`, `select` | parse and evaluate paths |
//! | `pattern` | compiles and runs regular expressions |
//! | `rules` | the prices and limits of each feature level |
//! | `edit` | computes the edits of changes |
//! | `changes` | finds the values that edits change |

mod cbor;
mod changes;
mod document;
mod edit;
mod error;
mod number;
mod parse;
mod path;
mod pattern;
mod rules;
mod select;
mod text;

pub use cbor::from_cbor;
pub use changes::{Change, ChildChange, PATH_BYTES};
pub use document::{Document, Kind, Layout, Node};
pub use edit::{Edit, splice};
pub use error::{Error, MAX_DEPTH};
pub use number::{Number, Precision};
pub use parse::{Canonical, parse, quote, unquote};
pub use path::Path;
pub use rules::Rules;
pub use text::{Shape, Text, cut};
