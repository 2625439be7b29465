//! The way from a request to the code that runs it.
//!
//! [`Catalog`] contains all commands by name. [`admit`] checks that a user may run a command, and is the only source of
//! a [`Permit`], which every handler needs. A server command sees a [`ServerCx`] and its arguments, never a socket.

mod admit;
mod catalog;
mod cx;
pub mod facts;

pub use admit::{Admitted, Call, Permit, Resolved, admit, denial, slices};
pub(crate) use admit::{admit_in, check, explain};
pub use catalog::{Catalog, Class, Entry};
pub use cx::{BoxFuture, ClientCx, LaterFn, NowFn, Place, ServerCx, ServerHandler, SessionOp, ShutdownOptions, read};
