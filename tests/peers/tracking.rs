//! Client-side caching: the replies and the invalidations of each script are those of Redis.

use std::net::SocketAddr;

use crate::pair::Pair;
use quorate_testkit::Conn;

/// Each line names a connection and its command. `a` and `b` speak RESP3, `c` RESP2. `{c}` stands for the id of `c`.
const SCRIPTS: &[&str] = &[
    "a CLIENT TRACKING ON\na GET k\nb SET k 1\nb SET k 2\na GET k\na SET k 3\na DEL k",
    "a CLIENT TRACKING ON\na MGET k l m\nb MSET k 1 l 2\nb RENAME k n\nb DEL m\nb LPUSH m 1\na LRANGE m 0 -1\nb LPOP m",
    "a CLIENT TRACKING ON\na MULTI\na SET l 1\na GET l\na GET k\na SET k 1\na EXEC\nb SET k 2\nb SET l 2",
    "a CLIENT TRACKING ON\na MULTI\na GET k\na SET k 1\na GET l\na EXEC\nb SET k 2\nb SET l 2",
    "a CLIENT TRACKING ON\na GET k\na GET l\nb FLUSHALL\nb SET k 1\na GET k\nb FLUSHDB\na MULTI\na FLUSHALL\na EXEC",
    "a CLIENT TRACKING ON OPTIN\na GET k\na CLIENT CACHING YES\na CLIENT TRACKINGINFO\na GET l\na GET m\nb MSET k 1 l 1 m 1",
    "a CLIENT TRACKING ON OPTIN\na CLIENT CACHING YES\na MULTI\na GET k\na GET l\na EXEC\na GET m\nb MSET k 1 l 1 m 1",
    "a CLIENT TRACKING ON OPTOUT\na GET k\na CLIENT CACHING NO\na CLIENT TRACKINGINFO\na GET l\na GET m\nb MSET k 1 l 1 m 1",
    "a CLIENT TRACKING ON NOLOOP\na GET k\na GET l\na SET k 1\nb SET l 1\na CLIENT TRACKINGINFO",
    "a CLIENT TRACKING ON BCAST PREFIX k PREFIX l\nb MSET m 1 l1 1 k2 1 k1 1\na SET k1 1\na CLIENT TRACKING ON BCAST PREFIX m\n\
     b SET m 1\na CLIENT TRACKINGINFO\na CLIENT TRACKING ON BCAST PREFIX k1\na CLIENT TRACKING ON BCAST PREFIX x PREFIX xy",
    "a CLIENT TRACKING ON BCAST NOLOOP\na SET k 1\nb SET k 1\nb DEL k\na CLIENT TRACKINGINFO\na CLIENT TRACKING OFF\nb SET k 1",
    "a CLIENT TRACKING ON REDIRECT {b}\na GET k\nb SET k 1\na CLIENT GETREDIR\na CLIENT TRACKINGINFO\na RESET\na CLIENT GETREDIR",
    "c CLIENT TRACKING ON\nc GET k\nb SET k 1\nc CLIENT TRACKINGINFO\nc CLIENT GETREDIR",
    "a CLIENT TRACKING ON BCAST\na CLIENT TRACKING ON\na CLIENT TRACKING OFF\na CLIENT TRACKING ON OPTIN\na CLIENT TRACKING ON OPTOUT",
    "a CLIENT TRACKING\na CLIENT TRACKING YES\na CLIENT TRACKING ON PREFIX\na CLIENT TRACKING ON PREFIX k\na CLIENT TRACKING ON x",
    "a CLIENT TRACKING ON BCAST OPTIN\na CLIENT TRACKING ON OPTIN OPTOUT\na CLIENT TRACKING ON REDIRECT 0\n\
     a CLIENT TRACKING ON REDIRECT x\na CLIENT TRACKING ON REDIRECT {b} REDIRECT {c}\na CLIENT TRACKING ON REDIRECT 999999",
    "a CLIENT CACHING YES\na CLIENT TRACKING ON\na CLIENT CACHING YES\na CLIENT CACHING NO\na CLIENT CACHING x\na CLIENT TRACKINGINFO",
    "a CLIENT TRACKING ON\na EVAL redis.call('set','k',1) 2 k l\nb MSET k 2 l 2\na EVAL redis.call('get','k') 1 k\nb SET k 3",
    "a CLIENT TRACKING ON OPTIN NOLOOP\na MULTI\na GET k\na SET l 1\na EXEC\nb SET k 1",
    "a CLIENT TRACKING ON\na HGET h f\nb HSET h f 1\na HGETALL h\nb HSET h g 1\na TYPE h\na EXISTS h i\nb DEL h\nb HSET i f 1",
];

