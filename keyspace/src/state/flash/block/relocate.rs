//! Defragments a block's handle, and the items that it caches ([`crate::base::relocate`]).

use triomphe::Arc;

use super::Block;
use crate::base::relocate::{Allocation, Census, Mover, Position, Relocate};

impl Block {
    /// Moves a handle with all that it owns, as far as the plan includes it. It takes the handle, because a charge has
    /// no copy.
    pub(crate) fn relocated(mut handle: Arc<Self>, mover: &mut Mover<'_>) -> Arc<Self> {
        let Some(block) = Arc::get_mut(&mut handle) else { return handle };
        block.relocate(0, mover);

        if mover.wants(Allocation::of_arc(&handle)) {
            handle = Arc::try_unwrap(handle).map_or_else(|shared| shared, Arc::new);
            mover.moved(Allocation::of_arc(&handle));
        }
        handle
    }
}

impl Relocate for Block {
    fn survey(&self, _at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_boxed(&*self.groups));
        census(Allocation::of_boxed(&*self.facts));

        for cache in self.groups.iter().filter_map(|group| group.cache.get()) {
            census(Allocation::of_boxed(&**cache));
            for item in cache.iter() {
                item.survey(0, census);
            }
        }
        None
    }

    fn relocate(&mut self, _at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        mover.slice(&mut self.groups);
        mover.slice(&mut self.facts);

        for group in &mut self.groups {
            let Some(mut cache) = group.cache.take() else { continue };
            for item in cache.iter_mut() {
                item.relocate(0, mover);
            }
            group.cache = mover.boxed(cache).into();
        }
        None
    }
}
