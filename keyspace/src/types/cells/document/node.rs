//! The content of a write in a document's cell, and its expansion.

use quorate_json::{Document, MAX_DEPTH, Node as TextNode, parse};
use xxhash_rust::xxh3::xxh3_64;

use super::name::{self, Step};
use crate::base::wire::{self, Reader};
use crate::types::cells::cell::{bytes_of, join};
use crate::types::cells::{Author, Cell, Content, Share, position};

/// The first byte of a node. No JSON text begins with one of these, also not with [`INHERITED`] added.
const WHOLE: u8 = 1;
const OBJECT: u8 = 2;
const ARRAY: u8 = 3;
const INHERITED: u8 = 4;

/// Leaves room for the members that follow.
const MAX_ORDER: u64 = 1 << 62;

/// What a write says about its value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Value<'a> {
    /// Its canonical text.
    Whole(&'a [u8]),
    /// An object whose members have cells.
    Object,
    /// An array whose elements have cells. The tag is a hash of the expanded text, or 0 if there was none.
    Array { tag: u64 },
}

impl Value<'_> {
    pub(super) fn is_object(self) -> bool {
        matches!(self, Self::Object | Self::Whole([b'{', ..]))
    }

    pub(super) fn is_expanded(self) -> bool {
        !matches!(self, Self::Whole(_))
    }
}

/// The content of a write.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a> {
    pub(crate) value: Value<'a>,
    /// The members of an object are sorted by this, and then by their names.
    pub(crate) order: u64,
    /// Whether it is a part of its parent's write.
    pub(crate) is_inherited: bool,
}

impl<'a> Node<'a> {
    /// The node of a live write.
    pub(super) fn of(share: &'a Share) -> Self {
        Self::read(bytes_of(share)).expect("invariant: a stored cell is valid")
    }

    fn read(bytes: &'a [u8]) -> Option<Self> {
        let Some((code, rest)) = bytes.split_first().filter(|(code, _)| **code <= ARRAY | INHERITED) else {
            return Some(Self { value: Value::Whole(bytes), order: 0, is_inherited: false });
        };

        let mut reader = Reader::new("node", rest);
        let order = reader.u64().ok()?;
        let value = match code & !INHERITED {
            WHOLE => Value::Whole(reader.take(reader.left()).ok()?),
            OBJECT => Value::Object,
            ARRAY => Value::Array { tag: reader.u64_le().ok()? },
            _ => return None,
        };
        Some(Self { value, order, is_inherited: code & INHERITED != 0 })
    }

    /// Its bytes in the cell with this name. A whole document is only its text.
    pub(crate) fn content(self, name: &[u8]) -> Content {
        let (code, rest) = match self.value {
            Value::Whole(text) if name.is_empty() => return Content::Bytes(text.to_vec()),
            Value::Whole(text) => (WHOLE, text),
            Value::Object => (OBJECT, &[][..]),
            Value::Array { tag } => (ARRAY, &tag.to_le_bytes()[..]),
        };

        let mut bytes = vec![if self.is_inherited { code | INHERITED } else { code }];
        wire::put_u64(&mut bytes, self.order);
        bytes.extend_from_slice(rest);
        Content::Bytes(bytes)
    }
}

/// Whether a cell of a document can have this name and these shares.
pub(crate) fn is_valid_node(name: &[u8], shares: &[Share]) -> bool {
    let fits = |node: Node<'_>| {
        let levels = match node.value {
            Value::Whole(text) => parse(text, None).ok().filter(|json| json.text == text).map(|json| json.depth()),
            Value::Object | Value::Array { .. } => Some(1),
        };
        let has_parent = !name.is_empty() || !node.is_inherited;
        levels.is_some_and(|levels| name::depth(name) + levels <= MAX_DEPTH) && node.order <= MAX_ORDER && has_parent
    };
    let allows_share = |share: &Share| match &share.content {
        Content::Cancelled => true,
        Content::Visible => name.is_empty(),
        Content::Bytes(bytes) => {
            Node::read(bytes).is_some_and(|node| fits(node) && node.content(name) == share.content)
        }
    };
    name::is_valid(name) && shares.iter().all(allows_share)
}

