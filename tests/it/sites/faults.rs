//! Sites under faults: killed leaders, a partition and invalid pages. Also that their secrets stay secret.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_keyspace::entry::encode_entry;
use quorate_keyspace::sites::{self, PAGE_BYTES, Reply, Step};
use quorate_keyspace::{Keyspace, LEVEL, Proto, Stamp, UnitHead, UnitKind, encode_level_unit, encode_unit};
use quorate_testkit::cli::run;
use quorate_testkit::replies::{eventually, fails, has, ok, shown, text};
use quorate_testkit::sites::{PASSWORD, Site, heal, pair, partition, settle};
use quorate_testkit::tcp_proxy::TcpProxy;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};
use xxhash_rust::xxh3::xxh3_64;

use crate::BINARY;
use crate::common::certificates::{Authority, files};
use crate::common::start_site;

/// Three members that other sites reach only with TLS and a client certificate.
fn secure_site(name: &'static str, authority: &Authority) -> Site {
    let flags = files(&authority.certificate(name), authority);
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).args(&flags.join(" ")));
    let tcp_proxies = [(); 3].map(|()| {
        let port = cluster.ports.next_port();
        cluster.grow(&format!("--tls-port {port}"));
        TcpProxy::start(cluster.ports.next_port(), SocketAddr::from(([127, 0, 0, 1], port)))
    });
    let mut site = Site::of(name, cluster, "default", 0);
    (site.tcp_proxies, site.scheme) = (tcp_proxies.into(), "rediss");
    site.flags = format!(" --site-cert {} --site-key {} --site-cacert {}", flags[1], flags[3], flags[5]);
    site
}

