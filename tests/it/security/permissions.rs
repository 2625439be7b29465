//! No way to a command goes around the permission check.

use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode_into;
use quorate_testkit::{Conn, Value};

use crate::common::three_members;

/// A request for each command and subcommand that needs authentication, with as few arguments as it takes.
fn requests(conn: &mut Conn) -> Vec<Vec<String>> {
    requests_of(conn, |_| true)
}

/// The [`requests`] of only the commands whose COMMAND INFO passes a test.
fn requests_of(conn: &mut Conn, wanted: fn(&[Value]) -> bool) -> Vec<Vec<String>> {
    fn add(info: &Value, wanted: fn(&[Value]) -> bool, requests: &mut Vec<Vec<String>>) {
        let info = info.items();
        let name = info[0].as_text().expect("a name");
        let arity = info[1].as_int().expect("an arity").unsigned_abs() as usize;
        let subcommands = info[9].items();
        subcommands.iter().for_each(|info| add(info, wanted, requests));
        // Most containers run nothing themselves.
        let runs = subcommands.is_empty() || arity == 1;
        if runs && wanted(&info) && !info[2].items().iter().any(|flag| flag.as_text().as_deref() == Some("no_auth")) {
            let mut request: Vec<String> = name.split('|').map(str::to_owned).collect();
            request.resize(arity.max(request.len()), "1".to_owned());
            requests.push(request);
        }
    }
    let mut requests = Vec::new();
    conn.cmd("COMMAND").unwrap().items().iter().for_each(|info| add(info, wanted, &mut requests));
    requests
}

fn is_refused(reply: &Value) -> bool {
    let error = reply.error().unwrap_or_default();
    // EXEC wraps the reason.
    error == "NOAUTH Authentication required."
        || error == "EXECABORT Transaction discarded because of: NOAUTH Authentication required."
}

#[test]
fn without_authentication_no_command_runs_in_any_way() {
    let cluster = three_members();
    let mut control: Vec<Conn> = cluster.members.iter().map(|member| member.conn()).collect();
    let requests = requests(&mut control[0]);
    assert!(requests.len() > 150, "only {} commands", requests.len());
    for conn in &mut control {
        assert_eq!(conn.cmd("CONFIG SET requirepass sesame").unwrap(), Value::ok());
    }
    let before = control[0].cmd("DBSIZE").unwrap();
    // On a follower, the commands would go on to the leader.
    for member in [cluster.leader(), cluster.follower()] {
        let member = &cluster.members[member];
        // What comes before each command, in the same packet, and how many replies it has.
        for (before, replies) in
            [("", 0), ("MULTI", 1), ("AUTH sesame\nGET k\nRESET", 3), ("AUTH sesame\nMULTI\nRESET", 3)]
        {
            let mut conn = member.conn();
            for request in &requests {
                let mut bytes = Vec::new();
                for line in before.lines() {
                    encode_into(&line.split(' ').collect::<Vec<_>>(), &mut bytes);
                }
                // Twice: commands that stand together run together.
                encode_into(request, &mut bytes);
                encode_into(request, &mut bytes);
                conn.send_bytes(&bytes).unwrap();
                for _ in 0..replies {
                    conn.read().unwrap();
                }
                for _ in 0..2 {
                    let reply = conn.read().unwrap();
                    assert!(
                        is_refused(&reply),
                        "{request:?} behind {before:?} on port {}: {reply:?}",
                        member.client.port()
                    );
                }
            }
        }
    }
    assert_eq!(control[0].cmd("DBSIZE").unwrap(), before);
}

