//! Puts back elements that a blocking command has popped for a client that disconnected before it received the reply.

use crate::base::number;
use crate::commands::table::lookup;
use crate::spec::Pop;
use crate::state::blocking::waiters::Call;

/// Approximate size of a command, because one command may have popped more than an entry can hold.
const COMMAND_BYTES: usize = 1 << 20;

/// A command with its database.
type DbCommand<'a> = (u16, Vec<&'a [u8]>);

/// Returns the commands that put back the elements of an undelivered reply. None if there is nothing to put back:
/// BLMOVE and streams keep what they have delivered.
pub fn undo_pop<'a>(call: &'a [u8], reply: &'a [u8]) -> Vec<DbCommand<'a>> {
    commands(call, reply).unwrap_or_default()
}

/// Whether a call pops, so that the group holds its elements until its member has seen the outcome.
pub fn is_pop(call: &[u8]) -> bool {
    Call::read(call).is_ok_and(|call| inverse(&call).is_some())
}

/// The first words of the command that undoes a call.
fn inverse(call: &Call<'_>) -> Option<&'static [&'static [u8]]> {
    let right = |word: &&[u8]| word.eq_ignore_ascii_case(b"right");
    Some(match lookup(call.args.first()?)?.meta.pop? {
        Pop::Left => &[b"LPUSH"],
        Pop::Right => &[b"RPUSH"],
        // The end follows the keys.
        Pop::Chosen => match number::parse_int(call.args.get(2)?).and_then(|keys| call.args.get(3 + keys as usize)) {
            Some(end) if right(end) => &[b"RPUSH"],
            _ => &[b"LPUSH"],
        },
        Pop::Scored => &[b"ZADD", b"NX"],
    })
}

fn commands<'a>(call: &'a [u8], reply: &'a [u8]) -> Option<Vec<DbCommand<'a>>> {
    let call = Call::read(call).ok()?;
    let command = inverse(&call)?;
    let mut popped = texts(reply).into_iter();
    let key = popped.next()?;
    let mut popped: Vec<&[u8]> = popped.collect();
    // The last one that was popped goes back first. A member precedes its score in the reply, and follows it in ZADD.
    popped.reverse();
    let (name, options) = command.split_first()?;
    let words = if *name == b"ZADD" { 2 } else { 1 };
    let mut commands: Vec<DbCommand<'a>> = Vec::new();
    let mut room = 0;
    for element in popped.chunks(words) {
        let bytes: usize = element.iter().map(|word| word.len()).sum();
        if commands.is_empty() || room < bytes {
            commands.push((call.db, [&[*name, key][..], options].concat()));
            room = COMMAND_BYTES;
        }
        room = room.saturating_sub(bytes);
        commands.last_mut()?.1.extend(element);
    }
    Some(commands)
}

/// All strings and doubles in a reply, in order. None for an error.
fn texts(mut reply: &[u8]) -> Vec<&[u8]> {
    let mut found = Vec::new();
    while let Some(end) = reply.iter().position(|byte| *byte == b'\r') {
        let (line, rest) = reply.split_at(end);
        let mut rest = rest.get(2..).unwrap_or_default();
        match line.split_first() {
            Some((b'$', len)) => {
                let len = number::parse_int(len).and_then(|len| usize::try_from(len).ok());
                let Some((text, after)) = len.and_then(|len| rest.split_at_checked(len)) else { break };
                found.push(text);
                rest = after.get(2..).unwrap_or_default();
            }
            Some((b',', number)) => found.push(number),
            Some((b'-', _)) => return Vec::new(),
            _ => {}
        }
        reply = rest;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Admission;
    use crate::base::reply::Proto;

    #[test]
    fn popped_elements_go_back_to_where_they_were() {
        for (call, reply, expected) in [
            ("BLPOP a b 0", "*2\r\n$1\r\nb\r\n$3\r\n1\r\n\r\n", Some(&["LPUSH", "b", "1\r\n"][..])),
            ("brpop a 0", "*2\r\n$1\r\na\r\n$1\r\n1\r\n", Some(&["RPUSH", "a", "1"])),
            (
                "blmpop 0 2 a b LEFT COUNT 3",
                "*2\r\n$1\r\na\r\n*2\r\n$1\r\n1\r\n$1\r\n2\r\n",
                Some(&["LPUSH", "a", "2", "1"]),
            ),
            ("blmpop 0 1 a right", "*2\r\n$1\r\na\r\n*2\r\n$1\r\n2\r\n$1\r\n1\r\n", Some(&["RPUSH", "a", "1", "2"])),
            ("BZPOPMIN a 0", "*3\r\n$1\r\na\r\n$1\r\nm\r\n,1.5\r\n", Some(&["ZADD", "a", "NX", "1.5", "m"])),
            (
                "bzmpop 0 1 a MIN COUNT 2",
                "*2\r\n$1\r\na\r\n*2\r\n*2\r\n$1\r\nm\r\n$1\r\n1\r\n*2\r\n$1\r\nn\r\n$1\r\n2\r\n",
                Some(&["ZADD", "a", "NX", "2", "n", "1", "m"]),
            ),
            ("blmove a b LEFT LEFT 0", "$1\r\n1\r\n", None),
            ("blpop a 0", "-WRONGTYPE no\r\n", None),
            ("xread BLOCK 0 STREAMS a 0", "*1\r\n$1\r\na\r\n", None),
        ] {
            let args: Vec<&[u8]> = call.split(' ').map(str::as_bytes).collect();
            let encoded = Call::new(3, Proto::Resp2, Admission::DEFAULT, &args).encode();
            let expected = expected.map(|words| (3, words.iter().map(|word| word.as_bytes()).collect()));
            assert_eq!(undo_pop(&encoded, reply.as_bytes()), Vec::from_iter(expected), "{call}");
        }
    }

    #[test]
    fn many_large_elements_go_back_in_several_commands() {
        let call = Call::new(0, Proto::Resp2, Admission::DEFAULT, &[b"BLMPOP", b"0", b"1", b"k", b"LEFT"]).encode();
        let large = ["a", "b", "c"].map(|letter| letter.repeat(400 << 10));
        let strings = large.iter().map(|text| format!("${}\r\n{text}\r\n", text.len())).collect::<String>();
        let reply = format!("*2\r\n$1\r\nk\r\n*3\r\n{strings}");
        let [a, b, c] = large.each_ref().map(|text| text.as_bytes());
        let push: [&[u8]; 2] = [b"LPUSH", b"k"];
        let expected = [(0, [&push[..], &[c, b]].concat()), (0, [&push[..], &[a]].concat())];
        assert!(undo_pop(&call, reply.as_bytes()) == expected, "the last ones come first");
    }
}
