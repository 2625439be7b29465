//! Behind a load balancer, connections name each other by their ids, although they end on different members.

use std::collections::BTreeSet;

use quorate_testkit::replies::{blocked, fails, ok, text};
use quorate_testkit::tenants::log_in;
use quorate_testkit::{Conn, Value, wait_until};

use crate::common::{three_members, with_production_timeouts, with_proxy};

fn id_of(conn: &mut Conn) -> i64 {
    conn.cmd("CLIENT ID").unwrap().as_int().expect("an id")
}

/// Subscribes to invalidations, and returns the command that redirects them to this connection.
fn subscribe(target: &mut Conn) -> String {
    let id = id_of(target);
    target.cmd("SUBSCRIBE __redis__:invalidate").unwrap();
    format!("CLIENT TRACKING ON REDIRECT {id}")
}

/// The keys of the next invalidation; `nil` stands for all.
fn next_invalidation(target: &mut Conn) -> String {
    let message = target.read().unwrap().items();
    assert_eq!(message[..2], [Value::bulk("message"), Value::bulk("__redis__:invalidate")]);
    text(&message[2])
}

#[test]
fn no_id_repeats_on_other_members_or_after_a_restart() {
    let mut cluster = three_members();
    let mut ids = Vec::new();
    for _ in 0..2 {
        for member in &cluster.members {
            ids.extend((0..50).map(|_| id_of(&mut member.conn())));
        }

        let follower = cluster.follower();
        cluster.members[follower].kill();
        cluster.members[follower].start();
        cluster.wait_healthy();
    }

    assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len());
    assert!(ids.iter().all(|id| (1..1 << 53).contains(id)), "{ids:?}");
}

#[test]
fn kill_and_unblock_reach_their_client_through_any_member() {
    let mut cluster = three_members();
    let mut bystanders = Vec::from_iter((0..50).map(|_| cluster.members[0].conn()));
    let mut control = cluster.members[0].conn();
    let mut observer = cluster.members[1].conn();
    let mut clients = [1, 2, 0].map(|at| cluster.members[at].conn());
    let [first, second, third] = clients.each_mut().map(id_of);

    let unblock = format!("CLIENT UNBLOCK {first} ERROR");
    assert_eq!(control.cmd(&unblock).unwrap(), Value::Int(0));
    clients[0].send(&["BLPOP", "list", "0"]).unwrap();
    wait_until("the client waits", || (blocked(&mut observer) == 1).then_some(()));
    assert_eq!(control.cmd(&unblock).unwrap(), Value::Int(1));
    assert!(clients[0].read().unwrap().error().is_some_and(|error| error.starts_with("UNBLOCKED")));

    let kill = format!("CLIENT KILL ID {first} {second} {third}");
    assert_eq!(control.cmd(&format!("{kill} TYPE pubsub")).unwrap(), Value::Int(0));
    assert_eq!(control.cmd(&kill).unwrap(), Value::Int(3));
    clients.iter_mut().for_each(|client| assert_eq!(client.read_to_end().unwrap(), b""));
    assert_eq!(control.cmd(&kill).unwrap(), Value::Int(0));
    bystanders.iter_mut().for_each(|conn| assert_eq!(text(&conn.cmd("PING").unwrap()), "PONG"));

    // A member that is down delays nothing for the clients of others, but 0 could be wrong for its own.
    let unreachable = id_of(&mut cluster.members[2].conn());
    let reachable = id_of(&mut observer);
    cluster.members[2].kill();
    assert_eq!(control.cmd(&format!("CLIENT KILL ID {reachable}")).unwrap(), Value::Int(1));
    fails(&mut control, &format!("CLIENT KILL ID {unreachable}"), "ERR member 3 may have the client");
}

#[test]
fn invalidations_reach_a_client_of_another_member() {
    let (cluster, proxy, host) = with_proxy("--shards 2");
    let has_shards =
        |_: &[_], shards: &[serde_json::Value]| shards.iter().filter(|one| one["buckets"] == 64).count() == 2;
    cluster.wait_placed(0, has_shards);
    let mut writer = log_in(&cluster.members[host], "shop");

    for (target_at, reader_at, options) in [(proxy, host, ""), (host, proxy, ""), (host, proxy, " BCAST")] {
        let mut target = log_in(&cluster.members[target_at], "shop");
        let mut reader = log_in(&cluster.members[reader_at], "shop");
        let redirect = subscribe(&mut target);
        fails(
            &mut cluster.members[reader_at].conn(),
            &redirect,
            "ERR The client ID you want redirect to does not exist",
        );
        ok(&mut reader, &format!("{redirect}{options}"));

        for key in ["a", "b", "a"] {
            reader.cmd(&format!("GET {key}")).unwrap();
            writer.cmd(&format!("INCR {key}")).unwrap();
            assert_eq!(next_invalidation(&mut target), key);
        }
        ok(&mut writer, "FLUSHALL");
        assert_eq!(next_invalidation(&mut target), "nil");

        drop(target);
        wait_until("the redirection is broken", || {
            reader.cmd("GET a").unwrap();
            writer.cmd("INCR a").unwrap();
            text(&reader.cmd("CLIENT TRACKINGINFO").unwrap()).contains("broken_redirect").then_some(())
        });
    }
}

#[test]
fn a_cache_becomes_void_while_the_member_that_tracks_its_keys_is_silent() {
    let mut cluster = with_production_timeouts();
    let silent = cluster.follower();
    let other = (silent + 1) % 3;
    let [mut target, mut former_target] = [(); 2].map(|()| cluster.members[other].conn());
    let mut reader = cluster.members[silent].conn();
    ok(&mut reader, &subscribe(&mut former_target));
    ok(&mut reader, "CLIENT TRACKING OFF");
    ok(&mut reader, &subscribe(&mut target));
    reader.cmd("GET k").unwrap();

    cluster.members[silent].pause();
    assert_eq!(next_invalidation(&mut target), "nil");
    target.read_to_end().expect("the member closes the connection in the end");

    former_target.send(&["PING"]).unwrap();
    while text(&former_target.read().unwrap().items()[0]) != "pong" {}
}
