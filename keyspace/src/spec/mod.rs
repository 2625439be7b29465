//! The description of commands. One row at the end of its family's file describes a command completely.
//!
//! COMMAND, COMMAND DOCS, dispatch, ACL and the generated documentation all read these tables. Whether a command writes
//! follows from its handler's type, so that flag cannot be wrong.

mod behavior;
mod command;
mod key_spec;
mod keys;
mod permission;
mod syntax;

pub use self::behavior::{Join, Keywords, Pop, Record, Sharding, Wakes};
pub use self::command::{
    Access, Command, Deprecated, Group, Handler, HasAccess, Meta, ReadFn, Script, ScriptCode, Work, WriteFn, resolve,
};
pub use self::key_spec::{Begin, Find, FindKeys, KeyAt, KeySpec};
pub use self::keys::{keys_of, legacy_range};
pub use self::syntax::{Arg, ArgKind};
pub use crate::base::flags::{acl, flag, key};