/// Whether a cell has only writes of whole documents, which is all that sites below feature level 9 know.
pub(crate) fn is_whole_document(name: &[u8], shares: &[Share]) -> bool {
    let is_whole = |share: &Share| Node::read(bytes_of(share)).is_some_and(|node| !node.value.is_expanded());
    name.is_empty() && shares.iter().all(|share| share.run == 0 && is_whole(share))
}

/// The children of an object or an array: the text of each name, which an element lacks, and of each value.
pub(crate) fn children_of(text: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    const UNLIMITED: &str = "invariant: canonical text can be read without a limit";
    let owned = text.to_vec();
    let document = Document::new(&owned, usize::MAX);

    let name_and_text = |child: TextNode| {
        let range = document.range(child).expect(UNLIMITED);
        (document.name(child).to_vec(), text[range].to_vec())
    };
    document.children(TextNode::ROOT, 0).map(|child| name_and_text(child.expect(UNLIMITED))).collect()
}

/// Expands a write in the cell with this name, if it is a whole object or array. Returns what each child inherits.
pub(super) fn expand(name: &[u8], share: &mut Share) -> Vec<(Vec<u8>, Share)> {
    let node = Node::of(share);
    let Value::Whole(text @ [b'{' | b'[', ..]) = node.value else { return Vec::new() };
    let value = if node.value.is_object() { Value::Object } else { Value::Array { tag: xxh3_64(text) | 1 } };
    let prefix = name::below(name, 1);

    let inherit = |(index, (member, text)): (u64, (Vec<u8>, Vec<u8>))| {
        let (child, order) = match value {
            Value::Array { tag } => (name::child(&prefix, Step::Element(&position::within_write(index, tag))), 0),
            _ => (name::child(&prefix, Step::Member(&member)), index + 1),
        };
        let content = Node { value: Value::Whole(&text), order, is_inherited: true }.content(&child);
        (child, Share { site: share.site, written: share.written, time_ms: share.time_ms, content, ..Share::default() })
    };
    let children = (0..).zip(children_of(text)).map(inherit).collect();

    share.content = Node { value, ..node }.content(name);
    children
}

impl Cell {
    /// The node of the write that wins.
    pub(crate) fn node(&self) -> Option<Node<'_>> {
        self.winner().map(Node::of)
    }

    /// The place of a member among its siblings. One that has only increments comes first.
    pub(crate) fn order(&self) -> u64 {
        self.node().map_or(0, |node| node.order)
    }

    /// Expands the write that wins, for a change within it. That change cancels the others, which are not visible.
    pub(crate) fn expand_winner(&mut self, name: &[u8], revision: u64) -> Vec<(Vec<u8>, Share)> {
        let winner = self.winner().map(|share| share.site);
        let mut children = Vec::new();
        for share in &mut self.shares {
            if Some(share.site) == winner {
                children = expand(name, share);
            } else {
                share.cancel_write();
            }
        }

        (self.changed, self.source) = (revision, 0);
        children
    }

    /// Lets a write of the running command count as earlier, and returns whether there is one. That command may remove
    /// it, and then write a parent. The children inherit that revision, and must not meet a tombstone with it.
    pub(crate) fn backdate(&mut self, author: Author) -> bool {
        let current =
            self.shares.iter_mut().find(|share| (share.site, share.written) == (author.site, author.revision));
        current.map(|share| share.written -= 1).is_some()
    }

    /// Adds what this child gets from an expansion.
    pub(crate) fn inherit(&mut self, share: Share, revision: u64) {
        self.shares = join(&self.shares, &[share]);
        (self.changed, self.source) = (revision, 0);
    }
}
