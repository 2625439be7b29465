//! Applies the steps of a site, and runs the writes of a tenant with sites ([`crate::sites`]).

use std::mem::take;

use crate::base::args::Args;
use crate::base::buckets::ALL_BUCKETS;
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::commands;
use crate::cx::{TOO_LARGE_FOR_SITES, WriteCx};
use crate::keyspace::sites::show::show;
use crate::sites::page::NO_SITES;
use crate::sites::{Reply, Sites, Step};
use crate::spec::{Group, Meta, WriteFn, keys_of};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::sites::shadow::{ELEMENT_BYTES, kind_of, why_unsupported};
use crate::state::sites::touches::Touched;
use crate::trie::Keyed;

/// The error for what a tenant with sites cannot do.
pub(in crate::keyspace) const HAS_SITES: CmdError = CmdError::fixed("ERR it has sites: run `quorate site leave` first");

/// A batch of [`Step::Record`] ends after about this many keys and cells. Part of the replicated rules.
const BATCH_WORK: usize = 4096;
/// The price of a changed cell for a script.
const CELL_COST: u64 = 2 * cost::CHANGE;

/// Whether a command with keys may store an argument that exceeds [`ELEMENT_BYTES`]. Generic commands store only their
/// keys, and RESTORE checks its payload itself.
pub(in crate::keyspace) fn stores_large_argument(meta: &Meta, line: &[&[u8]]) -> bool {
    let is_large = |at: usize| line[at].len() > ELEMENT_BYTES;
    let stores_one = |(at, _): &(usize, u32)| meta.group != Group::Generic || is_large(*at);
    (0..line.len()).any(is_large) && keys_of(meta, line).unwrap_or_default().iter().any(stores_one)
}

impl KeyspaceState {
    /// Runs a write, and turns its touches into cells.
    #[inline(never)]
    pub(in crate::keyspace) fn write_with_sites(
        &mut self,
        db: u16,
        meta: &Meta,
        handler: WriteFn,
        args: &mut Args<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), CmdError> {
        if stores_large_argument(meta, args.all()) {
            return Err(TOO_LARGE_FOR_SITES);
        }
        self.touches.work = 0;
        let (line, may_expire) = (args.all(), !self.due[usize::from(db)].was_never_used());
        let cx = &mut WriteCx::new(self, self.now_ms, db);
        let done = if cx.is_recording() {
            commands::record::run(cx, meta, handler, args, out)
        } else {
            if may_expire && !cx.keeps_expired() {
                keys_of(meta, line).unwrap_or_default().iter().for_each(|(at, _)| cx.drop_due(line[*at]));
            }
            handler(cx, args, out)
        };
        let mut keys = take(&mut self.touches.keys);
        for (db, key, touched) in keys.drain(..) {
            if let Some(sum) = self.record_key(db, self.place(&key), &touched) {
                let kind = self.value(db, &key).and_then(kind_of);
                self.without_touches(db, |cx| kind.into_iter().for_each(|kind| show(cx, &key, kind, &[&sum], false)));
            }
        }
        // The list keeps a little memory for the next command.
        keys.shrink_to(16);
        self.touches.keys = keys;
        out.meter().allows((self.touches.work as u64).saturating_mul(CELL_COST));
        done
    }

    /// Changes visible keys to match their cells, at a new revision. Nothing counts as expired meanwhile.
    pub(super) fn without_touches(&mut self, db: u16, change: impl FnOnce(&mut WriteCx<'_>)) {
        self.in_link = true;
        change(&mut WriteCx::new(self, self.now_ms, db));
        self.in_link = false;
        self.effects.recorder.take_replaced();
    }

    pub(in crate::keyspace) fn run_site_step(&mut self, step: Step<'_>, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        self.revision += 1;
        self.site_step(step).unwrap_or_else(Reply::Refused).put(out);
        self.serve_ready()
    }

    fn site_step(&mut self, step: Step<'_>) -> Result<Reply, CmdError> {
        match step {
            Step::Begin { token, own, credentials, list } => {
                self.begin_site(Sites::new(token, own, credentials, &list)?)?
            }
            Step::Record => return self.record_batch(),
            Step::Leave => self.drop_sites(),
            Step::Merge { page, has_memory } => return self.merge_page(page, has_memory),
            step => {
                let (sites, reply) = self.sites_after(step)?;
                // A page counts only for the list with which it was sent.
                if self.sites().is_some_and(|old| old.membership() != sites.membership()) {
                    self.drop_parts(|_, _| true);
                }
                self.view.sites = Some(sites.into());
                return Ok(reply);
            }
        }
        Ok(Reply::Done)
    }

    fn begin_site(&mut self, mut sites: Sites) -> Result<(), CmdError> {
        self.check_begin(&sites)?;
        if self.sites.is_none() {
            if self.level >= level::SITES_V2 {
                sites.uncopied = if sites.peers().next().is_some() { ALL_BUCKETS } else { 0 };
                self.view.settings.turn_on(Setting::SitePubsub);
            }
            self.view.shadow_state.unrecorded = (self.keys() > 0).then_some((0, 0));
            self.set_sites(sites);
        }
        Ok(())
    }

    fn record_batch(&mut self) -> Result<Reply, CmdError> {
        self.sites().ok_or(NO_SITES)?;
        self.touches.work = 0;
        while let Some((db, cursor)) = self.shadow_state.unrecorded {
            if self.touches.work >= BATCH_WORK {
                return Ok(Reply::Recording(self.site_counts().shadows));
            }
            let mut items = Vec::new();
            let next = self
                .dbs
                .get(usize::from(db))
                .map_or(0, |keys| keys.scan_page(cursor, 16, |item| items.push(item.into_owned())));
            for item in items {
                if let Some(why) = why_unsupported(&item) {
                    if !self.layout.is_sharded() {
                        self.drop_sites();
                    }
                    return Err(CmdError::new(format!(
                        "ERR the key '{}' of database {db} {why}, which sites do not support. The tenant is not a \
                         site, and its keys are unchanged. Delete all such keys, and create the site again",
                        item.key()[..item.key().len().min(100)].escape_ascii()
                    )));
                }
                // Without touches, this records only a key that has no live cell.
                self.touches.work += 1;
                self.record_item(db, self.place(item.key()), Some(&item), &Touched::default());
            }
            let next = if next == 0 { (db + 1, 0) } else { (db, next) };
            self.view.shadow_state.unrecorded = Some(next).filter(|(db, _)| *db < self.databases());
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effects::Event;
    use crate::sites::Site;
    use crate::state::view::View;
    use crate::types::set::{Set, SetLimits};

    #[test]
    #[cfg_attr(debug_assertions, should_panic(expected = "without a touch"))]
    fn an_edit_without_a_touch_is_detected() {
        let mut state = KeyspaceState::of(&View { level: level::SITES, ..View::new(1, [1, 2]) });
        let list = [Site { id: 1, name: "eu".into(), ..Site::default() }];
        state.begin_site(Sites::new(&[0; 16], 1, 0, &list).unwrap()).unwrap();
        let forgetful: WriteFn = |cx, args, _| {
            let (member, limits) = (args.next()?, SetLimits::new(cx.group()));
            cx.edit_or_create(b"k", Event::NONE, |set: &mut Set| _ = set.add(member, &limits))
        };
        for member in [b"a", b"b"] {
            let (line, out) = ([&member[..]], &mut ReplyBuf::muted());
            state.write_with_sites(0, &Meta::BASE, forgetful, &mut Args::new(&line, 0), out).unwrap();
        }
        assert_eq!(state.check_shadows(), Ok(()), "a release build records the whole key");
    }
}
