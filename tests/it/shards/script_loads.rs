//! Many clients load scripts and functions into a tenant with several shards.

use quorate_testkit::replies::{fails, ok};
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::{Conn, Value, wait_until};

use super::helpers::four_shards;
use crate::common::group;

const CLIENTS: usize = 400;

fn library(name: &str, result: usize) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function() return {result} end)")
}

/// Sends a command with its own last argument on each connection, and only then reads the replies.
fn at_once(conns: &mut [Conn], command: &[&str], source: impl Fn(usize) -> String) -> Vec<Value> {
    for (client, conn) in conns.iter_mut().enumerate() {
        conn.send(&[command, &[&source(client)]].concat()).unwrap();
    }
    conns.iter_mut().map(|conn| conn.read().unwrap()).collect()
}

/// Calls a script or a function in each of four shards.
fn check_all_shards(conn: &mut Conn, command: &str, name: &Value, result: usize) {
    assert_eq!(name.error(), None);
    for key in ["a", "b", "c", "d"] {
        assert_eq!(conn.call(&[command, &name.as_text().unwrap(), "1", key]).unwrap(), Value::Int(result as i64));
    }
}

#[test]
fn hundreds_of_clients_load_their_code_at_once() {
    // Each shard has one member without a replica. Twelve replicas compile each library, which takes long on a busy
    // machine.
    let cluster = group(4, "");
    create(&cluster.members[0], "mail --maxmemory 100mb");
    reshard(&cluster.members[0], "mail 4");
    let mut conns = Vec::from_iter(cluster.members.iter().cycle().take(CLIENTS).map(|member| log_in(member, "mail")));

    // The code is new, then known, and then different for each client.
    let results: [fn(usize) -> usize; 3] = [|_| 42, |_| 42, |client| client];
    for result in results {
        let script = |client| format!("return {}", result(client));
        let digests = at_once(&mut conns, &["SCRIPT", "LOAD"], script);
        let function = |client| library(&format!("f{}", result(client)), result(client));
        let names = at_once(&mut conns, &["FUNCTION", "LOAD", "REPLACE"], function);

        assert_eq!(digests.iter().chain(&names).find_map(Value::error), None);
        for (client, conn) in conns.iter_mut().enumerate().step_by(21) {
            check_all_shards(conn, "EVALSHA", &digests[client], result(client));
            check_all_shards(conn, "FCALL", &names[client], result(client));
        }
    }

    let evaluated = at_once(&mut conns, &["EVAL", "return 1000", "1"], |client| format!("key{client}"));
    assert_eq!(evaluated, vec![Value::Int(1000); CLIENTS]);
    for reply in at_once(&mut conns, &["SCRIPT", "LOAD"], |_| "return (".to_owned()) {
        assert!(reply.error().is_some_and(|error| error.starts_with("ERR Error compiling")), "{reply:?}");
    }

    // No member may answer from what it knew before a flush.
    for turn in 0..20 {
        ok(&mut conns[turn], "SCRIPT FLUSH");
        let digest = conns[turn + 1].call(&["SCRIPT", "LOAD", "return 42"]).unwrap();
        check_all_shards(&mut conns[turn + 2], "EVALSHA", &digest, 42);
    }
}

#[test]
fn a_repeated_load_needs_no_log_entry_and_gets_the_same_reply() {
    let cluster = four_shards();
    let mut conn = cluster.members[0].conn();
    let source = library("f", 1);
    let loads: [&[&str]; 2] = [&["SCRIPT", "LOAD", "return 42"], &["FUNCTION", "LOAD", "REPLACE", &source]];
    let replies = loads.map(|load| conn.call(load).unwrap());

    let entries = || cluster.members[0].status().unwrap()["applied"].as_u64().unwrap();
    let before = entries();
    for _ in 0..100 {
        assert_eq!(loads.map(|load| conn.call(load).unwrap()), replies);
        assert_eq!(conn.call(&["FUNCTION", "LOAD", &source]).unwrap().error(), Some("ERR Library 'f' already exists"));
    }
    // The group also has a few entries of its own.
    assert!(entries() - before < 50, "{} entries", entries() - before);

    let name = conn.call(&["FUNCTION", "LOAD", "REPLACE", &library("f", 2)]).unwrap();
    check_all_shards(&mut conn, "FCALL", &name, 2);
    ok(&mut conn, "CONFIG SET read-only yes");
    fails(&mut conn, &format!("FUNCTION LOAD REPLACE {:?}", library("f", 2)), "READONLY");
}

#[test]
fn a_load_keeps_a_script_that_eval_has_only_cached() {
    let cluster = four_shards();
    let mut conn = cluster.members[0].conn();
    assert_eq!(conn.call(&["EVAL", "return 42", "0"]).unwrap(), Value::Int(42));
    let digest = conn.call(&["SCRIPT", "LOAD", "return 42"]).unwrap();

    // EVAL keeps 500 scripts.
    for result in 1000..1510 {
        assert_eq!(conn.call(&["EVAL", &format!("return {result}"), "0"]).unwrap(), Value::Int(result));
    }
    check_all_shards(&mut conn, "EVALSHA", &digest, 42);
}

#[test]
fn the_change_log_has_each_library_of_a_shared_transaction_once() {
    let cluster = four_shards();
    let mut conns = Vec::from_iter((0..30).map(|_| cluster.members[0].conn()));
    let mut conn = cluster.members[0].conn();
    ok(&mut conn, "CONFIG SET change-log yes");
    let [id, index] = ["change_log_id", "change_log_index"].map(|field| conn.info("replication", field));

    at_once(&mut conns, &["FUNCTION", "LOAD"], |client| library(&format!("f{client}"), client));
    ok(&mut conn, "SET last-change x");
    let changes = wait_until("the log has all changes", || {
        let reply = conn.cmd_raw(&format!("CHANGES {id} {index} COUNT 1000")).unwrap();
        Some(String::from_utf8_lossy(&reply).into_owned()).filter(|changes| changes.contains("last-change"))
    });
    for client in 0..conns.len() {
        assert_eq!(changes.matches(&format!("name=f{client}\n")).count(), 1, "{changes}");
    }
}
