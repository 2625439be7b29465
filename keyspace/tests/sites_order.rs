//! Causal order between sites, for a key whose changes take several pages.

use quorate_keyspace::sites::{Bookmarks, PAGE_BYTES, Page, Reply, Step};
use quorate_keyspace::{Keyspace, LEVEL, Level, encode_level_unit};

use crate::chunking::Checkpoint;
use crate::common::{Member, fingerprint};
use crate::sites::{
    contents, create, join, join_at, merge, numbered, pages, probe, run_all, send, settle, site, sites, step,
};

/// A page holds a few cells.
const SMALL: usize = 300;

fn round(from: &Member, to: &mut Member, bookmarks: &Bookmarks) -> Vec<Page> {
    let peer = to.keyspace.sites().unwrap().own();
    from.keyspace.round(peer, &probe(from, to), SMALL).unwrap().after(bookmarks).collect()
}

/// Merges pages, and tells their sender.
#[track_caller]
fn deliver(pages: &[Page], to: &mut Member, bookmarks: &mut Bookmarks) {
    for page in pages {
        assert_eq!(merge(to, &page.bytes), Reply::Done);
        bookmarks.accept(page.receipt.clone());
    }
}

/// The site `eu` has a large hash, of which `us` has the first pages.
fn interrupted() -> ([Member; 2], Bookmarks) {
    let ([mut eu, mut us], mut bookmarks) = (sites(), Bookmarks::default());
    run_all(&mut eu, &format!("HSET k{}", numbered("f", 400)));
    deliver(&round(&eu, &mut us, &bookmarks)[..5], &mut us, &mut bookmarks);
    us.expect("EXISTS k", ":0\r\n");
    ([eu, us], bookmarks)
}

#[test]
fn no_site_shows_a_change_before_one_that_its_author_had_seen() {
    for (cause, filler, effect) in [
        ("HSET k z question", format!("HSET k{}", numbered("f", 200)), "HSET k a answer"),
        ("SADD k z", format!("SADD k{}", numbered("m", 200)), "SADD k a"),
        ("ZADD k 1 z", (0..200).map(|n| format!("ZADD k 2 m{n}")).collect::<Vec<_>>().join("; "), "ZADD k 3 a"),
        ("RPUSH k question", format!("LPUSH k{}", numbered("e", 200)), "LPUSH k answer"),
        (
            "XADD k 500 f question",
            (501..700).map(|n| format!("XADD k {n} f v")).collect::<Vec<_>>().join("; "),
            "XDEL k 500",
        ),
    ] {
        let [mut eu, mut us] = sites();
        let mut asia = join(&mut eu, 3);
        step(&mut us, &Step::Hello { from: 1, list: eu.keyspace.sites().unwrap().list().to_vec() });
        run_all(&mut eu, cause);
        send(&eu, &mut us, PAGE_BYTES);
        run_all(&mut us, &format!("{filler}; {effect}"));

        // The cause reaches `asia` only through `us`.
        let all = pages(&us, &mut asia, SMALL);
        assert!(all.len() > 5);
        for page in all {
            assert_eq!(merge(&mut asia, &page), Reply::Done);
            let shown = contents(&asia);
            assert!(shown.is_empty() || shown == contents(&us), "{effect} shows a part of the key");
        }
        settle(&mut [eu, us, asia]);
    }
}

#[test]
fn held_pages_count_as_data_and_survive_a_restart() {
    let ([mut eu, mut us], mut bookmarks) = interrupted();
    assert!(us.keyspace.stored_bytes() > sites()[1].keyspace.stored_bytes() + 4 * SMALL as u64);

    let mut checkpoint = Checkpoint::default();
    checkpoint.take(&us.keyspace.view());
    let mut restarted = us.restored();
    assert_eq!(restarted.keyspace.stored_bytes(), us.keyspace.stored_bytes());

    // A field before the bookmark changes, and a client of `us` writes the key too.
    run_all(&mut eu, "HSET k f0 new");
    let rest = round(&eu, &mut us, &bookmarks);
    assert!(rest.len() < round(&eu, &mut restarted, &Bookmarks::default()).len() - 3);
    for member in [&mut us, &mut restarted] {
        run_all(member, "HSET k own 1");
        deliver(&rest, member, &mut bookmarks);
        member.expect("HMGET k f0 own", "*2\r\n$3\r\nnew\r\n$1\r\n1\r\n");
        member.expect("HLEN k", ":201\r\n");
        assert_eq!(member.keyspace.stored_bytes(), member.restored().keyspace.stored_bytes());
    }

    checkpoint.take(&us.keyspace.view());
    assert!(fingerprint(&checkpoint.load().unwrap()) == fingerprint(&us.keyspace));
    assert!(us.keyspace.chunks().all(|(id, _)| id >> 112 != 65535), "a part remains");
    settle(&mut [eu, us]);
}

