//! JSON documents against a model tree, and what documents and Bloom filters do with bad input and at sites.

use quorate_keyspace::base::hasher::Rng;
use serde_json::{Value, json};

use crate::chunking::Checkpoint;
use crate::common::{Member, fingerprint, shown};
use crate::sites;

fn call(member: &mut Member, words: &[&str]) -> String {
    member.run_args(&Vec::from_iter(words.iter().map(|word| word.as_bytes().to_vec())))
}

/// Its strings look like structure, and some of them span pages.
fn random_value(rng: &mut Rng, depth: u32, max_repeats: u64) -> Value {
    match rng.below(if depth == 0 { 3 } else { 7 }) {
        0 => json!(rng.below(1000)),
        1 => json!(rng.below(2) == 0),
        2 => json!("\\\"],{:x".repeat(rng.below(max_repeats) as usize)),
        3 | 4 => (0..rng.below(6)).map(|_| random_value(rng, depth - 1, max_repeats)).collect(),
        _ => (0..rng.below(6)).map(|n| (format!("k{n}"), random_value(rng, depth - 1, max_repeats))).collect(),
    }
}

/// Descends to a random value, and extends its path.
fn pick<'a>(rng: &mut Rng, value: &'a mut Value, path: &mut String) -> &'a mut Value {
    let count = value.as_array().map(Vec::len).or(value.as_object().map(|members| members.len())).unwrap_or(0);
    if count == 0 || rng.below(4) == 0 {
        return value;
    }

    let nth = rng.below(count as u64) as usize;
    let (step, child) = match value {
        Value::Object(members) => members.iter_mut().nth(nth).map(|(name, child)| (format!(".{name}"), child)).unwrap(),
        array => (format!("[{}]", nth as i64 - (count as u64 * rng.below(2)) as i64), &mut array[nth]),
    };
    path.push_str(&step);
    pick(rng, child, path)
}

/// Changes a value, and returns the command that does the same. `@` stands for the key and the path.
fn edit(rng: &mut Rng, value: &mut Value, new: Value, new_name: &str) -> String {
    let text = new.to_string();
    match (rng.below(5), value) {
        (0, Value::Array(items)) if !items.is_empty() => {
            let at = rng.below(items.len() as u64);
            items.remove(at as usize);
            format!("JSON.ARRPOP @ {at}")
        }
        (1, Value::Array(items)) if items.len() > 3 => {
            *items = items[1..items.len() - 1].to_vec();
            "JSON.ARRTRIM @ 1 -2".to_owned()
        }
        (_, Value::Array(items)) => {
            let at = rng.below(items.len() as u64 + 1);
            items.insert(at as usize, new);
            format!("JSON.ARRINSERT @ {at} {text}")
        }
        (0 | 1, Value::Object(members)) if !members.is_empty() => {
            let name = members.keys().nth(rng.below(members.len() as u64) as usize).unwrap().clone();
            members.retain(|other, _| *other != name);
            format!("JSON.DEL @.{name}")
        }
        (_, Value::Object(members)) => {
            members.insert(new_name.to_owned(), new);
            format!("JSON.SET @.{new_name} {text}")
        }
        (0..3, Value::String(string)) => {
            string.push('\\');
            r#"JSON.STRAPPEND @ "\\""#.to_owned()
        }
        (0..3, Value::Number(number)) => {
            *number = (number.as_u64().unwrap() + 999).into();
            "JSON.NUMINCRBY @ 999".to_owned()
        }
        (_, value) => {
            *value = new;
            format!("JSON.SET @ {text}")
        }
    }
}

#[test]
fn random_edits_give_the_text_of_a_model_tree() {
    let mut largest = 0;
    for (seed, max_repeats) in (0..12).zip([1, 30, 300, 2500].into_iter().cycle()) {
        let (mut rng, mut member, mut model) = (Rng::new(seed), Member::newest(), json!([]));
        let mut checkpoint = Checkpoint::default();
        member.run("JSON.SET d $ []");
        for nth in 100..200 {
            let (new, mut path) = (random_value(&mut rng, 2, max_repeats), "d $".to_owned());
            let value = pick(&mut rng, &mut model, &mut path);
            let line = edit(&mut rng, value, new, &format!("n{nth}")).replace('@', &path);
            call(&mut member, &Vec::from_iter(line.split(' ')));

            let text = model.to_string();
            let reply = shown(format!("${}\r\n{text}\r\n", text.len()).as_bytes());
            assert!(member.run("JSON.GET d") == reply, "seed {seed}: {line:.99}");
            checkpoint.take(&member.keyspace.view());
            largest = largest.max(text.len());
        }
        assert_eq!(fingerprint(&checkpoint.load().unwrap()), fingerprint(&member.keyspace.view()));
    }
    assert!(largest > 100_000, "{largest}");
}

