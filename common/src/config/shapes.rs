//! Settings with a special syntax. Each function takes the current and the new value, and returns the normalised value
//! or an error.

use super::numbers::{bytes, integer};

/// Splits a value at blanks.
fn words(value: &str) -> Vec<&str> {
    value.split_ascii_whitespace().collect()
}

/// Redis' error for an invalid word.
pub(super) fn one_of(words: &[&str]) -> String {
    format!("argument(s) must be one of the following: {}", words.join(", "))
}

/// `host:port`, or empty.
pub(super) fn address(_: &str, wished: &str) -> Result<String, String> {
    if wished.is_empty() || split_address(wished).is_some() {
        Ok(wished.to_owned())
    } else {
        Err("argument must be HOST:PORT".into())
    }
}

/// Lines with the name of a command, and perhaps an empty new name. Adds the names to the present ones.
pub(super) fn disabled_commands(present: &str, wished: &str) -> Result<String, String> {
    let mut names = std::collections::BTreeSet::new();
    for line in present.lines().chain(wished.lines()) {
        match words(line)[..] {
            [] => {}
            [name] | [name, "\"\"" | "''"] => _ = names.insert(name.to_ascii_lowercase()),
            _ => return Err(format!("Quorate cannot give a command another name: {INSTEAD_OF_RENAMING}")),
        }
    }
    Ok(Vec::from_iter(names).join("\n"))
}

pub(super) const INSTEAD_OF_RENAMING: &str = "disable the command with the new name \"\", or deny it with an ACL rule, such \
    as 'user default on >PASSWORD ~* &* +@all -flushall'";

/// A UUID, or empty.
pub(super) fn uuid(_: &str, wished: &str) -> Result<String, String> {
    match uuid::Uuid::parse_str(wished) {
        Ok(uuid) => Ok(uuid.to_string()),
        Err(_) if wished.is_empty() => Ok(String::new()),
        Err(_) => Err("argument must be the UUID of a cluster, as 'quorate status' shows it".into()),
    }
}

/// Splits `host:port`, and removes the brackets of an IPv6 host.
pub(super) fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host = match bare {
        Some(host) => host,
        None if host.contains(':') => return None,
        None => host,
    };
    if host.is_empty() || host.contains(|c: char| c.is_whitespace() || c.is_control()) || port == 0 {
        None
    } else {
        Some((host, port))
    }
}

/// Addresses to listen on. One with a leading `-` need not exist on the machine.
pub(super) fn bind(_: &str, wished: &str) -> Result<String, String> {
    let list = addresses("", wished)?;
    if words(&list).len() > 16 { Err("Too many bind addresses specified.".into()) } else { Ok(list) }
}

/// Addresses with blanks or commas between them.
pub(super) fn addresses(_: &str, wished: &str) -> Result<String, String> {
    let list = words(&wished.replace(',', " ")).join(" ");
    if list.contains(char::is_control) { Err("an address contains a control character".into()) } else { Ok(list) }
}

/// One limit of `client-output-buffer-limit`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BufferLimit {
    /// The connection is closed at once above this size; 0 disables the limit.
    pub hard_bytes: u64,
    /// The connection is closed after `soft_seconds` above this size; 0 disables the limit.
    pub soft_bytes: u64,
    /// See `soft_bytes`.
    pub soft_seconds: u64,
}

const CLASSES: [&str; 3] = ["normal", "slave", "pubsub"];

/// A list of `<class> <hard> <soft> <seconds>`. Other classes keep their limits.
pub(super) fn buffer_limits(present: &str, wished: &str) -> Result<String, String> {
    let mut limits = read_buffer_limits(present)?;
    let wished = words(wished);
    if !wished.len().is_multiple_of(4) {
        return Err("Wrong number of arguments in buffer limit configuration.".into());
    }
    for group in wished.as_chunks::<4>().0 {
        let (class, limit) = buffer_limit(group)?;
        limits[class] = limit;
    }
    Ok(CLASSES
        .iter()
        .zip(limits)
        .map(|(class, limit)| format!("{class} {} {} {}", limit.hard_bytes, limit.soft_bytes, limit.soft_seconds))
        .collect::<Vec<_>>()
        .join(" "))
}

/// The limits of normal clients, replicas and subscribers.
pub(super) fn read_buffer_limits(value: &str) -> Result<[BufferLimit; 3], String> {
    let mut limits = [BufferLimit::default(); 3];
    for group in words(value).as_chunks::<4>().0 {
        let (class, limit) = buffer_limit(group)?;
        limits[class] = limit;
    }
    Ok(limits)
}

fn buffer_limit(group: &[&str]) -> Result<(usize, BufferLimit), String> {
    let class = match group[0].to_ascii_lowercase().as_str() {
        "normal" => 0,
        "slave" | "replica" => 1,
        "pubsub" => 2,
        _ => return Err("Invalid client class specified in buffer limit configuration.".into()),
    };
    let number = |value: Option<i64>| value.and_then(|value| u64::try_from(value).ok());
    match (number(bytes(group[1])), number(bytes(group[2])), number(integer(group[3]))) {
        (Some(hard_bytes), Some(soft_bytes), Some(soft_seconds)) => {
            Ok((class, BufferLimit { hard_bytes, soft_bytes, soft_seconds }))
        }
        _ => Err("Error in hard, soft or soft_seconds setting in buffer limit configuration.".into()),
    }
}

