//! The meaning of queries, their order, and their errors.

use crate::replica::{NoLimits, Replica, words};

fn shop() -> Replica {
    Replica::with(&[
        "FT.CREATE shop SCHEMA name TEXT SORTABLE note TEXT kind TAG price NUMERIC place GEO",
        "HSET a name 'Running shoes' note 'for the road' kind sport,a-b price 80 place 13.4,52.5",
        "HSET b name 'blue road bike' kind sport price 500 place 2.35,48.85",
        r"HSET c name 'shoes shoes shoes' note 'user\.one_two' kind home",
        "HSET broken name shoes price cheap",
    ])
}

#[test]
fn queries_find_their_documents() {
    let cases = [
        ("run", "", "1 a"),
        ("run", "VERBATIM", "0"),
        ("shoes", "", "2 c a"),
        ("the", "", "0"),
        ("road", "INFIELDS 1 note", "1 a"),
        ("blue bike", "SLOP 0", "0"),
        ("blue bike", "SLOP 1 INORDER", "1 b"),
        ("bike blue", "SLOP 1 INORDER", "0"),
        (r"user\.one_two", "", "1 c"),
        ("one", "", "0"),
        (r"@kind:{a\-b}", "", "1 a"),
        ("@kind:{$kind}", "PARAMS 2 kind HOME DIALECT 2", "1 c"),
        ("@place:[13 52 100 km]", "", "1 a"),
        ("-blue shoes", "DIALECT 1", "3 a b c"),
        ("-blue shoes", "DIALECT 2", "2 c a"),
        ("@name:shoes road", "DIALECT 1", "0"),
        ("@name:shoes road", "DIALECT 2", "1 a"),
        ("*", "SORTBY price DESC", "3 b a c"),
        ("*", "SORTBY name LIMIT 1 1", "3 a"),
        ("*", "LIMIT 0 0", "3"),
    ];
    let mut replica = shop();
    for (query, options, expected) in cases {
        assert_eq!(
            replica.ask(&format!("FT.SEARCH shop '{query}' NOCONTENT {options}")),
            expected,
            "{query} {options}"
        );
    }

    assert_eq!(replica.ask("FT.SEARCH shop bike RETURN 4 price AS cost note"), "1 b cost 500");
    assert_eq!(replica.ask("FT.TAGVALS shop kind"), "a-b home sport");
    assert!(replica.ask("FT.INFO shop").contains("hash_indexing_failures 1 "));
}

#[test]
fn errors_name_their_position() {
    let cases = [
        ("(shoes", "Syntax error at offset 6 near the end"),
        ("@price:[1 x]", "Syntax error at offset 10 near x"),
        ("shoes @size:[1 2]", "Unknown field at offset 7 near size"),
        ("@kind:{a", "Syntax error at offset 8"),
        ("@price:{a}", "Syntax error at offset 1 near price"),
        ("a | ", "Syntax error at offset 4"),
        (&"(".repeat(100_000), "Syntax error at offset 256"),
        (&"-".repeat(100_000), "Syntax error at offset 256"),
    ];
    let mut replica = shop();
    for (query, expected) in cases {
        let reply = replica.ask(&format!("FT.SEARCH shop '{query}' DIALECT 2"));
        assert!(reply[1..].starts_with(expected), "{query:.20}: {reply}");
    }

    assert_eq!(replica.ask("FT.SEARCH shop * LIMIT 1 1000000"), "-LIMIT exceeds maximum of 1000000");
    assert!(replica.ask("FT.SEARCH shop * EXPANDER x").contains("EXPANDER is not supported"));
}

#[test]
fn the_deepest_query_fits_on_the_stack() {
    let mut replica = shop();
    for dialect in [1, 2] {
        let query = format!("{}bike{}", "(road | blue ".repeat(255), ")".repeat(255));
        let reply = replica.ask(&format!("FT.SEARCH shop '{query}' LIMIT 0 1 NOCONTENT DIALECT {dialect}"));
        assert!(reply.ends_with(" b"), "{reply}");
    }
}

