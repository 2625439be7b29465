//! State that a higher layer keeps for a tenant or a shard. With it, that layer needs no registry of its own.

use std::any::{Any, TypeId};
use std::sync::{Arc, Weak};

use parking_lot::RwLock;

type Attachment = (TypeId, Weak<dyn Any + Send + Sync>);

/// At most one value of each type. It does not keep them alive, because they usually hold their owner.
#[derive(Default)]
pub struct Attachments(RwLock<Vec<Attachment>>);

impl Attachments {
    /// Attaches a value, and replaces any other of its type.
    pub fn insert<T: Any + Send + Sync>(&self, value: &Arc<T>) {
        replace(&mut self.0.write(), value);
    }

    /// The value of this type, while it exists.
    pub fn get<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        find(&self.0.read())
    }

    /// The value of this type. Attaches a new one if none exists.
    pub(crate) fn get_or_default<T: Any + Send + Sync + Default>(&self) -> Arc<T> {
        let mut all = self.0.write();
        if let Some(value) = find(&all) {
            return value;
        }
        let value = Arc::new(T::default());
        replace(&mut all, &value);
        value
    }
}

fn find<T: Any + Send + Sync>(all: &[Attachment]) -> Option<Arc<T>> {
    all.iter().find(|(kind, _)| *kind == TypeId::of::<T>())?.1.upgrade()?.downcast().ok()
}

fn replace<T: Any + Send + Sync>(all: &mut Vec<Attachment>, value: &Arc<T>) {
    let value: Weak<T> = Arc::downgrade(value);
    all.retain(|(kind, _)| *kind != TypeId::of::<T>());
    all.push((TypeId::of::<T>(), value));
}
