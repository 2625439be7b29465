//! Scripts that run the operations of clients. The oracles judge them like transactions.
//!
//! There is one script for all operations. It can compare a value before it writes, as locks and rate limiters do, run
//! several commands on several keys, and go on until it exceeds its budget. Clients send it as text, or load it under a
//! new name for all clients.

use std::iter::once;

use crate::record::history::{Op, Ret, Script, key_name};

/// Arguments: the value that the first key must have (`*`: any), whether to go on without end, and each command behind
/// the number of its words.
pub const BODY: &str = "
if ARGV[1] ~= '*' and (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return false end
local replies, at = {}, 3
while at <= #ARGV do
  local last = at + ARGV[at]
  replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, last))
  at = last + 1
end
while ARGV[2] == 'endless' do end
return replies
";

/// How to load the script.
#[derive(Debug)]
pub struct Load {
    command: [&'static str; 2],
    /// The text before [`BODY`]. `@` stands for the new name.
    before: &'static str,
    after: &'static str,
    /// The command that runs it. Its first argument is the reply to the load.
    pub call: &'static str,
}

pub const LOADS: &[Load] = &[
    Load { command: ["SCRIPT", "LOAD"], before: "-- @", after: "", call: "EVALSHA" },
    Load {
        command: ["FUNCTION", "LOAD"],
        before: "#!lua name=@\nredis.register_function('@', function(KEYS, ARGV)",
        after: "end)",
        call: "FCALL",
    },
];

impl Load {
    /// The command that loads the script under this name.
    pub fn words(&self, name: &str) -> Vec<String> {
        let text = self.before.replace('@', name) + BODY + self.after;
        self.command.iter().map(|word| (*word).to_owned()).chain(once(text)).collect()
    }
}

/// The command that runs an operation as a script.
pub fn words(op: &Op, script: &Script) -> Vec<String> {
    let held: &str = match &op.watched {
        None => "*",
        Some((_, Ret::Text(text))) => text,
        Some(_) => "",
    };
    let ends = if script.endless { "endless" } else { "ends" };
    let keys = op.watched.iter().map(|(key, _)| *key).chain(op.cmds.iter().map(|cmd| cmd.key));
    let keys: Vec<String> = keys.map(|key| key_name(op.object, key)).collect();
    let (command, name) = &script.call;
    let mut words = vec![(*command).to_owned(), name.clone(), keys.len().to_string()];
    words.extend(keys);
    words.extend([held.to_owned(), ends.to_owned()]);
    for cmd in &op.cmds {
        let command = cmd.act.command(&key_name(op.object, cmd.key));
        words.push(command.len().to_string());
        words.extend(command);
    }
    words
}
