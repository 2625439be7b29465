//! State that a higher layer keeps for a tenant or a shard. With it, that layer needs no registry of its own.

use std::any::{Any, TypeId};
use std::sync::{Arc, Weak};

use parking_lot::RwLock;

/// At most one value of each type. It does not keep them alive, because they usually hold their owner.
#[derive(Default)]
pub struct Attachments(RwLock<Vec<(TypeId, Weak<dyn Any + Send + Sync>)>>);

impl Attachments {
    /// Attaches a value, and replaces any other of its type.
    pub fn insert<T: Any + Send + Sync>(&self, value: &Arc<T>) {
        let (mut all, value): (_, Weak<T>) = (self.0.write(), Arc::downgrade(value));
        all.retain(|(kind, _)| *kind != TypeId::of::<T>());
        all.push((TypeId::of::<T>(), value));
    }

    /// The value of this type, while it exists.
    pub fn get<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        self.0.read().iter().find(|(kind, _)| *kind == TypeId::of::<T>())?.1.upgrade()?.downcast().ok()
    }
}
