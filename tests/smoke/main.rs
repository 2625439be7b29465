//! Uses each feature once, with real processes and little data. `cargo test` runs these; `tests/it` has the thorough
//! tests.
//!
//! A new feature adds one short test here. It must pass with a server that is not optimized.

mod clients;
mod data;
mod members;
mod tenants;

use std::process::Command;

use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate");

/// Starts a cluster, and waits until it supports all features.
fn start(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::start(options);
    cluster.members.iter().for_each(wait_for_level);
    cluster
}

fn cluster_of(members: usize, args: &str) -> Cluster {
    start(ClusterOptions::new(BINARY).members(members).args(args))
}

fn wait_for_level(member: &Member) {
    wait_until("the member has the newest feature level", || {
        (member.status()?["feature_level"] == quorate_keyspace::LEVEL).then_some(())
    });
}

/// Runs the command line, which must succeed, and returns all that it has printed.
#[track_caller]
fn quorate(line: &str) -> String {
    let output = Command::new(BINARY).args(line.split(' ')).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{line}: {printed}");
    printed
}

/// Runs the command line against a member. It must succeed.
#[track_caller]
fn ask(member: &Member, line: &str) -> String {
    quorate(&format!("{line} --admin {}", member.admin_url()))
}

/// A reply in one line: elements are separated by blanks, and an error is only its code.
fn text(reply: &Value) -> String {
    if let Some(error) = reply.error() {
        return error.split(' ').next().unwrap().to_owned();
    }
    match reply {
        Value::Null => "nil".to_owned(),
        Value::Int(number) => number.to_string(),
        _ => reply.as_text().unwrap_or_else(|| Vec::from_iter(reply.items().iter().map(text)).join(" ")),
    }
}

/// Runs a command, and compares the [`text`] of its reply.
#[track_caller]
fn expect(conn: &mut Conn, line: &str, expected: &str) {
    let reply = conn.cmd(line).unwrap();
    assert_eq!(text(&reply), expected, "{line}: {reply:?}");
}

/// Repeats a command until its reply has this text.
fn eventually(conn: &mut Conn, line: &str, expected: &str) {
    wait_until(&format!("{line} replies {expected}"), || (text(&conn.cmd(line).unwrap()) == expected).then_some(()));
}
