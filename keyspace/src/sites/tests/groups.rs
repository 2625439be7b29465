//! Consumer groups deliver each entry at least once, and do not repeat what another site has acknowledged.

use std::collections::BTreeSet;

use super::pick;
use super::world::{Member, site};
use crate::base::hasher::Rng;
use crate::base::level::{self, LEVEL, Level};
use crate::base::mutants::{self, Mutant};
use crate::sites::{PAGE_BYTES, Reply, Step};

/// Three sites with the stream `q` and its group `g`. The value of each entry begins with `v`.
struct Queue([Member; 3]);

impl Queue {
    fn new() -> Self {
        Self::at_level(LEVEL)
    }

    fn at_level(level: Level) -> Self {
        let mut queue = Self([1, 2, 3].map(|own| {
            let mut member = Member::at_level(own, level);
            member.step(&Step::Begin { token: &[7; 16], own, credentials: 0, list: [1, 2, 3].map(site).into() });
            member
        }));
        queue.run(0, "XGROUP CREATE q g 0 MKSTREAM");
        queue.sync();
        queue
    }

    /// Returns the strings and numbers of the last reply.
    fn run(&mut self, at: usize, lines: &str) -> Vec<String> {
        self.0[at].now_ms += 1;
        let replies = Vec::from_iter(lines.split("; ").map(|line| self.0[at].run(&Vec::from_iter(line.split(' ')))));
        assert_eq!(self.0[at].keyspace.check_shadows(), Ok(()));
        let reply = str::from_utf8(replies.last().unwrap()).unwrap();
        reply.lines().filter(|line| !line.starts_with(['*', '$'])).map(str::to_owned).collect()
    }

    /// The ids and values of the entries that a command returns.
    fn entries(&mut self, at: usize, line: &str) -> Vec<(String, String)> {
        let words = self.run(at, line);
        words.windows(3).filter(|of| of[2].starts_with('v')).map(|of| (of[0].clone(), of[2].clone())).collect()
    }

    /// Reads with XREADGROUP, and acknowledges. Returns the values.
    fn consume(&mut self, at: usize, options: &str) -> Vec<String> {
        let entries = self.entries(at, &format!("XREADGROUP GROUP g c {options}"));
        entries.iter().for_each(|(id, _)| drop(self.run(at, &format!("XACK q g {id}"))));
        entries.into_iter().map(|(_, value)| value).collect()
    }

    fn drain(&mut self, at: usize) -> Vec<String> {
        self.consume(at, "STREAMS q >")
    }

    /// Sends a round, of which pages may be lost.
    fn send(&mut self, from: usize, to: usize, page_bytes: usize, mut is_lost: impl FnMut() -> bool) {
        let Ok([sender, receiver]) = self.0.get_disjoint_mut([from, to]) else { return };
        let mut merge = |page: &[u8]| receiver.step(&Step::Merge { page, has_memory: true });
        let Some(Reply::Resume(since)) = sender.keyspace.probe(to as u16 + 1).map(|page| merge(&page)) else { return };
        let mut has_gap = false;
        for page in sender.keyspace.round(to as u16 + 1, &since, page_bytes).unwrap() {
            has_gap |= is_lost() || has_gap && page.must_wait || merge(&page.bytes) != Reply::Done;
        }
        assert_eq!(receiver.keyspace.check_shadows(), Ok(()));
    }

    fn sync(&mut self) {
        (0..18).for_each(|n| self.send(n / 3 % 3, n % 3, PAGE_BYTES, || false));
    }
}

#[test]
fn late_entries_come_first_and_acknowledged_ones_never() {
    let mut queue = Queue::new();
    queue.run(0, "XADD q 2 f v2; XADD q 4 f v4");
    queue.run(1, "XADD q 1 f v1; XADD q 3 other v3; XADD q 5 f v5");
    assert_eq!(queue.drain(0), ["v2", "v4"]);
    queue.sync();
    for at in 0..3 {
        assert_eq!(queue.run(at, "XPENDING q g"), [":2", "1-0", "3-0", "quorate:late", "2"]);
        assert!(queue.run(at, "XINFO GROUPS q").ends_with(&["lag".into(), ":1".into()]));
    }
    assert_eq!(queue.consume(1, "COUNT 1 NOACK STREAMS q >"), ["v1"]);
    queue.sync();
    assert_eq!(queue.consume(2, "CLAIM 0 STREAMS q >"), ["v3", "v5"]);
    queue.sync();
    assert!((0..3).all(|at| queue.run(at, "XPENDING q g") == [":0"] && queue.drain(at).is_empty()));
    assert_eq!(queue.0[0].keyspace.site_counts().conflicts, 0);
}