/// Increments `n` until `stop`. It retries with an idempotency key, so `count` is exact.
fn increment(addrs: &[SocketAddr], count: &AtomicU64, stop: &AtomicBool) {
    let (mut members, mut open) = (addrs.iter().cycle(), None);
    while !stop.load(SeqCst) {
        wait_until("an increment is acknowledged", || {
            let mut conn = open.take().or_else(|| Conn::open(members.next()?).ok())?;
            conn.send(&["CLIENT", "IDEMPOTENCY-KEY", &count.load(SeqCst).to_string()]).ok()?;
            conn.read().ok().filter(|reply| *reply == Value::ok())?;
            conn.cmd("INCR n").ok()?.as_int()?;
            open = Some(conn);
            Some(())
        });
        count.fetch_add(1, SeqCst);
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn count_through_kills_and_a_partition(length: Duration) {
    const COLD_BYTES: u64 = 2_000_000;
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "ca");
    let [eu, us] = ["eu", "us"].map(|name| secure_site(name, &authority));
    let cold = String::from_iter((0..COLD_BYTES / 2000).map(|n| format!(" cold{n} {}", "x".repeat(2000))));
    ok(&mut eu.conn(), &format!("MSET{cold}"));
    let mut sites = pair(eu, us);

    let (stop, counts) = (Arc::new(AtomicBool::new(false)), [(); 2].map(|()| Arc::new(AtomicU64::new(0))));
    let writers = [0, 1].map(|at| {
        let (addrs, count, stop) = (sites[at].cluster.addrs(), counts[at].clone(), stop.clone());
        std::thread::spawn(move || increment(&addrs, &count, &stop))
    });
    let progress = || {
        for count in &counts {
            let target = count.load(SeqCst) + 20;
            wait_until("the site accepts writes", || (count.load(SeqCst) >= target).then_some(()));
        }
    };
    let kill_leader = |site: &mut Site| {
        progress();
        let leader = site.cluster.leader();
        site.cluster.members[leader].kill();
        progress();
        site.cluster.members[leader].start();
        site.cluster.wait_healthy();
    };
    sites.iter_mut().for_each(kill_leader);
    settle(&sites);
    partition(&sites);
    ok(&mut sites[0].conn(), "SET cold7 changed");
    sites.iter_mut().for_each(kill_leader);
    std::thread::sleep(length);
    stop.store(true, SeqCst);
    writers.into_iter().for_each(|writer| writer.join().unwrap());
    let total = counts.iter().map(|count| count.load(SeqCst)).sum::<u64>();
    assert!(sites.iter().all(|site| site.conn().cmd("GET n").unwrap().as_int() < Some(total as i64)), "no partition");

    // The pages in flight are lost.
    let tcp_proxies = || sites.iter().flat_map(|site| &site.tcp_proxies);
    tcp_proxies().for_each(TcpProxy::cut);
    let before: u64 = tcp_proxies().map(TcpProxy::passed).sum();
    heal(&sites);
    settle(&sites);
    let sent = tcp_proxies().map(TcpProxy::passed).sum::<u64>() - before;
    assert!(sent < COLD_BYTES / 10, "healing took {sent} bytes");
    for site in &sites {
        has(&mut site.conn(), "n", &total.to_string());
        has(&mut site.conn(), "cold7", "changed");
        site.wait_connected();
        run(site.member(), "check");
    }
}

#[test]
fn every_acknowledged_increment_counts_once_through_kills_and_a_partition() {
    count_through_kills_and_a_partition(Duration::ZERO);
}

#[test]
#[ignore = "takes more than a minute; `.ci/long sites` runs it"]
fn every_acknowledged_increment_counts_once_through_a_partition_of_a_minute() {
    count_through_kills_and_a_partition(Duration::from_secs(60));
}

fn apply(keyspace: &mut Keyspace, unit: Bytes) -> Option<Reply> {
    let mut entry = BytesMut::new();
    encode_entry(Stamp { era: 0, time_ms: 1, seed: 1 }, &[unit], &mut entry);
    let replies = keyspace.apply(&entry, true).unwrap();
    assert!(!replies[0].starts_with(b"-"));
    Reply::decode(&replies[0])
}

#[test]
fn verify_finds_a_key_that_one_site_lacks_from_both_sides() {
    let [eu, us] = ["eu", "us"].map(|name| start_site(name, ""));
    let token = eu.create();
    us.join(&eu, &token);
    // A keyspace in this process sends a key in the name of us, so eu never sends it there.
    let list = [&eu, &us].map(Site::view).map(|view| sites::Site {
        id: view["id"].as_u64().unwrap() as u16,
        name: view["name"].as_str().unwrap().into(),
        ..sites::Site::default()
    });
    let (eu_id, us_id) = (list[0].id, list[1].id);
    let [mut eu_twin, mut us_twin] = [eu_id, us_id].map(|own| {
        let mut twin = Keyspace::new(16, [1, 2]);
        apply(&mut twin, encode_level_unit(LEVEL));
        apply(&mut twin, Step::Begin { token: token.as_bytes(), own, credentials: 0, list: list.to_vec() }.encode());
        twin
    });
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    let sets = |count| encode_unit(head, std::iter::repeat_n((0, &["SET", "key", "value"][..]), count));
    let merge = |site: &Site, page: &[u8]| {
        let mut conn = site.conn();
        conn.send(&[&b"SITE"[..], b"MERGE", token.as_bytes(), page]).unwrap();
        Reply::decode(&conn.read_raw().unwrap()).unwrap()
    };

    // It must acknowledge as much as us does, or it counts as rolled back.
    let Reply::Resume(seen) = merge(&us, &eu_twin.probe(us_id).unwrap()) else { panic!("no cursors") };
    while eu_twin.revision() < seen.revision() {
        apply(&mut eu_twin, sets(1));
    }
    let mut deliver = |page: &[u8]| apply(&mut us_twin, Step::Merge { page, has_memory: true }.encode());
    let Some(Reply::Resume(start)) = deliver(&eu_twin.probe(us_id).unwrap()) else { panic!("no cursors") };
    for page in eu_twin.round(us_id, &start, PAGE_BYTES).unwrap() {
        assert_eq!(deliver(&page.bytes), Some(Reply::Done));
    }

    // Its revision must exceed that of us.
    apply(&mut us_twin, sets(5000));
    apply(&mut us_twin, encode_unit(head, std::iter::once((0, &["SET", "{key}later", "value"][..]))));
    let Reply::Resume(start) = merge(&eu, &us_twin.probe(eu_id).unwrap()) else { panic!("no cursors") };
    // Each page has one cell. The later key of the bucket is never sent, so no cursor advances.
    let mut pages = us_twin.round(eu_id, &start, 0).unwrap().filter(|page| page.changed_bytes > 0);
    while eu.conn().cmd("EXISTS key").unwrap() == Value::Int(0) {
        assert_eq!(merge(&eu, &pages.next().unwrap().bytes), Reply::Done);
    }
    [eu, us].iter().for_each(|site| site.refuses("verify", "1 differ.\n  'key' of database 0 is missing at us"));
}

#[test]
fn an_invalid_page_is_rejected_and_changes_nothing() {
    let mut eu = start_site("eu", "");
    let (token, mut conn) = (eu.create(), eu.conn());
    let mut site = |verb: &str, token: &str, rest: &[&[u8]]| {
        conn.call(&[&[&b"SITE"[..], verb.as_bytes(), token.as_bytes()][..], rest].concat()).unwrap()
    };

    // The peer is a keyspace in this process. Nothing listens at its address.
    let id = eu.view()["id"].as_u64().unwrap() as u16;
    let addresses = vec![format!("127.0.0.1:{}", eu.cluster.ports.next_port())];
    let own = sites::Site { id: id % 1000 + 1, name: "us".into(), addresses, ..sites::Site::default() };
    let joined = site("JOIN", &token, &[&sites::Site::encode_list(std::slice::from_ref(&own)), b"16"]);
    assert_eq!(joined.error(), None);
    let peer_with = |token: &str| {
        let list = vec![sites::Site { id, name: "eu".into(), ..sites::Site::default() }, own.clone()];
        let mut keyspace = Keyspace::new(16, [1, 2]);
        apply(&mut keyspace, encode_level_unit(LEVEL));
        apply(&mut keyspace, Step::Begin { token: token.as_bytes(), own: own.id, credentials: 0, list }.encode());
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        apply(&mut keyspace, encode_unit(head, [(0, &["SET", "key", "value"][..])].into_iter()));
        keyspace
    };
    let (peer, stranger) = (peer_with(&token), peer_with(&"0".repeat(32)));
    let probe = eu.conn().call(&[&b"SITE"[..], b"MERGE", token.as_bytes(), &peer.probe(id).unwrap()]).unwrap();
    let Value::Bulk(cursors) = probe else { panic!("the probe got {probe:?}") };
    let reply = [format!("${}\r\n", cursors.len()).as_bytes(), &cursors, b"\r\n"].concat();
    let Some(Reply::Resume(start)) = Reply::decode(&reply) else { panic!("no cursors") };
    let [page, foreign] =
        [peer, stranger].map(|from| from.round(id, &start, PAGE_BYTES).unwrap().next().unwrap().bytes);

    let body = &page[..page.len() - 8];
    let sealed = |body: &[u8]| [body, &xxh3_64(body).to_le_bytes()].concat();
    let mut flipped = page.to_vec();
    flipped[body.len() - 3] ^= 1;
    let cases = [
        (Vec::new(), "ERR the page is damaged"),
        (flipped, "ERR the page is damaged"),
        (sealed(&body[..body.len() - 3]), "ERR the page is damaged"),
        (sealed(&[body, &b"\0\x01k\0".repeat(PAGE_BYTES / 4)].concat()), "ERR the page exceeds 4 MB"),
        (sealed(&[&[6], &body[1..]].concat()), "SITEVERSION"),
        (foreign.to_vec(), "ERR the page is meant for another site"),
    ];
    let with_token = cases.iter().map(|(page, why)| (&token[..], &page[..], *why));
    for (token, page, why) in with_token.chain([(&token[1..], &page[..], "ERR the token is wrong")]) {
        let reply = site("MERGE", token, &[page]);
        assert!(reply.error().is_some_and(|error| error.starts_with(why)), "{why}: {reply:?}");
        assert!(text(&reply).contains("nothing was changed"), "{reply:?}");
    }
    assert_eq!(eu.conn().cmd("DBSIZE").unwrap(), Value::Int(0));
    assert_eq!(eu.view()["recorded_keys"], 0);
    assert_eq!(site("MERGE", &token, &[&page]), Value::ok());
    has(&mut eu.conn(), "key", "value");
}

#[test]
fn the_token_and_the_password_appear_in_no_log_and_no_reply() {
    let args = "--loglevel debug --slowlog-log-slower-than 0 --slowlog-max-len 100000";
    let sites = ["eu", "us"].map(|name| start_site(name, args));
    let monitors = sites.each_ref().map(|site| {
        let mut monitor = site.conn();
        ok(&mut monitor, "MONITOR");
        monitor
    });
    let token = sites[0].create();
    sites[1].join(&sites[0], &token);
    settle(&sites);
    for (site, mut monitor) in sites.iter().zip(monitors) {
        let (mut conn, mut seen) = (site.conn(), String::new());
        // Calls that fail at each stage: lookup, arity, the handler, a transaction, a script and permissions.
        for line in ["SITE TOKEN", "SITE BOGUS TOKEN", "SITE MERGE TOKEN", "SITE MERGE TOKEN x", "SITE JOIN TOKEN x y"]
        {
            fails(&mut conn, &line.replace("TOKEN", &token), "ERR");
        }
        ok(&mut conn, "MULTI");
        fails(&mut conn, &format!("SITE MERGE {token} x"), "ERR");
        fails(&mut conn, "EXEC", "EXECABORT");
        fails(&mut conn, "EVAL \"return redis.call('site', 'merge', 'x', 'x')\" 0", "ERR");
        ok(&mut conn, "ACL SETUSER app on >app +@all -@admin ~*");
        let mut app = site.conn();
        ok(&mut app, "AUTH app app");
        fails(&mut app, &format!("SITE MERGE {token} x"), "NOPERM");
        ok(&mut app, &format!("AUTH sync {PASSWORD}"));
        fails(&mut app, "GET key", "NOPERM");

        eventually(&mut conn, "ECHO the-end", "the-end");
        while !seen.contains("the-end") {
            seen += &text(&monitor.read().unwrap());
        }
        for line in ["SLOWLOG GET -1", "INFO everything", "CLIENT LIST", "ACL LOG", "CONFIG GET *"] {
            seen += &shown(&mut conn, line);
        }
        for path in ["/v1/site", "/v1/overview", "/v1/status", "/metrics"] {
            seen += &site.member().ask(path).unwrap().body;
        }
        seen += &(site.run("status") + &site.member().output());
        // The slow log shortens long arguments.
        let leak = seen.lines().find(|line| line.contains(&token[..16]) || line.contains(PASSWORD));
        assert_eq!(leak, None);
    }
}