#[test]
fn a_site_that_has_dropped_its_parts_gets_the_whole_key_again() {
    let change_list = |[eu, us]: &mut [Member; 2]| {
        for member in [eu, us] {
            step(member, &Step::Add { site: site(3), databases: 16 });
        }
    };
    let fill_memory = |[eu, us]: &mut [Member; 2]| {
        step(us, &Step::Merge { page: &eu.keyspace.probe(2).unwrap(), has_memory: false });
    };
    for drop_parts in [change_list, fill_memory] {
        let (mut both, mut bookmarks) = interrupted();
        drop_parts(&mut both);
        let [eu, us] = &mut both;
        assert_eq!(us.keyspace.stored_bytes(), sites()[1].keyspace.stored_bytes());

        let rest = round(eu, us, &bookmarks);
        let of_key = Vec::from_iter(rest.iter().filter(|page| page.changed_bytes > 0));
        assert!(of_key.iter().all(|page| matches!(merge(us, &page.bytes), Reply::Resume(_))));
        us.expect("EXISTS k", ":0\r\n");

        bookmarks.reject(&of_key[0].receipt);
        deliver(&round(eu, us, &bookmarks), us, &mut bookmarks);
        assert!(contents(eu) == contents(us));
    }
}

#[test]
fn a_sender_that_has_lost_the_last_reply_does_not_begin_anew() {
    let ([mut eu, mut us], mut bookmarks) = (sites(), Bookmarks::default());
    run_all(&mut eu, &format!("HSET {{k}}a{}; HSET {{k}}b{0}", numbered("f", 400)));
    for page in round(&eu, &mut us, &bookmarks) {
        assert_eq!(merge(&mut us, &page.bytes), Reply::Done);
        if us.keyspace.keys() == 1 {
            break;
        }
        bookmarks.accept(page.receipt);
    }

    deliver(&round(&eu, &mut us, &bookmarks), &mut us, &mut bookmarks);
    assert!(contents(&eu) == contents(&us));
}

#[test]
fn a_key_that_changes_faster_than_it_travels_takes_bounded_memory() {
    let ([mut eu, mut us], mut bookmarks) = interrupted();
    for attempt in 0..300 {
        run_all(&mut eu, &format!("HSET k{}", numbered("f", 400).replace(" f1 ", &format!(" {attempt} "))));
        deliver(&round(&eu, &mut us, &bookmarks)[..5], &mut us, &mut bookmarks);
        assert!(us.keyspace.stored_bytes() < 100_000, "attempt {attempt}");
    }

    deliver(&round(&eu, &mut us, &bookmarks), &mut us, &mut bookmarks);
    assert!(contents(&eu) == contents(&us));
}

#[test]
fn only_the_removal_of_a_huge_key_without_other_changes_shows_in_steps() {
    let [mut eu, mut us] = sites();
    for thousands in 0..270 {
        run_all(&mut eu, &format!("SADD k{}", numbered(&format!("{thousands}:"), 1000)));
    }
    pages(&eu, &mut us, PAGE_BYTES).iter().for_each(|page| assert_eq!(merge(&mut us, page), Reply::Done));

    for (commands, shows_steps) in [("DEL k", true), ("SREM k 99:9; DEL k", false)] {
        let [mut eu, mut us] = [&eu, &us].map(|site| Member::over(Keyspace::from_view(&site.keyspace.view())));
        run_all(&mut eu, commands);
        let mut round = eu.keyspace.round(2, &probe(&eu, &mut us), PAGE_BYTES / 64).unwrap();
        let first = round.find(|page| page.changed_bytes > 0).unwrap();
        assert_eq!(merge(&mut us, &first.bytes), Reply::Done);
        assert_eq!(first.is_heavy, shows_steps, "{commands}");
        us.expect("SCARD k", if shows_steps { ":269489\r\n" } else { ":270000\r\n" });
    }
}

#[test]
fn sites_of_level_7_exchange_large_keys_with_newer_ones_and_upgrade_meanwhile() {
    const OLD: Level = 7;
    for (of_sender, of_receiver) in [(OLD, LEVEL), (LEVEL, OLD)] {
        let (mut eu, mut bookmarks) = (create(Member::at_level(of_sender)), Bookmarks::default());
        let mut us = join_at(&mut eu, 2, of_receiver);
        run_all(&mut eu, &format!("HSET k{}", numbered("f", 400)));
        deliver(&round(&eu, &mut us, &bookmarks)[..5], &mut us, &mut bookmarks);
        us.expect("EXISTS k", ":1\r\n");

        for member in [&mut eu, &mut us] {
            member.apply(encode_level_unit(LEVEL));
        }
        deliver(&round(&eu, &mut us, &bookmarks), &mut us, &mut bookmarks);
        assert!(contents(&eu) == contents(&us));
    }
}
