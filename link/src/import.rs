//! Reads the files of an import: RDB files, and append-only files, which may begin with one.

use quorate_keyspace::args::is;
use quorate_keyspace::base::resp::{put_command, read_command};

use crate::error::{Error, Result};
use crate::input::{Input, Sink, Source};
use crate::rdb::{self, Options, Summary};
use crate::stream::next_batch;

/// The size of the mark with which a server ends an RDB file that it streams.
const END_MARK_BYTES: usize = 40;

/// Reads a file to its end, and sends its contents as commands. `may_flush` says that no other server's data was read
/// before, so the file may contain FLUSHALL and FLUSHDB.
///
/// # Errors
/// If the file is damaged or unsupported. After [`Error::Truncated`], all whole commands were sent.
pub async fn read_file<S: Source>(
    input: &mut Input<S>,
    sink: &mut impl Sink,
    (options, may_flush): (Options, bool),
    summary: &mut Summary,
) -> Result<()> {
    if !is_at_commands(input).await? {
        if input.has(9).await? && input.buffer.starts_with(b"QUORBAK") {
            return Err(Error::Fatal("this is a backup of Quorate: pass it alone, as a regular file".into()));
        }
        rdb::read(input, sink, options, summary).await?;
        if !is_at_commands(input).await? {
            return check_end_of_rdb(input).await;
        }
    }

    // The commands begin in database 0, whichever one an earlier file has selected.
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

/// Returns whether the rest of the input is an append-only file: it is empty, or begins with a command or an
/// annotation.
async fn is_at_commands<S: Source>(input: &mut Input<S>) -> Result<bool> {
    let is_at_end = !input.has(1).await?;
    Ok(is_at_end || matches!(input.buffer[0], b'*' | b'#'))
}

/// Checks the bytes after an RDB file that are not commands. `redis-cli --rdb -` adds the server's end mark. Anything
/// longer would be data that gets lost.
async fn check_end_of_rdb<S: Source>(input: &mut Input<S>) -> Result<()> {
    if input.has(END_MARK_BYTES + 1).await? {
        return Err(Error::Fatal(format!("unknown bytes follow the RDB file at offset {}", input.offset)));
    }
    Ok(())
}

/// Makes commands that add libraries replace those of the same name: the group, or the file of another shard, may have
/// them. The commit still rejects a change of the group's libraries, unless the import may replace them.
fn replacing_libraries(mut commands: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(commands.len());
    let mut args = Vec::new();
    while let Ok(size) = read_command(commands, &mut args) {
        let is_function = |subcommand: &str| args.len() > 2 && is(args[0], "function") && is(args[1], subcommand);
        if is_function("load") && args.len() == 3 {
            put_command(&mut out, &[args[0], args[1], b"REPLACE", args[2]]);
        } else if is_function("restore") && args.get(3).is_none_or(|policy| is(policy, "append")) {
            put_command(&mut out, &[args[0], args[1], args[2], b"REPLACE"]);
        } else {
            out.extend_from_slice(&commands[..size]);
        }
        commands = &commands[size..];
    }
    out.extend_from_slice(commands);
    out
}

/// Returns the files that the manifest of an append-only directory lists, in the order in which they are read.
///
/// # Errors
/// If a line is malformed.
pub fn files_of_manifest(text: &str) -> Result<Vec<String>> {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let mut files = Vec::new();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match parse_manifest_line(line) {
            Some(ListedFile::Base(name)) => files.insert(0, name),
            Some(ListedFile::Increment(name)) => files.push(name),
            Some(ListedFile::History) => {}
            None => return Err(Error::Fatal(format!("the manifest has an invalid line: {line:.200?}"))),
        }
    }
    Ok(files)
}

/// A line of a manifest.
enum ListedFile {
    /// The state at the last rewrite.
    Base(String),
    /// Commands that follow the base.
    Increment(String),
    /// A file that a rewrite has replaced.
    History,
}

/// Parses `file NAME seq NUMBER type KIND`. Returns `None` if the line is malformed, or names another directory.
fn parse_manifest_line(line: &str) -> Option<ListedFile> {
    let (name, rest) = line.strip_prefix("file ")?.rsplit_once(" seq ")?;
    let name = name.trim_matches('"').to_owned();
    if name.contains('/') {
        return None;
    }

    match rest.split(' ').skip_while(|word| *word != "type").nth(1)? {
        "b" => Some(ListedFile::Base(name)),
        "i" => Some(ListedFile::Increment(name)),
        "h" => Some(ListedFile::History),
        _ => None,
    }
}
