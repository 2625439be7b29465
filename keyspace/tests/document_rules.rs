//! The results and limits of documents and Bloom filters, each beside that of feature level 6, which must not change.

use quorate_json::{Document, Path, Rules};
use quorate_keyspace::level::DOCUMENTS;

use crate::common::{Member, shown};

/// Splits a line only at blanks, so that quotes and backslashes reach the command.
fn split(line: &str) -> Vec<Vec<u8>> {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

pub fn run(member: &mut Member, line: &str) -> String {
    member.run_args(&split(line))
}

pub fn bulk(text: &str) -> String {
    shown(format!("${}\r\n{text}\r\n", text.len()).as_bytes())
}

/// The replies at level 6 and at the newest level, with this document in the key `d`.
fn old_and_new(document: &str, line: &str) -> [String; 2] {
    [Member::at_level(DOCUMENTS), Member::newest()].map(|mut member| {
        assert_eq!(run(&mut member, &format!("JSON.SET d $ {document}")), r"+OK\r\n");
        run(&mut member, line)
    })
}

pub fn joined(count: usize, separator: &str, item: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(item)).join(separator)
}

/// The work of a path, or its error.
fn work(text: &str, path: &str, rules: Rules, limit: usize) -> Result<usize, String> {
    let text = text.as_bytes().to_vec();
    let document = Document::with_rules(&text, limit, rules);
    let path = Path::parse_with(path.as_bytes(), rules).unwrap();
    document.select(&path).map(|_| document.work()).map_err(|error| error.0)
}

