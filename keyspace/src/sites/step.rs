//! The units that change the state of a site, and their replies.

use bytes::Bytes;

use super::page::{OTHER_LIST, REMOVED, ROLLED_BACK, WENT_BACK};
use super::progress::Progress;
use crate::base::error::{CmdError, Corrupt};
use crate::base::number::parse_int;
use crate::base::reply::{Proto, ReplyBuf};
use crate::base::wire::{self, Reader};
use crate::state::sites::peers::{Site, read_text};

/// Maximum number of sites that are not removed.
pub const MAX_SITES: usize = 8;
/// The kind of a unit with a step.
pub(crate) const SITE: u8 = 25;

/// A change of a site, at feature level [`level::SITES`](crate::level::SITES) or higher. Each may be repeated safely.
/// The caller checks the token of a request from another site. There is no `Debug`, because steps hold the token.
///
/// [`Step::Record`] and [`Step::Merge`] are for one shard. The others must run in all shards, in one transaction.
#[derive(Clone)]
pub enum Step<'a> {
    /// Makes the tenant a site. With only itself in the list, it is the first one and must [record](Step::Record) its
    /// keys. With the reply to [`Step::Add`] as the list, it joins, and must be empty.
    Begin {
        /// The secret of all sites.
        token: &'a [u8],
        /// The id of this site.
        own: u16,
        /// See [`Sites::credentials`](super::Sites::credentials).
        credentials: u64,
        /// All sites.
        list: Vec<Site>,
    },
    /// Records the next batch of keys. Replies [`Reply::Recording`] until all have a shadow. If it finds an
    /// oversized element, it fails and removes the site. With several shards, the caller must do that with
    /// [`Step::Leave`].
    Record,
    /// Adds a site that is about to join. Replies with the list.
    Add {
        /// The new site.
        site: Site,
        /// Its number of databases.
        databases: u16,
    },
    /// Merges the list of a peer: from its `SITE HELLO`, or from its reply to ours. Replies with the merged list.
    Hello {
        /// The id of the peer.
        from: u16,
        /// Its list.
        list: Vec<Site>,
    },
    /// Replaces this site's addresses and credentials.
    Set {
        /// See [`Site::addresses`].
        addresses: Vec<String>,
        /// See [`Sites::credentials`](super::Sites::credentials).
        credentials: u64,
    },
    /// Marks the site with this id as removed. This site marks itself when it leaves, or after [`Reply::Removed`].
    Remove(u16),
    /// Pauses the writes of clients before this site leaves, or resumes them.
    Pause(bool),
    /// Drops the sites and the shadows. The keys stay.
    Leave,
    /// Merges a page of a peer.
    Merge {
        /// The page.
        page: &'a [u8],
        /// Whether the member is below `maxmemory`. Otherwise pages may grow the data only by a bounded factor. For
        /// a probe: whether it accepts pages at all. Otherwise the site drops those that it holds back.
        has_memory: bool,
    },
    /// Marks the site with this id as [rolled back](super::Sites::is_rolled_back). It needs
    /// [`level::SITES_V2`](crate::level::SITES_V2).
    RolledBack(u16),
}

