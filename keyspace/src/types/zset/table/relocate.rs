//! Defragments a large sorted set ([`crate::base::relocate`]): first the trie with the members, and then the order.

use super::{Member, Ref, Refs, Table};
use crate::base::relocate::{Allocation, Census, Mover, Position, Relocate};
use crate::sequence::Sequence;

/// The positions of the order follow those of the trie.
const ORDER: Position = 1 << u32::BITS;
/// The trie and the order each refer to a member. A further reference belongs to a view or to another key.
const OWN_REFERENCES: u32 = 2;

impl Relocate for Table {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        if at >= ORDER {
            return self.order.survey(at - ORDER, census).map(|next| ORDER + next);
        }
        self.members.survey(at, census).or(Some(ORDER))
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        if at >= ORDER {
            return self.order.relocate(at - ORDER, mover).map(|next| ORDER + next);
        }

        if let Some((_, members)) = self.members.trie_mut().unshared_leaf(at as u32) {
            for member in members {
                relocate_member(member, &mut self.order, mover);
            }
        }
        self.members.relocate(at, mover).or(Some(ORDER))
    }
}

fn relocate_member(member: &mut Member, order: &mut Sequence<Refs>, mover: &mut Mover<'_>) {
    if !mover.wants(member.0.allocation()) {
        return;
    }

    let Some(in_order) = unshared_ref(member, order) else {
        return;
    };
    *member = Member::new(member.entry());
    in_order.member = member.clone();
    mover.moved(member.0.allocation());
}

/// The order's reference to a member, unless the member or its page is shared.
fn unshared_ref<'a>(member: &Member, order: &'a mut Sequence<Refs>) -> Option<&'a mut Ref> {
    if member.0.references() > OWN_REFERENCES {
        return None;
    }

    let (score, name) = member.place();
    let page = order.unshared_page(score, |other| other.precedes(score, name, true))?;
    page.0.iter_mut().find(|other| other.member.0.is(&member.0))
}

impl Relocate for Member {
    fn survey(&self, _at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(self.0.allocation());
        None
    }

    /// Only the table can move a member, because both references must change.
    fn relocate(&mut self, _at: Position, _mover: &mut Mover<'_>) -> Option<Position> {
        None
    }
}

impl Relocate for Refs {
    fn survey(&self, _at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_vec(&self.0));
        None
    }

    fn relocate(&mut self, _at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        mover.vec(&mut self.0);
        None
    }
}