#[test]
fn no_combination_of_punctuation_panics() {
    let pieces = [
        "@name", "@kind", "@price", "@no", ":", "{", "}", "[", "]", "(", ")", "|", "-", "*", "\"", "\\", "%", "$",
        "=>", ">", "1", " ", "w",
    ];
    let mut replica = shop();
    let mut errors = 0;
    for (first, second) in pieces.iter().flat_map(|first| pieces.map(|second| (first, second))) {
        for (start, dialect) in [("", 1), ("", 2), ("@kind:{", 2), ("@price:[", 1), ("@no:", 1), ("*=>[KNN ", 2)] {
            let reply = replica.ask(&format!("FT.SEARCH shop '{start}{first}{second}' DIALECT {dialect}"));
            errors += usize::from(reply.starts_with('-'));
        }
    }
    assert!((1000..3100).contains(&errors), "{errors}");
}

#[test]
fn a_tag_can_stand_in_single_quotes() {
    let mut replica = shop();
    let command = [words("FT.SEARCH shop"), vec![b"@kind:{'a-b' | 'no such'}".to_vec()], words("NOCONTENT DIALECT 2")];
    assert_eq!(replica.query_within(&command.concat(), &NoLimits).unwrap(), ["1", "a"]);
}

#[test]
fn greek_words_are_found_in_any_case() {
    let mut replica =
        Replica::with(&["FT.CREATE greek LANGUAGE greek SCHEMA text TEXT", "HSET a text 'αντιθετε ΟΔΟΣ'"]);
    assert_eq!(replica.ask("FT.SEARCH greek 'αντιθετε οδος' NOCONTENT"), "1 a");
}

#[test]
fn the_rarer_languages_have_stems_too() {
    let cases = [
        ("armenian", "աշակերտների", "աշակերտները"),
        ("basque", "liburuak", "liburuko"),
        ("catalan", "cantaven", "cantava"),
        ("hindi", "किताबें", "किताबों"),
        ("indonesian", "bukunya", "buku"),
        ("irish", "mbróg", "bróg"),
        ("lithuanian", "knygos", "knyga"),
        ("nepali", "किताबहरू", "किताबको"),
        ("serbian", "knjigama", "knjiga"),
        ("yiddish", "קינדער", "קינד"),
    ];
    for (language, stored, sought) in cases {
        let create = format!("FT.CREATE i LANGUAGE {language} SCHEMA text TEXT");
        let mut replica = Replica::with(&[&create, &format!("HSET a text {stored}")]);
        assert_eq!(replica.ask(&format!("FT.SEARCH i {sought} NOCONTENT")), "1 a", "{language}");
        assert_eq!(replica.ask(&format!("FT.SEARCH i {sought} NOCONTENT VERBATIM")), "0", "{language}");
    }
}

#[test]
fn a_star_in_a_field_is_refused() {
    let mut replica = Replica::with(&["FT.CREATE i SCHEMA t TEXT u TEXT g TAG", "HSET a u word"]);
    for (query, dialect) in [("@t:*", 1), ("@t:*", 2), ("@t:(*)", 2), ("-@t|u:(word | *)", 2), ("@g:*", 1)] {
        let reply = replica.ask(&format!("FT.SEARCH i '{query}' NOCONTENT DIALECT {dialect}"));
        assert!(reply.starts_with("-Syntax error") && reply.contains("ismissing"), "{query}: {reply}");
    }
}

#[test]
fn greek_words_are_found_by_their_stems() {
    let mut replica = Replica::with(&["FT.CREATE greek LANGUAGE greek SCHEMA text TEXT", "HSET a text άνθρωποι"]);
    assert_eq!(replica.ask("FT.SEARCH greek άνθρωπος NOCONTENT"), "1 a");
    assert_eq!(replica.ask("FT.SEARCH greek άνθρωπος NOCONTENT VERBATIM"), "0");
}