/// The connections to one server with their ids, and the one with an open transaction.
struct Side([(Conn, i64); 3], Option<usize>);

impl Side {
    fn new(addr: SocketAddr) -> Self {
        let open = |hello| {
            let mut conn = Conn::open(addr).unwrap();
            conn.cmd(hello).unwrap();
            let id = conn.cmd("CLIENT ID").unwrap().as_int().unwrap();
            (conn, id)
        };
        Self(["HELLO 3", "HELLO 3", "HELLO 2"].map(open), None)
    }

    /// What the connections receive because of a line: first the reply, then what comes without a request.
    fn run(&mut self, line: &str) -> Vec<String> {
        let (name, command) = line.split_once(' ').expect("a connection and a command");
        let ids = self.0.each_ref().map(|(_, id)| *id);
        let command = ["{a}", "{b}", "{c}"]
            .iter()
            .zip(ids)
            .fold(command.to_owned(), |command, (name, id)| command.replace(name, &id.to_string()));
        let caller = usize::from(name.as_bytes()[0] - b'a');
        self.0[caller].0.send(&command.split(' ').collect::<Vec<_>>()).unwrap();
        if command == "MULTI" {
            self.1 = Some(caller);
        } else if command == "EXEC" {
            self.1 = None;
        }
        let (mut replies, mut pushes) = (Vec::new(), Vec::new());
        if self.1 == Some(caller) {
            replies.push(String::from_utf8(self.0[caller].0.read_raw().unwrap()).unwrap());
        }
        // A transaction would queue the marks.
        for at in [caller, 0, 1, 2].into_iter().filter(|at| self.1 != Some(*at)) {
            let conn = &mut self.0[at].0;
            // A notice may come behind the first one, but not behind the second.
            for mark in ["first", "second"] {
                conn.send(&["ECHO", mark]).unwrap();
                loop {
                    let raw = String::from_utf8(conn.read_raw().unwrap()).unwrap();
                    if raw.ends_with(&format!("\r\n{mark}\r\n")) {
                        break;
                    }
                    // Other commands can return the same number.
                    let ids = ids.iter().filter(|_| command.starts_with("CLIENT"));
                    let shown = ids.fold(raw, |raw, id| raw.replace(&format!(":{id}\r\n"), ":id\r\n"));
                    let shown = format!("{at} {}", shown.replace("\r\n", " "));
                    if shown[2..].starts_with('>') { pushes.push(shown) } else { replies.push(shown) }
                }
            }
        }
        replies.append(&mut pushes);
        replies
    }
}

#[test]
fn replies_and_invalidations_are_those_of_redis() {
    let pair = Pair::with_ours();
    let mut differences = Vec::new();
    for script in SCRIPTS {
        let [mut genuine, mut ours] = pair.addrs().map(Side::new);
        for line in std::iter::once("b FLUSHALL").chain(script.lines()) {
            let (expected, found) = (genuine.run(line), ours.run(line));
            if expected != found {
                differences.push(format!("{script}\n-> {line}\nredis {expected:?}\nours  {found:?}"));
                break;
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}