#[test]
fn deleted_or_skipped_entries_are_no_longer_late() {
    for line in ["XDEL q 1", "XTRIM q MINID 2", "XDELEX q IDS 1 1", "XADD q MAXLEN 1 9 f v9", "XGROUP SETID q g $"] {
        let mut queue = Queue::new();
        queue.run(0, "XADD q 2 f v2; XREADGROUP GROUP g c NOACK STREAMS q >");
        queue.run(1, "XADD q 1 f v1");
        queue.sync();
        queue.run(2, line);
        queue.sync();
        assert!((0..3).all(|at| queue.run(at, "XPENDING q g") == [":0"]), "{line}");
    }
}

#[test]
fn a_group_that_begins_again_does_so_at_all_sites() {
    let acknowledge = "XADD q 7 f v7; XREADGROUP GROUP g c NOACK STREAMS q >";
    for (here, concurrent, expected) in [
        ("XGROUP SETID q g 0", acknowledge, &["v5", "v7"][..]),
        ("XADD q 6 f v6; XGROUP SETID q g $", "XADD q 7 f v7", &["v7"]),
        ("XGROUP DESTROY q g; XGROUP CREATE q g 0", "XLEN q", &["v5"]),
        ("DEL q; XADD q 1 f v1; XGROUP CREATE q g 0", acknowledge, &["v1", "v7"]),
        ("XGROUP DESTROY q g; XGROUP CREATE q g 0", acknowledge, &["v5", "v7"]),
        ("DEL q; XGROUP CREATE q g 0 MKSTREAM; XADD q 5 f vnew", "XLEN q", &["vnew"]),
        (&format!("{acknowledge}; RENAME q r; RENAME r q"), "XADD q 6 f v6", &["v6"]),
        ("XADD q 6 f v6; XREADGROUP GROUP g c STREAMS q >; RENAME q r; RENAME r q", "XLEN q", &["v6"]),
    ] {
        let mut queue = Queue::new();
        queue.run(0, "XADD q 5 f v5; XREADGROUP GROUP g c NOACK STREAMS q >");
        queue.sync();
        queue.run(0, here);
        queue.run(1, concurrent);
        queue.sync();
        assert_eq!([queue.drain(1), queue.drain(2)], [expected; 2], "{here}");
    }
}

#[test]
fn entries_with_other_fields_interleave_within_the_size_of_pages() {
    let mut queue = Queue::new();
    for n in 1..200 {
        queue.run(n % 2, &format!("XADD q {n} {} v", "f".repeat(1 + n % 2 * 900)));
    }
    queue.sync();
    for member in &queue.0 {
        let restored = crate::View::unpack(&member.keyspace.pack(usize::MAX).unwrap()).unwrap();
        assert!(restored.contents(0, b"q") == queue.0[0].keyspace.contents(0, b"q"));
    }
}

/// Sites with skewed clocks produce and consume while pages are lost. Then one site takes over, perhaps after the
/// removal of another. Returns whether each of its entries was acknowledged somewhere.
fn delivers_all(seed: u64, level: Level) -> bool {
    let (rng, mut queue, mut done) = (&mut Rng::new(seed), Queue::at_level(level), BTreeSet::new());
    queue.0.iter_mut().for_each(|member| member.now_ms += rng.below(40));
    for n in 0..60 {
        let (at, to) = (rng.below(3) as usize, rng.below(3) as usize);
        match rng.below(12) {
            0..3 => drop(queue.run(at, &format!("XADD q * f v{n}; XADD q * f v{n}b"))),
            3 => drop(queue.run(at, "XREADGROUP GROUP g c COUNT 1 STREAMS q >")),
            // The second site only produces, so that the others must deliver its entries.
            4..8 if at != 1 => {
                done.extend(queue.consume(at, pick(rng, &["STREAMS q 0", "COUNT 2 STREAMS q >", "NOACK STREAMS q >"])));
            }
            8..10 => queue.send(at, to, 0, || rng.below(3) == 0),
            _ => queue.send(at, to, PAGE_BYTES, || false),
        }
    }
    if rng.below(2) == 0 {
        queue.0[..2].iter_mut().for_each(|member| assert_eq!(member.step(&Step::Remove(3)), Reply::Done));
    }
    queue.sync();
    done.extend([queue.drain(0), queue.consume(0, "STREAMS q 0")].concat());
    queue.entries(0, "XRANGE q - +").iter().all(|(_, value)| done.contains(value))
}

#[test]
fn consumers_get_every_entry_even_if_a_site_is_removed() {
    // Only below `WHOLE_KEYS` can a site merge some entries of a stream before the earlier ones of the same round.
    for (level, mutant) in
        [(LEVEL, Mutant::LateEntrySkipped), (level::WHOLE_KEYS - 1, Mutant::IncompleteRoundAcknowledged)]
    {
        assert_eq!((0..100).find(|seed| !delivers_all(*seed, level)), None);

        mutants::set(Some(mutant));
        assert!(!(0..100).all(|seed| delivers_all(seed, level)), "{mutant:?}");
        mutants::set(None);
    }
}