/// A request with a key for each command that has keys.
fn requests_with_keys(conn: &mut Conn) -> Vec<Vec<String>> {
    let has_keys = |info: &[Value]| !info[8].items().is_empty() && !format!("{:?}", info[2]).contains("pubsub");
    let mut requests = requests_of(conn, has_keys);
    // The cursor of CLUSTERSCAN is routed like a key, but is none. `commands::revisions` checks the conditions of EXEC.
    requests.retain(|request| !["clusterscan", "exec"].contains(&&*request[0]));
    for request in &mut requests {
        match request[0].as_str() {
            "xread" => request[1] = "STREAMS".to_owned(),
            "xreadgroup" => (request[1], request[4]) = ("GROUP".to_owned(), "STREAMS".to_owned()),
            _ => {}
        }
        // A count of keys may need more arguments.
        while conn
            .call(&[&["COMMAND".to_owned(), "GETKEYS".to_owned()], &request[..]].concat())
            .unwrap()
            .items()
            .is_empty()
        {
            assert!(request.len() < 12, "no key in {request:?}");
            request.push("1".to_owned());
        }
    }
    requests
}

/// Sends the commands in one packet, and returns their replies.
fn together(conn: &mut Conn, commands: &[&[String]]) -> Vec<Value> {
    let mut bytes = Vec::new();
    commands.iter().for_each(|command| encode_into(command, &mut bytes));
    conn.send_bytes(&bytes).unwrap();
    commands.iter().map(|_| conn.read().unwrap()).collect()
}

#[test]
fn without_the_command_the_key_or_the_channel_no_command_runs_in_any_way() {
    let cluster = three_members();
    let mut control = cluster.members[0].conn();
    let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let (multi, exec, allowed) = (words("MULTI"), words("EXEC"), words("SET mine 1"));
    let script = ["EVAL", "return redis.pcall(unpack(ARGV))", "0"].map(str::to_owned);
    let (means, all) = (["multi", "exec", "set", "eval"], requests(&mut control));
    let (means, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|request| means.contains(&&*request[0]));
    let channels = ["PUBLISH 1 1", "SPUBLISH 1 1", "SUBSCRIBE 1", "SSUBSCRIBE 1", "PSUBSCRIBE *"].map(words);
    let with_keys = requests_with_keys(&mut control);
    assert!(with_keys.len() > 150, "only {} commands with keys", with_keys.len());
    for (rules, requests, reason) in [
        ("~* &* +multi +exec +set +eval", &others[..], "no permissions to run"),
        ("~mine &* +@all", &with_keys, "permissions to access"),
        ("~* &mine +@all", &channels, "permissions to access"),
    ] {
        ok(&mut control, &format!("ACL SETUSER eve reset on nopass {rules}"));
        for member in [cluster.leader(), cluster.follower()] {
            let mut conn = cluster.members[member].conn();
            ok(&mut conn, "AUTH eve any");
            for request in requests {
                let is_denied = |reply: &Value, begin: &str| {
                    reply.error().is_some_and(|error| error.starts_with(begin) && error.contains(reason))
                };
                let in_script = [&script[..], request].concat();
                let plain = together(&mut conn, &[request]);
                // A refused idempotency key also stops the next write.
                conn.call(&allowed).unwrap();
                let replies = together(&mut conn, &[&allowed, request, request, &multi, request, &exec, &in_script]);
                let context = format!("{request:?} with {rules}: {plain:?} {replies:?}");
                assert!(
                    [&plain[0], &replies[1], &replies[2], &replies[4]].iter().all(|reply| is_denied(reply, "NOPERM")),
                    "{context}"
                );
                assert!(replies[0] == Value::ok() && replies[5].error().unwrap().starts_with("EXECABORT"), "{context}");
                let not_in_scripts = replies[6].error().is_some_and(|error| error.contains(" from script"));
                assert!(is_denied(&replies[6], "ERR ACL failure in script") || not_in_scripts, "{context}");
            }
        }
    }
    // The commands that served as means.
    ok(&mut control, "ACL SETUSER eve reset on nopass ~* &*");
    let mut conn = cluster.members[cluster.follower()].conn();
    ok(&mut conn, "AUTH eve any");
    for request in &means {
        assert!(conn.call(request).unwrap().error().is_some_and(|error| error.contains("NOPERM")), "{request:?}");
    }
    assert_eq!(control.cmd("KEYS *").unwrap().items(), [Value::bulk("mine")]);
}