/// Replaces, inserts or removes a few bytes.
fn mutated(rng: &mut Rng, original: &[u8]) -> Vec<u8> {
    let mut bytes = original.to_vec();
    for _ in 0..=rng.below(3) {
        let at = rng.below(bytes.len() as u64) as usize;
        let copied = original[rng.below(original.len() as u64) as usize];
        match rng.below(4) {
            0 => bytes[at] = rng.next_u64() as u8,
            1 => bytes[at] = copied,
            2 => bytes.insert(at, copied),
            _ => _ = bytes.remove(at),
        }
    }
    bytes
}

#[test]
fn damaged_text_paths_and_cbor_give_an_error_or_valid_json() {
    let text = r#"{"a":[1,-2.5e3,{"b":"\u00e9\ud83d\ude00\n"}], "c":null,"d":[true,[]]}"#;
    let path = br#"$..a[?(@.b=~"(x|.)*" && @ != 1 || ($.c<=-2.5))]['b',"c"][-1:9:2].*[0,1]"#;
    let cbor = b"\xa2\x61a\x84\x01\x38\x63\xf9\x3c\x00\xfb\x40\x09\0\0\0\0\0\0\x61b\x82\xf6\xd8\x55\x44\0\0\x80\x3f";
    let (mut rng, mut member, mut valid) = (Rng::new(1), Member::newest(), [0; 3]);
    call(&mut member, &["JSON.SET", "d", "$", text]);

    for _ in 0..10_000 {
        let input = mutated(&mut rng, text.as_bytes());
        let is_valid = member.run_args(&[b"JSON.SET".into(), b"e".into(), b"$".into(), input.clone()]) == r"+OK\r\n";
        assert_eq!(is_valid, serde_json::from_slice::<Value>(&input).is_ok(), "{}", input.escape_ascii());
        valid[0] += u32::from(is_valid);

        let reply = member.run_args(&[b"JSON.GET".into(), b"d".into(), mutated(&mut rng, path)]);
        if reply.starts_with('$') {
            let unescaped = crate::common::words(&format!("\"{}\"", reply.split_once(r"\r\n").unwrap().1));
            serde_json::from_slice::<Value>(&unescaped[0]).unwrap();
            valid[1] += 1;
        }

        if let Some(document) = quorate_json::from_cbor(&mutated(&mut rng, cbor), 1000) {
            serde_json::from_slice::<Value>(&document.text).unwrap();
            valid[2] += 1;
        }
    }
    assert!(valid.iter().all(|count| *count > 100), "{valid:?}");
}

#[test]
fn what_is_too_deep_or_explodes_is_refused_and_changes_nothing() {
    let mut member = Member::newest();
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    member.expect(&format!("JSON.SET d $ {}", nested(100)), "+OK\r\n");
    let before = fingerprint(&member.keyspace.view());

    for line in [
        format!("JSON.SET d $ {}", nested(100_000)),
        format!("JSON.ARRAPPEND d $..* {}", nested(50)),
        format!("JSON.MSET new $ 1 d $..* {}", nested(129)),
        format!("JSON.DEL d ${}", "..*".repeat(20)),
        format!("JSON.GET d ${}", "[0,0]".repeat(60)),
        format!("JSON.GET d ${}{}", "[?(@".repeat(10_000), ")]".repeat(10_000)),
        format!(r#"JSON.DEL d $[?"a"=~"{}"]"#, "()".repeat(10_000)),
        format!(r#"JSON.DEL d $[?@{}]"#, r#"||@=~"a""#.repeat(17)),
        format!("JSON.DEL d $[?@{}]", "||@a".repeat(20_000)),
        format!("JSON.GET d INDENT {}", "x".repeat(100_000)),
        format!("BF.INSERT f ERROR 1e-300 ITEMS{}", " item".repeat(20_000)),
        "BF.RESERVE f 1e-300 1000000000".to_owned(),
    ] {
        assert!(member.run(&line).starts_with('-'), "{line:.60}");
        assert_eq!(fingerprint(&member.keyspace.view()), before, "{line:.60}");
    }
}

#[test]
fn at_sites_documents_merge_by_path_and_filters_are_refused() {
    let mut all = sites::sites();
    sites::run_all(&mut all[0], &format!(r#"JSON.SET d $ {{"a":0,"b":0,"text":"{}"}}"#, "x".repeat(50_000)));
    sites::settle(&mut all);
    all[0].run("JSON.NUMINCRBY d a 1");
    all[1].now_ms += 10;
    all[1].run("JSON.NUMINCRBY d b 1");
    sites::settle(&mut all);
    all[0].restored().expect("JSON.GET d $['a','b']", "$5\r\n[1,1]\r\n");

    let mut plain = Member::newest();
    plain.run("BF.ADD f item");
    let restore = [b"RESTORE".into(), b"f".into(), b"0".into(), plain.dump("f")];
    for reply in [all[0].run("BF.ADD f item"), all[0].run_args(&restore)] {
        assert!(reply.starts_with('-') && reply.contains("sites"), "{reply}");
    }
    all[0].expect("EXISTS f", ":0\r\n");
}
