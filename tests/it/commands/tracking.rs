//! Client-side caching through real members: whichever member a client reads from, it hears of every change.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::common::{one_member, three_members, with_proxy};
use quorate_testkit::replies::{eventually, ok};
use quorate_testkit::resp::encode;
use quorate_testkit::tenants::log_in;
use quorate_testkit::{Conn, Value};

/// A connection with a cache.
struct Cache {
    conn: Conn,
    values: BTreeMap<String, Value>,
    flushes: usize,
}

impl Cache {
    fn new(mut conn: Conn, options: &str) -> Self {
        conn.cmd("HELLO 3").unwrap();
        assert_eq!(conn.cmd(&format!("CLIENT TRACKING ON {options}")).unwrap(), Value::ok());
        Self { conn, values: BTreeMap::new(), flushes: 0 }
    }

    /// Reads the reply to a request, and takes invalidated values out of the cache before it.
    fn reply(&mut self) -> Value {
        loop {
            let value = self.conn.read().unwrap();
            match value.items().as_slice() {
                [name, keys] if *name == Value::bulk("invalidate") => match keys {
                    Value::Null => {
                        self.values.clear();
                        self.flushes += 1;
                    }
                    keys => keys.items().iter().filter_map(Value::as_text).for_each(|key| {
                        self.values.remove(&key);
                    }),
                },
                _ => return value,
            }
        }
    }

    fn cmd(&mut self, line: &str) -> Value {
        self.conn.send(&line.split(' ').collect::<Vec<_>>()).unwrap();
        self.reply()
    }

    /// From the cache, or else from the member.
    fn get(&mut self, key: &str) -> Value {
        if let Some(value) = self.values.get(key) {
            return value.clone();
        }
        let value = self.cmd(&format!("GET {key}"));
        self.values.insert(key.to_owned(), value.clone());
        value
    }

    /// Caches a value that is current.
    fn put(&mut self, key: &str, value: &Value) {
        self.values.insert(key.to_owned(), value.clone());
        self.cmd("PING");
        assert!(self.values.contains_key(key), "{key} has not changed");
    }

    fn wait_until_gone(&mut self, key: &str) {
        quorate_testkit::wait_until(&format!("{key} is invalidated"), || {
            self.cmd("PING");
            (!self.values.contains_key(key)).then_some(())
        });
    }
}

#[test]
fn a_follower_invalidates_what_it_has_acknowledged_before_its_next_reply() {
    let cluster = three_members();
    let follower = &cluster.members[cluster.follower()];
    let (mut cache, mut writer) = (Cache::new(follower.conn(), ""), follower.conn());
    for count in 1..=20 {
        writer.cmd("INCR k").unwrap();
        cache.cmd("PING");
        assert_eq!(cache.get("k").as_text(), Some(count.to_string()));
    }
}

#[test]
fn a_client_of_any_member_hears_of_changes_through_any_member() {
    let cluster = three_members();
    for (nth, member) in cluster.members.iter().enumerate() {
        let mut cache = Cache::new(member.conn(), "");
        let mut by_prefix = Cache::new(member.conn(), "BCAST PREFIX k NOLOOP");
        for (writer, other) in cluster.members.iter().enumerate() {
            let mut conn = other.conn();
            let key = format!("k:{nth}:{writer}");
            conn.call(&["SET", &key, "1"]).unwrap();
            for value in ["2", "3"] {
                assert_eq!(cache.get(&key), by_prefix.get(&key));
                conn.call(&["SET", &key, value]).unwrap();
                cache.wait_until_gone(&key);
                by_prefix.wait_until_gone(&key);
                assert_eq!(cache.get(&key), Value::bulk(value));
            }
            conn.call(&["PEXPIRE", &key, "20"]).unwrap();
            cache.wait_until_gone(&key);
            cache.get(&key);
            quorate_testkit::wait_until("the key has expired", || {
                (cache.get(&key) == Value::Null || {
                    cache.cmd("PING");
                    false
                })
                .then_some(())
            });
            cache.get("x");
            by_prefix.get("kx");
            conn.cmd("FLUSHALL").unwrap();
            cache.wait_until_gone("x");
            by_prefix.wait_until_gone("kx");
        }
        // With NOLOOP, a client keeps what it has written itself. The other one's change shows that it was applied.
        let flushes = by_prefix.flushes;
        by_prefix.get("k");
        by_prefix.cmd("SET k 1");
        by_prefix.get("k2");
        cluster.members[0].conn().cmd("SET k2 1").unwrap();
        by_prefix.wait_until_gone("k2");
        assert!(by_prefix.values.contains_key("k") || by_prefix.flushes > flushes);
    }
}