impl<'a> Step<'a> {
    /// The unit.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![SITE];
        let mut put = |code: u8, numbers: &[u64], strings: &[&[u8]]| {
            out.push(code);
            numbers.iter().for_each(|number| wire::put_u64(&mut out, *number));
            strings.iter().for_each(|bytes| wire::put_bytes(&mut out, bytes));
        };
        match self {
            Self::Begin { token, own, credentials, list } => {
                put(0, &[(*own).into(), *credentials], &[token, &Site::encode_list(list)]);
            }
            Self::Record => put(1, &[], &[]),
            Self::Add { site, databases } => {
                put(2, &[(*databases).into()], &[&Site::encode_list(std::slice::from_ref(site))]);
            }
            Self::Hello { from, list } => put(3, &[(*from).into()], &[&Site::encode_list(list)]),
            Self::Set { addresses, credentials } => {
                put(4, &[*credentials], &addresses.iter().map(String::as_bytes).collect::<Vec<_>>());
            }
            Self::Remove(id) => put(5, &[(*id).into()], &[]),
            Self::Pause(is_paused) => put(6, &[(*is_paused).into()], &[]),
            Self::Leave => put(7, &[], &[]),
            Self::Merge { page, has_memory } => put(8, &[(*has_memory).into()], &[page]),
            Self::RolledBack(id) => put(9, &[(*id).into()], &[]),
        }
        out.into()
    }

    pub(crate) fn read(mut reader: Reader<'a>) -> Result<Self, Corrupt> {
        let step = match reader.u8()? {
            0 => Self::Begin {
                own: reader.u16()?,
                credentials: reader.u64()?,
                token: reader.bytes()?,
                list: Site::decode_list(reader.bytes()?)?,
            },
            1 => Self::Record,
            2 => Self::Add {
                databases: reader.u16()?,
                site: Site::decode_list(reader.bytes()?)?.pop().ok_or(reader.corrupt("a site is missing"))?,
            },
            3 => Self::Hello { from: reader.u16()?, list: Site::decode_list(reader.bytes()?)? },
            4 => Self::Set { credentials: reader.u64()?, addresses: reader.rest(read_text)? },
            5 => Self::Remove(reader.u16()?),
            6 => Self::Pause(reader.u64()? != 0),
            7 => Self::Leave,
            8 => Self::Merge { has_memory: reader.u64()? != 0, page: reader.bytes()? },
            9 => Self::RolledBack(reader.u16()?),
            _ => return Err(reader.corrupt("unknown step of a site")),
        };
        reader.end().map(|()| step)
    }

    /// The name of the step and the size of its page, for `quorate log dump`.
    pub(crate) fn facts(&self) -> (&'static str, usize) {
        match self {
            Self::Begin { .. } => ("site begin", 0),
            Self::Record => ("site record", 0),
            Self::Add { .. } => ("site add", 0),
            Self::Hello { .. } => ("site hello", 0),
            Self::Set { .. } => ("site set", 0),
            Self::Remove(_) => ("site remove", 0),
            Self::Pause(_) => ("site pause", 0),
            Self::Leave => ("site leave", 0),
            Self::Merge { page, .. } => ("site merge", page.len()),
            Self::RolledBack(_) => ("site rolled back", 0),
        }
    }
}

/// The reply to a [`Step`]. Its bytes are one RESP value, so `SITE` can return them unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The step is done, or the page is merged.
    Done,
    /// This many keys have a shadow, and others may have none yet.
    Recording(u64),
    /// The list of sites.
    List(Vec<Site>),
    /// The page was a probe, or does not fit the cursors. Nothing has changed, and the sender continues from here.
    Resume(Box<Progress>),
    /// The receiver has another list, or does not know the sender yet. Nothing has changed: send `SITE HELLO`, and
    /// retry.
    OtherList,
    /// The receiver has removed the sender. Nothing has changed.
    Removed,
    /// Any other error. The code `SITEVERSION` means that the receiver needs an upgrade.
    Refused(CmdError),
}

impl Reply {
    /// The site that was rolled back, if the site `from` refuses a page for that reason.
    pub fn rolled_back(&self, from: u16) -> Option<u16> {
        let Self::Refused(error) = self else { return None };
        match error.text().strip_prefix(ROLLED_BACK) {
            Some(rest) => rest.split(' ').next()?.parse().ok(),
            None => (error.text() == WENT_BACK.text()).then_some(from),
        }
    }

    /// The reply in RESP.
    pub fn encode(&self) -> Bytes {
        let mut out = ReplyBuf::new(Proto::Resp2);
        self.put(&mut out);
        out.take()
    }

    pub(crate) fn put(&self, out: &mut ReplyBuf) {
        out.bound(usize::MAX);
        match self {
            Self::Done => out.ok(),
            Self::Recording(keys) => out.int(keys.cast_signed()),
            Self::List(list) => out.bulk(&[b"L", &Site::encode_list(list)[..]].concat()),
            Self::Resume(progress) => out.bulk(&[b"P", &progress.encode()[..]].concat()),
            Self::OtherList => out.fail(&OTHER_LIST),
            Self::Removed => out.fail(&REMOVED),
            Self::Refused(error) => out.fail(error),
        }
    }

    /// Decodes a reply in RESP. `None` if it is no reply to a step.
    pub fn decode(reply: &[u8]) -> Option<Self> {
        if let Some(error) = CmdError::of_reply(reply) {
            return Some(match error.text().split(' ').next() {
                Some("SITELIST") => Self::OtherList,
                Some("SITEREMOVED") => Self::Removed,
                _ => Self::Refused(error),
            });
        }
        match reply.strip_suffix(b"\r\n")? {
            b"+OK" => Some(Self::Done),
            [b':', keys @ ..] => Some(Self::Recording(parse_int(keys)?.try_into().ok()?)),
            [b'$', rest @ ..] => match &rest[rest.iter().position(|byte| *byte == b'\n')? + 1..] {
                [b'L', list @ ..] => Site::decode_list(list).ok().map(Self::List),
                [b'P', progress @ ..] => Progress::decode(progress).ok().map(|progress| Self::Resume(progress.into())),
                _ => None,
            },
            _ => None,
        }
    }
}
