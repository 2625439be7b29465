//! Computes changes as edits of the text, so that a command can check all of them before it makes any.

use std::borrow::Cow;
use std::ops::Range;

use crate::document::{Document, Kind, Node, TOO_DEEP};
use crate::error::{MAX_DEPTH, Result};
use crate::parse::Canonical;
use crate::path::{Path, PathStep};

/// Replaces a range of a text.
pub struct Edit<'a> {
    /// Empty for an insertion.
    pub range: Range<usize>,
    /// Empty for a removal.
    pub text: Cow<'a, [u8]>,
}

impl<'a> Edit<'a> {
    /// See the fields.
    pub fn new(range: Range<usize>, text: impl Into<Cow<'a, [u8]>>) -> Self {
        Self { range, text: text.into() }
    }

    /// Orders edits, and drops those within a range that another one replaces. Insertions at one offset keep their
    /// order.
    pub fn settle(edits: &mut Vec<Self>) {
        edits.sort_by_key(|edit| (edit.range.start, !edit.range.is_empty(), usize::MAX - edit.range.end));
        let mut end = 0;
        edits.retain(|edit| (edit.range.start >= end).then(|| end = edit.range.end).is_some());
    }

    /// Where a value is after settled edits; `None` if they remove it.
    pub fn moved(edits: &[Self], node: Node) -> Option<Node> {
        let (before, after) = edits.split_at(edits.partition_point(|edit| edit.range.end <= node.at));
        let removes = |edit: &Self| edit.range.start < node.at || edit.range.start == node.at && edit.text.is_empty();
        let at = before.iter().fold(node.at, |at, edit| at + edit.text.len() - edit.range.len());
        (!after.first().is_some_and(removes)).then_some(Node { at, ..node })
    }
}

/// A range of a text after settled edits within it.
pub fn splice(document: &Document<'_>, mut range: Range<usize>, edits: &[Edit<'_>]) -> Vec<u8> {
    let mut out =
        Vec::with_capacity(edits.iter().fold(range.len(), |bytes, edit| bytes + edit.text.len() - edit.range.len()));
    for edit in edits {
        document.pieces(range.start..edit.range.start).for_each(|piece| out.extend_from_slice(piece));
        out.extend_from_slice(&edit.text);
        range.start = edit.range.end;
    }
    document.pieces(range).for_each(|piece| out.extend_from_slice(piece));
    out
}

fn check_depth(around: u8, value: &Canonical) -> Result<()> {
    if usize::from(around) + value.depth > MAX_DEPTH { Err(TOO_DEEP.into()) } else { Ok(()) }
}

impl Canonical {
    /// The levels of arrays and objects in it.
    pub fn depth(&self) -> usize {
        self.depth
    }

    /// Several elements, to insert them together.
    pub fn joined(values: &[Self]) -> Self {
        let text = Vec::from_iter(values.iter().map(|value| &value.text[..])).join(&b',');
        Self { text, depth: values.iter().map(|value| value.depth).max().unwrap_or(0) }
    }
}