#[test]
fn no_outdated_value_stays_in_a_cache_under_load() {
    let cluster = three_members();
    let writers = AtomicUsize::new(cluster.members.len());
    let keys: Vec<String> = (0..20).map(|nth| format!("k{nth}")).collect();
    std::thread::scope(|scope| {
        for member in &cluster.members {
            let (keys, writers) = (&keys, &writers);
            scope.spawn(move || {
                let mut conn = member.conn();
                for round in 0..40 {
                    for key in keys {
                        let value = format!("{round}");
                        let request = if round % 8 == 3 { vec!["DEL", key] } else { vec!["SET", key, &value] };
                        conn.call(&request).unwrap();
                    }
                }
                writers.fetch_sub(1, Relaxed);
            });
        }
        for (member, options) in cluster.members.iter().flat_map(|member| [(member, ""), (member, "BCAST")]) {
            let (keys, writers) = (&keys, &writers);
            scope.spawn(move || {
                let mut cache = Cache::new(member.conn(), options);
                while writers.load(Relaxed) > 0 {
                    keys.iter().for_each(|key| drop(cache.get(key)));
                    cache.cmd("PING");
                }
                quorate_testkit::wait_until("the cache is current", || {
                    cache.cmd("PING");
                    let cached: Vec<Value> = keys.iter().map(|key| cache.get(key)).collect();
                    let request: Vec<&str> = std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
                    cache.conn.send(&request).unwrap();
                    (cache.reply() == Value::Array(cached)).then_some(())
                });
            });
        }
    });
}

#[test]
fn a_member_that_is_cut_off_invalidates_everything() {
    let mut cluster = three_members();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let mut cache = Cache::new(cluster.members[follower].conn(), "");
    cache.get("k");
    for member in (0..3).filter(|member| *member != follower) {
        cluster.members[member].kill();
    }
    assert_ne!(leader, follower);
    cache.wait_until_gone("k");
    assert!(cache.flushes > 0);
}

#[test]
fn a_value_is_tracked_however_it_was_read() {
    let cluster = three_members();
    let mut writer = cluster.members[0].conn();
    for member in &cluster.members {
        // Between the writes of a pipeline, which are one unit of the log.
        let mut cache = Cache::new(member.conn(), "");
        let pipeline = ["SET a 1", "GET k", "SET b 1"].map(|line| encode(&line.split(' ').collect::<Vec<_>>()));
        cache.conn.send_bytes(&pipeline.concat()).unwrap();
        let replies = [(); 3].map(|()| cache.reply());
        cache.put("k", &replies[1]);
        writer.cmd("INCR k").unwrap();
        cache.wait_until_gone("k");

        // In a transaction that asks for it.
        let mut cache = Cache::new(member.conn(), "OPTIN");
        let replies = ["MULTI", "CLIENT CACHING YES", "GET k", "EXEC"].map(|line| cache.cmd(line));
        cache.put("k", &replies[3].items()[1]);
        let other = cache.cmd("GET other");
        cache.put("other", &other);
        writer.cmd("INCR other").unwrap();
        writer.cmd("INCR k").unwrap();
        cache.wait_until_gone("k");
        assert!(cache.values.contains_key("other"), "CLIENT CACHING concerns one command");

        // In the transaction that turns tracking on.
        let mut cache = Cache::new(member.conn(), "");
        let lines = ["CLIENT TRACKING OFF", "MULTI", "CLIENT TRACKING ON", "GET k", "EXEC"];
        let replies = lines.map(|line| cache.cmd(line));
        cache.values.insert("k".into(), replies[4].items()[1].clone());
        writer.cmd("INCR k").unwrap();
        cache.wait_until_gone("k");

        // After waiting for it.
        cache.conn.send(&["XREAD", "BLOCK", "0", "STREAMS", "s", "$"]).unwrap();
        quorate_testkit::wait_until("the client waits", || {
            (member.conn().info("clients", "blocked_clients") == "1").then_some(())
        });
        writer.cmd("XADD s * f 1").unwrap();
        let entries = cache.reply();
        assert_ne!(entries, Value::Null);
        cache.values.insert("s".into(), entries);
        writer.cmd("XADD s * f 2").unwrap();
        cache.wait_until_gone("s");
    }
}

