//! Reads the files of an import: RDB files, and append-only files, which may begin with one.

use quorate_keyspace::args::is;
use quorate_keyspace::base::resp::{put_command, read_command};

use crate::error::{Error, Result};
use crate::input::{Input, Sink, Source};
use crate::rdb::{self, Options, Summary};
use crate::stream::next_batch;

/// Reads a file to its end. `may_flush`: no other server's data was read before.
///
/// # Errors
/// If the file is damaged or unsupported. After [`Error::Truncated`], all whole commands were sent.
pub async fn read_file<S: Source>(
    input: &mut Input<S>,
    sink: &mut impl Sink,
    (options, may_flush): (Options, bool),
    summary: &mut Summary,
) -> Result<()> {
    let has_commands =
        async |input: &mut Input<S>| Ok::<_, Error>(!input.has(1).await? || b"*#".contains(&input.buffer[0]));
    if !has_commands(input).await? {
        if input.has(9).await? && input.buffer.starts_with(b"QUORBAK") {
            return Err(Error::Fatal("this is a backup of Quorate: pass it alone, as a regular file".into()));
        }
        rdb::read(input, sink, options, summary).await?;
        if !has_commands(input).await? {
            // `redis-cli --rdb -` adds the server's end mark. Anything longer would be data that gets lost.
            let is_more = input.has(41).await?;
            let more = || Error::Fatal(format!("unknown bytes follow the RDB file at offset {}", input.offset));
            return if is_more { Err(more()) } else { Ok(()) };
        }
    }
    let mut select = Vec::new();
    put_command(&mut select, &[b"SELECT", b"0"]);
    sink.send(&select).await?;
    while let Some(batch) = next_batch(input).await? {
        if batch.flushes && !may_flush {
            let why = "it contains FLUSHALL or FLUSHDB, which would remove the keys of the files before it: run \
                       BGREWRITEAOF on its server, or import an RDB file";
            return Err(Error::Fatal(why.into()));
        }
        sink.send(&replacing_libraries(&batch.commands)).await?;
        summary.commands += batch.count;
    }
    Ok(())
}

/// Makes commands that add libraries replace those of the same name: the group, or the file of another shard, may have
/// them. The commit still rejects a change of the group's libraries, unless the import may replace them.
fn replacing_libraries(mut commands: &[u8]) -> Vec<u8> {
    let (mut out, mut args) = (Vec::with_capacity(commands.len()), Vec::new());
    while let Ok(size) = read_command(commands, &mut args) {
        let calls = |sub: &str| args.len() > 2 && is(args[0], "function") && is(args[1], sub);
        if calls("load") && args.len() == 3 {
            put_command(&mut out, &[args[0], args[1], b"REPLACE", args[2]]);
        } else if calls("restore") && args.get(3).is_none_or(|policy| is(policy, "append")) {
            put_command(&mut out, &[args[0], args[1], args[2], b"REPLACE"]);
        } else {
            out.extend_from_slice(&commands[..size]);
        }
        commands = &commands[size..];
    }
    out.extend_from_slice(commands);
    out
}

/// The files that the manifest of an append-only directory lists, in the order in which they are read.
///
/// # Errors
/// If a line is malformed.
pub fn files_of_manifest(text: &str) -> Result<Vec<String>> {
    let mut files = Vec::new();
    for line in text
        .trim_start_matches('\u{feff}')
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let parsed = line.strip_prefix("file ").and_then(|rest| rest.rsplit_once(" seq "));
        let kind = parsed.and_then(|(_, rest)| rest.split(' ').skip_while(|word| *word != "type").nth(1));
        match (parsed.map(|(name, _)| name.trim_matches('"').to_owned()).filter(|name| !name.contains('/')), kind) {
            (Some(name), Some("b")) => files.insert(0, name),
            (Some(name), Some("i")) => files.push(name),
            (Some(_), Some("h")) => {}
            _ => return Err(Error::Fatal(format!("the manifest has an invalid line: {line:.200?}"))),
        }
    }
    Ok(files)
}