/// A list of `<seconds> <changes>`, possibly empty.
pub(super) fn save_points(_: &str, wished: &str) -> Result<String, String> {
    let list = words(wished);
    let fits = |(index, word): (usize, &&str)| integer(word).is_some_and(|n| n >= i64::from(index % 2 == 0));
    if list.len().is_multiple_of(2) && list.iter().enumerate().all(fits) {
        Ok(list.join(" "))
    } else {
        Err("Invalid save parameters".into())
    }
}

/// A number between 0 and 1. Like Redis, it lowers a rate above 0.25 to that.
pub(super) fn error_rate(_: &str, wished: &str) -> Result<String, String> {
    match wished.parse::<f64>() {
        Ok(rate) if rate > 0.0 && rate < 1.0 => Ok(rate.min(0.25).to_string()),
        _ => Err("argument must be a number above 0 and below 1".into()),
    }
}

/// Numbers between 0 and 100.
pub(super) fn percentiles(_: &str, wished: &str) -> Result<String, String> {
    let mut kept = Vec::new();
    for word in words(wished) {
        let number: f64 = word
            .parse()
            .ok()
            .filter(|number: &f64| number.is_finite())
            .ok_or("Invalid latency-tracking-info-percentiles parameters")?;
        if !(0.0..=100.0).contains(&number) {
            return Err("latency-tracking-info-percentiles parameters should sit between [0.0,100.0]".into());
        }
        // At most six decimals, without trailing zeros.
        let text = format!("{number:.6}");
        kept.push(text.trim_end_matches('0').trim_end_matches('.').to_owned());
    }
    Ok(kept.join(" "))
}

/// Three numbers between -2000 and 2000.
pub(super) fn oom_values(_: &str, wished: &str) -> Result<String, String> {
    let list = words(wished);
    if list.len() != 3 {
        return Err("wrong number of arguments".into());
    }
    if list.iter().all(|word| integer(word).is_some_and(|n| (-2000..=2000).contains(&n))) {
        Ok(list.join(" "))
    } else {
        Err("Invalid oom-score-adj-values, elements must be between -2000 and 2000.".into())
    }
}

/// What a signal does: `default`, or a combination of the others.
pub(super) fn shutdown_words(_: &str, wished: &str) -> Result<String, String> {
    const WORDS: [&str; 7] = ["default", "save", "nosave", "now", "force", "safe", "failover"];
    let mut given = [false; WORDS.len()];
    let list = words(wished);
    for word in &list {
        let index = WORDS.iter().position(|known| known.eq_ignore_ascii_case(word)).ok_or_else(|| one_of(&WORDS))?;
        given[index] = true;
    }
    if list.is_empty() {
        return Err(one_of(&WORDS));
    }
    if given[1] && given[2] {
        return Err("shutdown options SAVE and NOSAVE can't be used simultaneously".into());
    }
    let kept: Vec<&str> = (1..WORDS.len()).filter(|index| given[*index]).map(|index| WORDS[index]).collect();
    Ok(if kept.is_empty() { WORDS[0].to_owned() } else { kept.join(" ") })
}

/// The classes of keyspace events, in the order in which Redis shows them.
pub(super) fn keyspace_events(_: &str, wished: &str) -> Result<String, String> {
    const CLASSES: &str = "g$lshzxetd";
    const MORE: &str = "nocKEm";
    // `a` selects the events of arrays, of which there are none.
    if !wished.chars().all(|letter| "Aa".contains(letter) || CLASSES.contains(letter) || MORE.contains(letter)) {
        return Err("Invalid event class character. Use 'Ag$lshzxeKEtmdnoca'.".into());
    }
    let all = wished.contains('A') || CLASSES.chars().all(|class| wished.contains(class));
    let classes = if all { "A".to_owned() } else { chosen(CLASSES, wished) + &chosen("a", wished) };
    Ok(classes + &chosen(MORE, wished))
}

fn chosen(letters: &str, wished: &str) -> String {
    letters.chars().filter(|letter| wished.contains(*letter)).collect()
}

/// A file name without a path.
pub(super) fn file_name(_: &str, wished: &str) -> Result<String, String> {
    if wished.contains('/') { Err("dbfilename can't be a path, just a filename".into()) } else { Ok(wished.to_owned()) }
}

/// Empty or `no one`, because Quorate has its own replication.
pub(super) fn replica_of(_: &str, wished: &str) -> Result<String, String> {
    if wished.is_empty() || wished.eq_ignore_ascii_case("no one") {
        Ok(String::new())
    } else {
        Err("the members of a cluster replicate with Raft: remove this line, and copy the data with 'quorate follow start'".into())
    }
}

/// A name that can stand in INFO and in Sentinel's events, or nothing.
pub(super) fn optional_name(_: &str, wished: &str) -> Result<String, String> {
    let fits = wished.len() <= 128 && wished.bytes().all(|byte| byte.is_ascii_graphic() && !b",=".contains(&byte));
    let problem = "argument must have at most 128 printable ASCII characters, and no space, ',' or '='";
    if fits { Ok(wished.to_owned()) } else { Err(problem.to_owned()) }
}

/// Checks a name as [`optional_name`] does, and also rejects an empty one.
pub(super) fn name(present: &str, wished: &str) -> Result<String, String> {
    if wished.is_empty() { Err("argument must not be empty".to_owned()) } else { optional_name(present, wished) }
}