impl Document<'_> {
    /// Replaces a value.
    pub fn replace<'v>(&self, node: Node, value: &'v Canonical) -> Result<Edit<'v>> {
        check_depth(node.depth, value)?;
        Ok(Edit::new(self.range(node)?, &value.text))
    }

    /// Adds the member that a path names. No edit if it exists, or its parent does not.
    pub fn create<'v>(&self, path: &Path, value: &'v Canonical) -> Result<Vec<Edit<'v>>> {
        let is_single = |step: &PathStep| {
            matches!(step, PathStep::Names(all) if all.len() == 1)
                || matches!(step, PathStep::Indexes(all) if all.len() == 1)
        };
        if !path.steps.iter().all(is_single) {
            return Err("Err wrong static path".into());
        }
        if !self.select(path)?.is_empty() {
            return Ok(Vec::new());
        }
        let Some((PathStep::Names(names), parents)) = path.steps.split_last() else {
            return Err("ERR array index out of range".into());
        };
        let Some(parent) = self.select_steps(path, parents)?.pop().filter(|node| self.kind(*node) == Kind::Object)
        else {
            return Ok(Vec::new());
        };

        check_depth(parent.depth + 1, value)?;
        let end = self.range(parent)?.end - 1;
        let name = [&b","[..usize::from(self.has_children(parent))], &names[0], b":"].concat();
        Ok(vec![Edit::new(end..end, name), Edit::new(end..end, &value.text)])
    }

    /// Inserts elements before an index, or at the end. Returns the former length of the array.
    pub fn insert<'v>(
        &self,
        array: Node,
        index: Option<i64>,
        values: &'v Canonical,
        edits: &mut Vec<Edit<'v>>,
    ) -> Result<usize> {
        let (len, end) = self.measure(array)?;
        let index = index.map_or(len as i64, |index| if index < 0 { index + len as i64 } else { index });
        let index = usize::try_from(index).ok().filter(|index| *index <= len).ok_or("ERR index out of bounds")?;
        check_depth(array.depth + 1, values)?;

        let comma = &b","[..len.min(1)];
        match if index < len { self.child(array, index)? } else { None } {
            Some(next) => edits.extend([&values.text, comma].map(|text| Edit::new(next.at..next.at, text))),
            None => edits.extend([comma, &values.text].map(|text| Edit::new(end..end, text))),
        }
        Ok(len)
    }

    /// Keeps only the elements or members at these indexes, which must exist.
    pub fn trim(&self, parent: Node, kept: Range<usize>, edits: &mut Vec<Edit<'_>>) -> Result<()> {
        let end = self.range(parent)?.end - 1;
        let kept = match self.child(parent, kept.start)?.filter(|_| !kept.is_empty()) {
            Some(first) => first.start()..self.seek(first.at, kept.len())?.0,
            None => end..end,
        };
        edits.extend([parent.at + 1..kept.start, kept.end..end].map(|range| Edit::new(range, &[])));
        Ok(())
    }

    /// Removes values other than the root. Returns the number of those that are not within another one.
    pub fn remove(&self, mut nodes: Vec<Node>, edits: &mut Vec<Edit<'_>>) -> Result<usize> {
        nodes.sort_unstable();
        let (mut runs, mut count) = (Vec::<Range<usize>>::new(), 0);
        for node in nodes {
            match runs.last_mut() {
                Some(run) if node.at < run.end => continue,
                Some(run) if node.start() == run.end + 1 => run.end = self.range(node)?.end,
                _ => runs.push(node.start()..self.range(node)?.end),
            }
            count += 1;
        }

        // A run of siblings takes one of its commas along.
        let comma_at = |at| usize::from(self.rest(at).first() == Some(&b','));
        edits.extend(runs.into_iter().map(|Range { start, end }| match comma_at(end) {
            0 => Edit::new(start - comma_at(start - 1)..end, &[]),
            _ => Edit::new(start..end + 1, &[]),
        }));
        Ok(count)
    }

    /// Applies a merge patch of RFC 7396 to values. Where they contain each other, the inner ones come first.
    pub fn merge_all(&self, mut nodes: Vec<Node>, patch: &Canonical) -> Result<Vec<Edit<'static>>> {
        nodes.sort_unstable();
        nodes.dedup();

        // The edits are in descending order.
        let mut all = Vec::<Edit<'_>>::new();
        for node in nodes.into_iter().rev() {
            check_depth(node.depth, patch)?;
            let range = self.range(node)?;
            let inner = Vec::from_iter(std::iter::from_fn(|| all.pop_if(|edit| edit.range.start < range.end)));
            if inner.is_empty() {
                all.extend(self.merge(node, patch)?.into_iter().rev());
                continue;
            }

            let text = splice(self, range.clone(), &inner);
            let draft = Document::with_rules(&text, usize::MAX, self.rules());
            all.push(Edit::new(range, splice(&draft, 0..text.len(), &draft.merge(Node::ROOT, patch)?)));
            self.spend(draft.work() + text.len())?;
            self.count_built(patch.text.len(), patch.text.len())?;
        }
        all.reverse();
        Ok(all)
    }

    fn merge(&self, node: Node, patch: &Canonical) -> Result<Vec<Edit<'static>>> {
        let patch = Document::with_rules(&patch.text, usize::MAX, self.rules());
        let mut edits = Vec::new();
        self.merge_value(node, &patch, Node::ROOT, &mut edits)?;
        Edit::settle(&mut edits);

        let built = edits.iter().map(|edit| size_of::<Range<u64>>() + edit.text.len()).sum();
        self.count_built(built, patch.bytes())?;
        self.spend(patch.work()).map(|()| edits)
    }

    fn merge_value(&self, node: Node, patch: &Document<'_>, theirs: Node, edits: &mut Vec<Edit<'_>>) -> Result<()> {
        let mut text = Vec::new();
        if (self.kind(node), patch.kind(theirs)) != (Kind::Object, Kind::Object) {
            patch.put_without_nulls(theirs, &mut text)?;
            edits.push(Edit::new(self.range(node)?, text));
            return Ok(());
        }

        let (mut changes, mut removed, mut members) = (patch.members(theirs)?, Vec::new(), 0);
        for member in self.children(node, 0) {
            let member = member?;
            match changes.remove(self.name(member)) {
                Some(change) if patch.kind(change) == Kind::Null => removed.push(member),
                Some(change) => self.merge_value(member, patch, change, edits)?,
                None => {}
            }
            members += 1;
        }
        let is_empty = self.remove(removed, edits)? == members;

        let (mut added, end) = (Vec::from_iter(changes.into_values()), self.range(node)?.end - 1);
        added.sort_unstable();
        patch.put_members(added, &mut text)?;
        text.splice(..0, (!is_empty && !text.is_empty()).then_some(b','));
        edits.push(Edit::new(end..end, text));
        Ok(())
    }

    fn put_without_nulls(&self, node: Node, out: &mut Vec<u8>) -> Result<()> {
        if self.kind(node) != Kind::Object {
            return self.put(node, out);
        }
        out.push(b'{');
        self.put_members(self.children(node, 0).collect::<Result<_>>()?, out)?;
        out.push(b'}');
        Ok(())
    }

    fn put_members(&self, members: Vec<Node>, out: &mut Vec<u8>) -> Result<()> {
        for (nth, member) in members.into_iter().filter(|member| self.kind(*member) != Kind::Null).enumerate() {
            out.extend([&b","[..nth.min(1)], self.name(member), b":"].concat());
            self.put_without_nulls(member, out)?;
        }
        Ok(())
    }
}
