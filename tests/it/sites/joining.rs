//! Sites: what `quorate site join` concludes from the replies of the other site.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

use quorate_testkit::Value;
use quorate_testkit::resp::{decode, reply_length};
use quorate_testkit::sites::Site;

use crate::common::start_site;

/// As released versions word it.
const ID_TAKEN: &str = "-ERR the site was not added, because its random id was used before. Join again\r\n";
const REJECTED: &str = "-ERR the site was not added, because a site has this name\r\n";
const NOT_YET: &str = "-TRYAGAIN the first site is still recording its keys\r\n";
const UNKNOWN: &str = "-UNKNOWN The site was added, but not synced to disk yet. Retry\r\n";
/// The server closes the connection without a reply.
const NO_REPLY: &str = "";

const MAY_BE_LISTED: &str = "The other sites may list 'us' already";

/// A `quorate site join` that has failed.
struct FailedJoin {
    /// What the command has printed.
    said: String,
    /// The entry for the list of sites in each request. It contains the random id.
    entries: Vec<Value>,
}

/// Lets a site join through a server that replies to its first JOIN with `first_reply`, and rejects the second.
fn join_after(site: &Site, first_reply: &'static str) -> FailedJoin {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let via = listener.local_addr().unwrap();
    let (entry_sender, entries) = mpsc::channel();
    std::thread::spawn(move || {
        for reply in [first_reply, REJECTED] {
            let (mut stream, _) = listener.accept().unwrap();
            assert_eq!(read_request(&mut stream)[0], Value::bulk("AUTH"));
            stream.write_all(b"+OK\r\n").unwrap();

            let request = read_request(&mut stream);
            assert_eq!(request[1], Value::bulk("JOIN"));
            entry_sender.send(request[3].clone()).unwrap();
            stream.write_all(reply.as_bytes()).unwrap();
        }
    });

    let line = format!("join us {} --via {via} --site-token {}", site.urls(), "0".repeat(32));
    let said = site.try_run(&line).unwrap_err();
    assert!(said.contains("a site has this name"), "{said}");
    FailedJoin { said, entries: entries.try_iter().collect() }
}

fn read_request(stream: &mut TcpStream) -> Vec<Value> {
    let mut bytes = Vec::new();
    while reply_length(&bytes).unwrap().is_none() {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        bytes.extend(byte);
    }
    decode(&bytes).unwrap().items()
}

#[test]
fn a_join_draws_another_id_only_if_its_own_is_taken() {
    let us = start_site("us", "");

    let FailedJoin { entries, .. } = join_after(&us, NOT_YET);
    assert_eq!(entries[0], entries[1]);

    // The new id is random too, so it may equal the old one.
    let draws_again = || {
        let FailedJoin { entries, .. } = join_after(&us, ID_TAKEN);
        entries[0] != entries[1]
    };
    assert!(draws_again() || draws_again());
}

#[test]
fn a_failed_join_says_whether_the_other_site_may_list_this_one() {
    let us = start_site("us", "");

    for certain in [NOT_YET, ID_TAKEN] {
        let FailedJoin { said, .. } = join_after(&us, certain);
        assert!(!said.contains(MAY_BE_LISTED), "after {certain:?}: {said}");
    }
    for uncertain in [UNKNOWN, NO_REPLY, "+OK\r\n"] {
        let FailedJoin { said, .. } = join_after(&us, uncertain);
        assert!(said.contains(MAY_BE_LISTED), "after {uncertain:?}: {said}");
    }
}