#[test]
fn a_script_tracks_the_keys_that_it_reads_and_no_others() {
    let cluster = three_members();
    let mut writer = cluster.members[0].conn();
    for member in &cluster.members {
        let mut cache = Cache::new(member.conn(), "");
        let reads = "EVAL_RO return(redis.call('get','read')) 1 named";
        for lines in [
            &["EVAL redis.call('set','written',1)return(redis.call('get','read')) 2 written named"][..],
            &[reads],
            &["MULTI", reads, "EXEC"],
        ] {
            lines.iter().for_each(|line| _ = cache.cmd(line));
            ["written", "named", "read"].iter().for_each(|key| cache.put(key, &Value::Null));
            writer.cmd("MSET written 2 named 2 read 2").unwrap();
            cache.wait_until_gone("read");
            assert!(cache.values.keys().eq(["named", "written"]), "{lines:?}");
        }
    }
}

const PEEK: &str = "EVAL_RO return(redis.call('get','{t}read')) 1 {t}named";

/// Checks that scripts and functions track the key `{t}read`, which they do not declare, and not the one that they do.
/// `more` has further requests that do so.
fn check_undeclared_reads(cache: &mut Cache, writer: &mut Conn, more: &[&[&str]], change: impl Fn(&mut Conn)) {
    let long = "EVAL_RO string.rep('x',4000000):upper()return(redis.call('get','{t}read')) 1 {t}named";
    let unflagged = PEEK.replace("_RO", "");
    for lines in [&[PEEK][..], &[&unflagged], &[long], &["FCALL_RO peek 1 {t}named"]].iter().chain(more) {
        // The first call of a script caches it. That write may invalidate its keys at once.
        for _ in 0..2 {
            lines.iter().for_each(|line| assert_eq!(cache.cmd(line).error(), None, "{line}"));
        }
        ["{t}named", "{t}read"].iter().for_each(|key| cache.put(key, &Value::Null));
        change(writer);
        cache.wait_until_gone("{t}read");
        assert!(cache.values.keys().eq(["{t}named"]), "{lines:?}");
    }
}

fn load_peek(conn: &mut Conn) {
    let library = "#!lua name=library\nredis.register_function{function_name='peek', flags={'no-writes'}, \
                   callback=function() return redis.call('get', '{t}read') end}";
    assert_eq!(conn.call(&["FUNCTION", "LOAD", library]).unwrap(), Value::bulk("library"));
}

#[test]
fn a_script_tracks_its_undeclared_keys_after_readonly() {
    let (cluster, proxy, host) = with_proxy("");
    let mut writer = log_in(&cluster.members[host], "shop");
    load_peek(&mut writer);

    for at in [host, proxy] {
        let mut conn = log_in(&cluster.members[at], "shop");
        ok(&mut conn, "READONLY");
        eventually(&mut conn, "FCALL_RO peek 0", "nil");

        let mut cache = Cache::new(conn, "");
        check_undeclared_reads(&mut cache, &mut writer, &[&["MULTI", PEEK, "EXEC"]], |writer| {
            ok(writer, "MSET {t}named 1 {t}read 1")
        });
        writer.cmd("DEL {t}read").unwrap();
    }
}

