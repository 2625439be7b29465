//! Before a link copies, it warns about the source's write commands that Quorate lacks.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use quorate_testkit::Value;
use quorate_testkit::cli::run;
use quorate_testkit::resp::{decode, reply_length};

use crate::common::one_member;

/// The commands of the source, each with its calls and its flag.
const COMMANDS: &[(&str, u64, &str)] = &[
    ("set", 9, "write"),
    ("migrate", 1, "write"),
    ("xgroup|create", 1, "write"),
    ("JSON.SET", 1, "write"),
    ("TS.ADD", 7, "write"),
    ("xgroup|future", 2, "write"),
    ("ts.range", 3, "readonly"),
    ("cf.add", 0, "write"),
];

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn describe(name: &str) -> String {
    let (_, _, flag) = COMMANDS.iter().find(|(known, ..)| *known == name).unwrap();
    format!("*3\r\n{}:-2\r\n*1\r\n+{flag}\r\n", bulk(name))
}

/// Plays a master that accepts replicas, but never sends them its data.
fn reply_to(words: &[&str], command_error: Option<&str>) -> String {
    match (words, command_error) {
        (["INFO"], _) => {
            bulk("role:master\r\nredis_version:8.10.0\r\nmaster_replid:abc\r\nrepl_backlog_size:99000000\r\n")
        }
        (["INFO", "commandstats"], _) => {
            let lines = COMMANDS.iter().map(|(name, calls, _)| format!("cmdstat_{name}:calls={calls},usec=1\r\n"));
            bulk(&lines.collect::<Vec<_>>().concat())
        }
        (["COMMAND", ..], Some(error)) => format!("-{error}\r\n"),
        (["COMMAND", "INFO", names @ ..], None) => {
            format!("*{}\r\n{}", names.len(), names.iter().map(|name| describe(name)).collect::<String>())
        }
        (["PSYNC", ..], _) => "-ERR value is not an integer or out of range\r\n".to_owned(),
        _ => "+OK\r\n".to_owned(),
    }
}

fn serve(mut stream: TcpStream, command_error: Option<&str>) -> std::io::Result<()> {
    let mut unread = Vec::new();
    let mut buffer = [0; 4096];
    while let count @ 1.. = stream.read(&mut buffer)? {
        unread.extend_from_slice(&buffer[..count]);
        while let Some(length) = reply_length(&unread)? {
            let request = decode(&Vec::from_iter(unread.drain(..length)))?;
            let words = Vec::from_iter(request.items().iter().filter_map(Value::as_text));
            stream.write_all(reply_to(&Vec::from_iter(words.iter().map(String::as_str)), command_error).as_bytes())?;
        }
    }
    Ok(())
}

fn start_source(command_error: Option<&'static str>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve(stream, command_error));
        }
    });
    address
}

fn warnings_of_start(command_error: Option<&'static str>) -> Vec<String> {
    let cluster = one_member("");
    let said = run(&cluster.members[0], &format!("follow start redis://{}", start_source(command_error)));
    said.lines().filter(|line| line.contains("WARNING")).map(str::to_owned).collect()
}

#[test]
fn follow_warns_about_each_write_command_that_quorate_lacks() {
    let warnings = warnings_of_start(None);
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].contains("TS.ADD (calls: 7)"), "{warnings:?}");
    assert!(warnings[1].contains("XGROUP FUTURE (calls: 2)"), "{warnings:?}");
}

#[test]
fn follow_names_all_lacking_commands_if_the_source_does_not_describe_them() {
    let warnings = warnings_of_start(Some("NOPERM this user has no permissions to run the 'command|info' command"));
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains(": TS.ADD, TS.RANGE, XGROUP FUTURE."), "{warnings:?}");
}