#[test]
fn filters_unescape_their_strings() {
    for (stored, literal) in [(r#""C:\\tmp""#, r#""C:\\tmp""#), (r#""it's""#, r"'it\'s'"), (r#""a\"b""#, r#""a\"b""#)] {
        let replies = old_and_new(&format!(r#"[{stored},"x"]"#), &format!("JSON.DEL d $[?(@!={literal})]"));
        assert_eq!(replies, [r":2\r\n", r":1\r\n"], "{literal}");
    }
}

#[test]
fn patterns_know_unicode_escapes_and_long_repetitions() {
    for (pattern, subject) in
        [("(?i)zürich", "ZÜRICH"), ("[a-z]{1,1000}", "abc"), (r"^\\w+\\.\\d$", "é.1"), (r"\\p{Greek}", "λ")]
    {
        let document = format!(r#"["{subject}"]"#);
        let replies = old_and_new(&document, &format!(r#"JSON.GET d $[?(@=~"{pattern}")]"#));
        assert_eq!(replies, [bulk("[]"), bulk(&document)], "{pattern}");
    }
}

#[test]
fn a_pattern_that_cannot_be_compiled_is_an_error() {
    for (pattern, why) in [
        ("(".to_owned(), "malformed: unclosed group"),
        (r"\\p{Nothing}".to_owned(), "malformed: Unicode property"),
        ("((a{999}){999}){999}".to_owned(), "limit of 100000 parts"),
        (r"\\w".repeat(300), "limit of 2 MB"),
        ("a".repeat(17_000), "limit of 16 KB"),
        ("(".repeat(200) + &")".repeat(200), "limit of 100 levels"),
    ] {
        let [old, new] = old_and_new("[1]", &format!(r#"JSON.DEL d $[?(@=~"{pattern}")]"#));
        assert_eq!(old, r":0\r\n");
        assert!(new.contains(why), "{new}");
    }

    let [old, new] = old_and_new(r#"["a","("]"#, "JSON.DEL d $[?(@=~@)]");
    assert_eq!(old, r":1\r\n");
    assert!(new.contains("malformed"), "{new}");
}

#[test]
fn a_path_from_the_root_costs_about_as_much_as_a_literal() {
    let text = format!(r#"{{"a":[{}],"v":5}}"#, joined(2000, ",", |n| format!(r#"{{"score":{n}}}"#)));
    let literal = work(&text, "$.a[?(@.score>5)]", Rules::Revised, usize::MAX).unwrap();
    work(&text, "$.a[?(@.score>$.v)]", Rules::Revised, literal * 5 / 4).unwrap();
}

#[test]
fn the_charges_of_paths_never_change() {
    let text = r#"{"a":[{"s":"ab","n":1},{"s":"ü","n":[2]}],"p":"^a|b+$","v":1}"#;
    let paths = ["$..n", "$.a[?(@.n>=$.v)]", "$.a[?(@.s=~$.p)]", "$.a[?(@.s=~'(?i)[a-ü]{2}')]", "$.a[?(@==$.a[-1])]"];
    let charges =
        [Rules::Original, Rules::Revised].map(|rules| paths.map(|path| work(text, path, rules, usize::MAX).unwrap()));
    assert_eq!(charges, [[955, 907, 6300, 4788, 1452], [921, 851, 6409, 11901, 1801]]);
}

#[test]
fn usual_commands_fit_the_limits() {
    let fields = format!("{{{}}}", joined(500, ",", |n| format!(r#""f{n}":{n}"#)));
    let prices = format!(r#"{{"prices":[{}],"limit":3}}"#, joined(2000, ",", |n| n.to_string()));
    let mails = format!("[{}]", joined(100, ",", |n| format!(r#""first.last.{n}@mail.example.com""#)));
    let pairs = format!(r#"{{"name":1,"pairs":[{}[1,2]]}}"#, "[1,2],".repeat(1 << 20));

    for (document, line, reply) in [
        (fields, format!("JSON.MSET {}", joined(500, " ", |n| format!("d $.f{n} 0"))), r"+OK\r\n".to_owned()),
        (prices, "JSON.GET d $.prices[?(@<$.limit)]".to_owned(), bulk("[0,1,2]")),
        (mails, "JSON.DEL d $[?(@=~'^[a-z0-9.]{1,64}@[a-z0-9.]{1,255}$')]".to_owned(), r":100\r\n".to_owned()),
        (pairs, "JSON.GET d $..name".to_owned(), bulk("[1]")),
    ] {
        let [old, new] = old_and_new(&document, &line);
        assert!(old.starts_with("-ERR the path needs too much work"), "{line:.60}: {old}");
        assert_eq!(new, reply, "{line:.60}");
    }
}

#[test]
fn an_error_names_the_limit_that_was_reached() {
    let zeros = format!("[[{}0]]", "0,".repeat(2000));
    for (line, limit) in [
        (format!("JSON.DEL d $[{}0][*]", "0,".repeat(600)), "matches"),
        (format!("JSON.DEL d $[?{}]", joined(600, "&&", |_| "$[0].*".to_owned())), "matches"),
        (format!("JSON.GET d INDENT {}", "x".repeat(100_000)), "bytes"),
        (format!(r#"JSON.MERGE d $[0][*] "{}""#, "x".repeat(100_000)), "bytes"),
        (format!("BF.INSERT f ERROR 1e-300 ITEMS{}", " item".repeat(20_000)), "work limit of Bloom filters"),
    ] {
        let [_, new] = old_and_new(&zeros, &line);
        assert!(new.starts_with('-') && new.contains(limit), "{line:.60}: {new:.200}");
    }

    let letters = format!(r#"["{}"]"#, "a".repeat(10_000));
    for path in ["$[?@=~'a{1,999}b']", r"$[?1=~'(?i)\\p{Any}']"] {
        assert!(work(&letters, path, Rules::Revised, 1_000_000).unwrap_err().contains("work limit of JSON"));
    }
}

#[test]
fn integers_stay_exact_up_to_u64() {
    for (document, path) in
        [("9223372036854775808", "."), (r#"{"n":9223372036854775808}"#, "n"), ("[9223372036854775808]", "[0]")]
    {
        let replies = old_and_new(document, &format!("JSON.NUMINCRBY d {path} 1"));
        assert_eq!(replies, ["9.223372036854776e18", "9223372036854775809"].map(bulk));
    }
    assert_eq!(old_and_new("2", "JSON.NUMPOWBY d . 4294967296"), [&bulk("1"), r"-ERR numeric overflow\r\n"]);
}

#[test]
fn a_pop_from_an_empty_array_is_no_write() {
    for (mut member, reply) in [(Member::at_level(DOCUMENTS), r"*-1\r\n"), (Member::newest(), r"*1\r\n:1\r\n")] {
        member.run("JSON.SET d $ []");
        let watch = member.watch("d");
        member.expect("JSON.ARRPOP d $", "*1\r\n$-1\r\n");
        assert_eq!(member.transaction(&[watch], &["INCR n"]), reply);
    }
}

#[test]
fn a_filter_takes_and_tests_many_items_at_once() {
    // A fiftieth of a million items, with a fiftieth of the default limit.
    let add = format!("BF.MADD f {}", joined(20_000, " ", |n| n.to_string()));
    // This filter has a thousand hashes, but the first one shows that an item is missing.
    let reserve = "BF.RESERVE strict 1e-300 100";
    let test = format!("BF.MEXISTS strict{}", " 0".repeat(20_000));

    for (mut member, added, tested) in [
        (Member::at_level(DOCUMENTS), "-ERR command not executed", "-ERR too many items"),
        (Member::newest(), "*20000", "*20000"),
    ] {
        member.set("write-memory-limit", 10 << 20);
        assert!(run(&mut member, &add).starts_with(added));
        run(&mut member, reserve);
        assert!(run(&mut member, &test).starts_with(tested));
    }
}

#[test]
fn settings_supply_the_options_of_new_filters() {
    let mut member = Member::newest();
    member.run("BF.INSERT explicit ERROR 0.001 CAPACITY 500 EXPANSION 4 ITEMS a");
    member.set("bf-error-rate", 0.001_f64.to_bits().cast_signed());
    member.set("bf-initial-size", 500);
    member.set("bf-expansion-factor", 4);

    for line in ["BF.ADD f a", "BF.MADD f a", "BF.INSERT f ITEMS a", "BF.RESERVE f 0.001 500"] {
        let mut member = member.restored();
        member.run(line);
        member.run("BF.ADD f a");
        assert_eq!(member.dump("f"), member.dump("explicit"), "{line}");
    }

    member.set("bf-expansion-factor", 0);
    assert!(member.run("BF.INSERT f CAPACITY 1 ITEMS a b").contains("non scaling filter is full"));
}

#[test]
fn the_writes_of_a_unit_share_a_limit_for_costly_paths() {
    let mut member = Member::newest();
    member.set("write-memory-limit", 1 << 20);
    run(&mut member, &format!(r#"JSON.SET d $ ["{}"]"#, "a".repeat(2000)));

    let lines = [r#"JSON.DEL d "$[?@=~'a{2000}b']""#; 20];
    let unit = member.unit(quorate_keyspace::UnitKind::Batch, &[], &lines);
    let entry = member.entry(&[unit]);
    let replies = shown(&member.keyspace.apply(&entry, true).unwrap()[0]);
    assert!(replies.starts_with(":0") && replies.matches("write-memory-limit").count() > 10, "{replies}");
}