#[test]
fn a_script_tracks_its_undeclared_keys_at_maxmemory() {
    let cluster = one_member("");
    let mut writer = cluster.members[0].conn();
    load_peek(&mut writer);
    ok(&mut writer, "MSET {t}named 1 {t}read 1");
    ok(&mut writer, "CONFIG SET maxmemory 1");
    quorate_testkit::wait_until("the memory is full", || writer.cmd("SET k v").unwrap().error().map(drop));

    let mut cache = Cache::new(cluster.members[0].conn(), "");
    check_undeclared_reads(&mut cache, &mut writer, &[], |writer| {
        for key in ["{t}named", "{t}read"] {
            assert_eq!(writer.call(&["EXPIRE", key, "1000"]).unwrap(), Value::Int(1));
        }
    });
}

#[test]
fn the_keys_that_patterns_and_server_commands_read_are_tracked() {
    let cluster = three_members();
    let mut writer = cluster.members[0].conn();
    writer.cmd("RPUSH list 1 2").unwrap();

    let sort = "SORT_RO list BY weight:* LIMIT 1 1 GET name:*";
    let script = "EVAL_RO return(redis.call(unpack(ARGV))) 0 SORT_RO list BY weight:* LIMIT 1 1 GET name:*";
    let ways = [&[sort][..], &[script], &["MULTI", sort, "EXEC"], &["MULTI", "SET other 1", sort, "EXEC"]];
    for member in &cluster.members {
        let mut cache = Cache::new(member.conn(), "");
        for (lines, key) in ways.iter().flat_map(|lines| ["weight:1", "name:2"].map(|key| (lines, key))) {
            lines.iter().for_each(|line| assert_eq!(cache.cmd(line).error(), None, "{line}"));
            cache.values.insert(key.to_owned(), Value::Null);
            writer.call(&["SET", key, "-1"]).unwrap();
            cache.wait_until_gone(key);
        }
        assert_eq!(cache.flushes, 0);

        let bytes = cache.cmd("MEMORY USAGE measured");
        cache.put("measured", &bytes);
        writer.cmd("APPEND measured v").unwrap();
        cache.wait_until_gone("measured");
    }
}

#[test]
fn a_read_of_too_many_unnamed_keys_invalidates_everything() {
    let cluster = one_member("");
    let mut cache = Cache::new(cluster.members[0].conn(), "");
    cache.cmd("READONLY");
    assert_eq!(cache.cmd("EVAL_RO for\ti=1,20000\tdo\tredis.call('get',i)end\treturn(7) 0"), Value::Int(7));
    cache.cmd("PING");
    assert_eq!(cache.flushes, 1);
}

#[test]
fn a_client_learns_that_the_target_of_its_invalidations_has_disconnected() {
    let cluster = three_members();
    let member = &cluster.members[cluster.follower()];
    let (mut target, mut conn, mut writer) = (member.conn(), member.conn(), member.conn());
    target.cmd("HELLO 3").unwrap();
    let id = target.cmd("CLIENT ID").unwrap().as_int().expect("an id");
    assert_eq!(conn.cmd(&format!("CLIENT TRACKING ON REDIRECT {id}")).unwrap(), Value::ok());
    let mut is_broken = || {
        conn.cmd("GET k").unwrap();
        writer.cmd("INCR k").unwrap();
        format!("{:?}", conn.cmd("CLIENT TRACKINGINFO").unwrap()).contains("broken_redirect")
    };
    assert!(!is_broken());
    drop(target);
    quorate_testkit::wait_until("the redirection is broken", || is_broken().then_some(()));
}

#[test]
fn a_lower_limit_applies_at_once_on_any_member() {
    let cluster = three_members();
    let mut cache = Cache::new(cluster.members[cluster.follower()].conn(), "");
    // Missing keys are cached, too, and nothing else invalidates them.
    for key in ["a", "b"] {
        assert_eq!(cache.get(key), Value::Null);
    }
    assert_eq!(cache.cmd("CONFIG SET tracking-table-max-keys 1"), Value::ok());
    cache.cmd("PING");
    assert!(cache.values.len() <= 1, "{:?}", cache.values);
}
