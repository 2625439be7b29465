//! Describes a call for the permission check.

use super::behavior::Keywords;
use super::command::{Command, HasAccess, Meta};
use super::key_spec::{Begin, KeyAt};
use super::keys::keys_of;
use crate::acl::Request;
use crate::base::args::is;
use crate::base::flags::key;

impl Meta {
    /// A call of this command, which has these flags and categories.
    pub fn request<'a>(&self, flags: u32, categories: u32, args: &'a [&'a [u8]]) -> Request<'a> {
        // A call whose keys cannot be found is invalid, and its handler rejects it.
        let mut keys = keys_of(self, args).unwrap_or_default();
        match self.keywords {
            Keywords::AfterGroup => keys = streams(args, self.keys[0].flags),
            Keywords::Repeated => keys = self.all_after_keywords(args),
            Keywords::First => {}
        }
        // `redis.acl_check_cmd` may ask about a call with too few arguments.
        keys.retain(|(at, _)| *at < args.len());
        Request { args, flags, categories, keys }
    }

    fn all_after_keywords(&self, args: &[&[u8]]) -> Vec<KeyAt> {
        let mut keys = Vec::new();
        for spec in self.keys.iter().filter(|spec| spec.flags & key::NOT_KEY == 0) {
            match spec.begin {
                Begin::Index(at) => keys.push((at as usize, spec.flags)),
                Begin::Keyword(word, from) => {
                    let after = (from as usize + 1..args.len()).filter(|at| is(args[at - 1], word));
                    keys.extend(after.map(|at| (at, spec.flags)));
                }
                Begin::Unknown => {}
            }
        }
        keys
    }
}

/// The keys of XREADGROUP, whose group or consumer may be named STREAMS.
fn streams(args: &[&[u8]], flags: u32) -> Vec<KeyAt> {
    let mut at = 1;
    while args.get(at).is_some_and(|word| !is(word, "streams")) {
        at += if is(args[at], "group") { 3 } else { 1 };
    }
    let count = args.len().saturating_sub(at + 1) / 2;
    (at + 1..=at + count).map(|at| (at, flags)).collect()
}

impl<H: HasAccess> Command<H> {
    /// A call of this command.
    pub fn request<'a>(&self, args: &'a [&'a [u8]]) -> Request<'a> {
        self.meta.request(self.flags(), self.acl(), args)
    }
}
