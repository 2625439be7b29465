//! Publish and subscribe through three members: order, numbers of receivers, transactions, and failures.

use crate::common::three_members;
use quorate_testkit::resp::{encode_into, split_line};
use quorate_testkit::{Cluster, Conn, Value, wait_until};
use std::collections::BTreeMap;
use std::thread::scope;

fn subscriber(cluster: &Cluster, at: usize, line: &str) -> Conn {
    let mut conn = cluster.members[at].conn();
    let reply = conn.cmd(line).unwrap();
    assert_eq!(reply.items().last(), Some(&Value::Int(1)), "{reply:?}");
    conn
}

/// The payload of the next message.
fn next(conn: &mut Conn) -> String {
    conn.read().unwrap().items().last().and_then(Value::as_text).expect("a message")
}

fn publish(conn: &mut Conn, channel: &str, payload: &str) -> i64 {
    conn.call(&["PUBLISH", channel, payload]).unwrap().as_int().expect("a number")
}

#[test]
fn messages_reach_all_members_in_the_order_of_each_publisher() {
    const MESSAGES: usize = 500;
    let cluster = three_members();
    let mut subscribers: Vec<Conn> =
        (0..3).flat_map(|at| ["SUBSCRIBE news", "PSUBSCRIBE n*"].map(|line| subscriber(&cluster, at, line))).collect();
    let _other = subscriber(&cluster, 1, "SSUBSCRIBE news");
    scope(|scope| {
        for publisher in 0..6 {
            let mut conn = cluster.members[publisher % 3].conn();
            scope.spawn(move || {
                // The first three wait for each reply.
                let pipeline = if publisher < 3 { 1 } else { 100 };
                let all: Vec<usize> = (0..MESSAGES).collect();
                for part in all.chunks(pipeline) {
                    let mut request = Vec::new();
                    for nth in part {
                        encode_into(&["PUBLISH", "news", &format!("{publisher} {nth}")], &mut request);
                    }
                    conn.send_bytes(&request).unwrap();
                    part.iter().for_each(|_| assert_eq!(conn.read().unwrap(), Value::Int(6)));
                }
            });
        }
        for conn in &mut subscribers {
            scope.spawn(|| {
                let mut expected = BTreeMap::new();
                for _ in 0..6 * MESSAGES {
                    let message = next(conn);
                    let (publisher, nth) = message.split_once(' ').unwrap();
                    let expected = expected.entry(publisher.to_owned()).or_insert(0);
                    assert_eq!(nth.parse::<usize>().unwrap(), *expected, "of publisher {publisher}");
                    *expected += 1;
                }
            });
        }
    });
    let mut conn = cluster.members[0].conn();
    let counts = [Value::bulk("news"), Value::Int(3), Value::bulk("other"), Value::Int(0)];
    assert_eq!(conn.cmd("PUBSUB NUMSUB news other").unwrap().items(), counts);
    assert_eq!(conn.cmd("PUBSUB NUMPAT").unwrap(), Value::Int(1));
    assert_eq!(conn.cmd("PUBSUB CHANNELS").unwrap().items(), [Value::bulk("news")]);
    assert_eq!(conn.cmd("PUBSUB SHARDNUMSUB news").unwrap().items()[1], Value::Int(1));
    assert_eq!(conn.cmd("SPUBLISH news x").unwrap(), Value::Int(1));
}

#[test]
fn subscriptions_survive_the_leader_and_need_none() {
    let mut cluster = three_members();
    let dead = cluster.leader();
    let [one, two] = [(dead + 1) % 3, (dead + 2) % 3];
    let [mut first, mut second] = [one, two].map(|at| subscriber(&cluster, at, "SUBSCRIBE news"));
    let _lost = subscriber(&cluster, dead, "SUBSCRIBE news");
    let mut conn = cluster.members[one].conn();
    assert_eq!(publish(&mut conn, "news", "before"), 3);
    cluster.members[dead].kill();
    // There is no leader yet.
    assert_eq!(publish(&mut conn, "news", "at once"), 2);
    wait_until("another leader", || cluster.find_leader());
    assert_eq!(publish(&mut conn, "news", "after"), 2);
    // The member counts a receiver before it sends the message.
    for message in ["before", "at once", "after"] {
        assert_eq!(next(&mut second), message);
    }
    // No majority is left.
    cluster.members[two].kill();
    assert_eq!(publish(&mut conn, "news", "alone"), 1);
    for message in ["before", "at once", "after", "alone"] {
        assert_eq!(next(&mut first), message);
    }
    cluster.members[dead].start();
    cluster.members[dead].wait_ready();
    let mut returned = subscriber(&cluster, dead, "SUBSCRIBE news");
    wait_until("it is reached again", || (publish(&mut conn, "news", "again") == 2).then_some(()));
    assert_eq!(next(&mut returned), "again");
}

