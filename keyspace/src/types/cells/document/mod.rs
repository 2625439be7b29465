//! The cells of a JSON document, which merge by path.
//!
//! A cell holds a *node*: a value with all below it, or only the mark of an object or an array whose children have
//! cells of their own. A new document is one cell. A change within a value first *expands* it by one level, so a
//! document has cells only along the paths that were edited.
//!
//! An expansion is no write. The children *inherit* the site, the revision and the time of the expanded write, so every
//! site that expands it gets the same cells. An inherited write counts only as long as that of its parent does.
//!
//! Invariant: after each command and each merge, every live cell is visible. `merging.rs` restores that.

mod merging;
pub(crate) mod name;
mod node;
mod text;

use std::collections::BTreeMap;

pub(crate) use self::merging::{prefer_expanded, resolve};
pub(crate) use self::node::{Node, Value, children_of, is_valid_node, is_whole_document};
pub(crate) use self::text::render;
use super::{Cell, Cells, Kind};

/// The cells of a document by their names. None omits its bytes.
pub(crate) type Nodes = BTreeMap<Vec<u8>, Cell>;

impl Cells {
    /// The live cells of the document.
    pub(crate) fn nodes(&self) -> Nodes {
        self.records().range(self.positions(Kind::Json)).map(|record| (record.name.to_vec(), record.cell())).collect()
    }
}

/// The live children of a node in the order of their names, each with its name and its last step.
fn children<'n>(
    nodes: &'n Nodes,
    parent: &[u8],
) -> impl Iterator<Item = (&'n [u8], name::Step<'n>, &'n Cell)> + use<'n> {
    let prefix = name::below(parent, 1);
    let prefix_bytes = prefix.len();
    let below = nodes.range(prefix.clone()..).take_while(move |(name, _)| name.starts_with(&prefix));
    let live = below.filter(|(_, cell)| cell.is_live());
    live.map(move |(name, cell)| (&name[..], name::Step::of(&name[prefix_bytes..]), cell))
}
