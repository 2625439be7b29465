//! A redis.conf may have each setting that the server knows. CI also runs this with the newest servers, by its filter
//! `files::`.

use std::process::Command;

use quorate_testkit::RedisServer;
use quorate_testkit::ports::PortBlock;

#[test]
fn every_setting_and_every_choice_of_the_server_is_accepted() {
    let redis = RedisServer::start(&mut PortBlock::take(), &[]);
    let (mut conn, mut text) = (redis.conn(), String::new());
    for pair in conn.cmd("CONFIG GET *").unwrap().items().chunks(2) {
        let [name, value] = [0, 1].map(|at| pair[at].as_text().unwrap());
        // The error for a wrong word lists the right ones. A text would accept any word.
        if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_alphabetic()) {
            let reply = conn.call(&["CONFIG", "SET", &name, "?"]).unwrap();
            let words = reply.error().and_then(|error| error.split_once("one of the following: "));
            text.extend(words.iter().flat_map(|(_, words)| words.split(", ")).map(|word| format!("{name} {word}\n")));
        }
        text += &format!("{name} \"{value}\"\n");
    }
    assert!(text.contains("maxmemory-policy allkeys-lfu\n"), "{text}");
    let file = redis.dir().join("all.conf");
    std::fs::write(&file, text).unwrap();
    let output =
        Command::new(env!("CARGO_BIN_EXE_quorate")).args(["serve", "--check-config"]).arg(file).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