/// Transactions pass through the log, and PUBLISH does not.
#[test]
fn messages_of_transactions_keep_their_place_among_others() {
    let cluster = three_members();
    for publisher in 0..3 {
        let channel = format!("news{publisher}");
        let subscribe = |at| subscriber(&cluster, at, &format!("SUBSCRIBE {channel}"));
        let mut subscribers: Vec<Conn> = (0..3).map(subscribe).collect();
        let mut conn = cluster.members[publisher].conn();
        for nth in (0..60).step_by(3) {
            let publish = |nth: i32| format!("PUBLISH {channel} {nth}");
            for line in ["MULTI", &publish(nth), "EXEC", &publish(nth + 1), &publish(nth + 2)] {
                assert!(conn.cmd(line).unwrap().error().is_none());
            }
        }
        for (at, conn) in subscribers.iter_mut().enumerate() {
            let received: Vec<String> = (0..60).map(|_| next(conn)).collect();
            let expected: Vec<String> = (0..60).map(|nth| nth.to_string()).collect();
            assert_eq!(received, expected, "member {at}, publisher {publisher}");
        }
    }
}

#[test]
fn a_transaction_publishes_if_and_only_if_it_commits() {
    let cluster = three_members();
    let mut subscribers: Vec<Conn> = (0..3).map(|at| subscriber(&cluster, at, "SUBSCRIBE news")).collect();
    for (at, member) in cluster.members.iter().enumerate() {
        let (mut conn, mut other) = (member.conn(), member.conn());
        for (before_exec, committed) in [("SET other 1", true), ("SET watched 1", false)] {
            conn.cmd("WATCH watched").unwrap();
            for line in ["MULTI", "SET k 1", &format!("PUBLISH news {committed}{at}"), "INCR k"] {
                assert!(conn.cmd(line).unwrap().error().is_none());
            }
            other.cmd(before_exec).unwrap();
            let reply = conn.cmd("EXEC").unwrap();
            // The members may not have reported all subscribers yet.
            let mut expected = (0..=3).map(|count| Value::Array(vec![Value::ok(), Value::Int(count), Value::Int(2)]));
            assert!(
                if committed { expected.any(|replies| replies == reply) } else { reply == Value::Null },
                "{reply:?}"
            );
        }
    }
    // Without a write, too.
    let mut conn = cluster.members[0].conn();
    for line in ["MULTI", "PUBLISH news last", "EXEC"] {
        conn.send(&split_line(line)).unwrap();
    }
    for conn in &mut subscribers {
        for message in ["true0", "true1", "true2", "last"] {
            assert_eq!(next(conn), message);
        }
    }
}

#[test]
fn publish_in_a_script_counts_the_receivers_on_all_members() {
    let mut cluster = three_members();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let mut conn = cluster.members[leader].conn();
    let mut expect = |channel: &str, receivers: i64| {
        wait_until(&format!("{channel} has {receivers} receivers"), || {
            let counted = conn.call(&["EVAL", "return redis.call('publish', ARGV[1], 'x')", "0", channel]).unwrap();
            (counted == Value::Int(receivers)).then_some(())
        });
    };
    expect("news", 0);
    let here = subscriber(&cluster, leader, "SUBSCRIBE news");
    let mut there = subscriber(&cluster, follower, "PSUBSCRIBE n*");
    expect("news", 2);
    drop(here);
    expect("news", 1);

    // More than one report holds.
    let channels: Vec<String> = (0..3000).map(|nth| format!("c{nth:04}")).collect();
    there.send(&[&["SUBSCRIBE".to_owned()], &channels[..]].concat()).unwrap();
    expect("c2999", 1);

    // The subscribers of a member that does not respond count again when it is back, but not after a restart.
    cluster.members[follower].pause();
    expect("news", 0);
    cluster.members[follower].resume();
    expect("news", 1);
    expect("c2999", 1);
    cluster.members[follower].kill();
    cluster.members[follower].start();
    cluster.members[follower].wait_ready();
    expect("news", 0);
}

#[test]
fn publish_in_an_entry_counts_the_client_s_own_new_subscriptions() {
    let cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    conn.cmd("HELLO 3").unwrap();
    for nth in 0..6 {
        conn.cmd(&format!("SUBSCRIBE c{nth}")).unwrap();
        let reply = if nth % 2 == 0 {
            conn.cmd(&format!("EVAL \"return {{redis.call('publish', 'c{nth}', 'x')}}\" 0")).unwrap()
        } else {
            conn.cmd("MULTI").and_then(|_| conn.cmd(&format!("PUBLISH c{nth} x"))).unwrap();
            conn.cmd("EXEC").unwrap()
        };
        assert_eq!(reply.items(), [Value::Int(1)]);
        assert_eq!(next(&mut conn), "x");
    }
}
